"""Creates sample products and their images."""

from __future__ import annotations

import io
from typing import Any

from aiohttp import ClientResponse
from PIL import Image

import kvstore
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import ProductInput, VariantInput
from services.orders.catalogue.resizing import resize_upload
from tests.support.shop.shop import Person, Shop

RED = (200, 30, 30)


def encode(image: Image.Image, image_format: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, image_format, **options)
    return file.getvalue()


def solid_image(colour: tuple[int, ...], size: tuple[int, int] = (32, 32)) -> Image.Image:
    return Image.new("RGB", size, colour)


async def product_path(shop: Shop, sku: str) -> str:
    """Return the URL path of the product with this SKU, or of a nonexistent product if there is none."""
    stored = await Catalogue(shop.store).by_sku(sku)
    return f"/v1/catalogue/products/{stored.product.id if stored else 1}"


async def upload(
    shop: Shop, person: Person, body: Any, sku: str = "cup", content_type: str = "image/png"
) -> ClientResponse:
    data = io.BytesIO(body) if isinstance(body, bytes) else body
    path = await product_path(shop, sku)
    return await shop.orders.post(
        f"{path}/pictures", data=data, headers={**person.headers, "Content-Type": content_type}
    )


async def add_image(shop: Shop, person: Person, colour: tuple[int, ...], sku: str = "cup") -> str:
    file = encode(solid_image(colour))
    response = await upload(shop, person, file, sku)
    assert response.status == 200, await response.text()
    return resize_upload(file).hash


async def set_images(
    shop: Shop, person: Person, hashes: list[str], sku: str = "cup", **variant_fields: str
) -> ClientResponse:
    variants = [{"sku": sku, "price": 1250, **variant_fields}]
    images = [{"hash": digest} for digest in hashes]
    body = {"name": f"A {sku}", "currency": "EUR", "variants": variants, "pictures": images}
    return await shop.orders.put(await product_path(shop, sku), json=body, headers=person.headers)


async def add_product(catalogue: Catalogue, name: str, *variants: VariantInput, stock: int = 0, **fields: Any) -> None:
    """Create a product, and assign `stock` to its last variant."""
    options = ("Size",) if variants[0].options else ()
    product_input = ProductInput(name=name, variants=variants, options=options, **{"currency": "EUR", **fields})
    await catalogue.save(product_input, None, None, stock={variants[-1].sku: stock} if stock else {}, reason="delivery")


def hoodie_size(name: str, price: int, **fields: Any) -> VariantInput:
    return VariantInput(sku=f"hoodie {name}", price=price, options=(name,), **fields)


async def seed_catalogue(store: kvstore.Client) -> dict[str, int]:
    """Create sample products, and return the category ids by name."""
    catalogue = Catalogue(store)
    paths = ("Home",), ("Home", "Kitchen"), ("Home", "Garden"), ("Clothing",), ("Empty",)
    ids = {path[-1]: await catalogue.categories.ensure(path, None) for path in paths}
    await add_product(
        catalogue, "Cup", VariantInput(sku="c", price=500), stock=3, category_ids=(ids["Kitchen"], ids["Home"])
    )
    await add_product(
        catalogue, "Spade", VariantInput(sku="s", price=1500), category_ids=(ids["Garden"],), currency="USD"
    )
    await add_product(
        catalogue, "Old cup", VariantInput(sku="o", price=1), category_ids=(ids["Empty"],), is_active=False
    )
    await add_product(catalogue, "Éclair recipe", VariantInput(sku="e", price=300, is_counted=False))
    sizes = hoodie_size("XS", 10, is_active=False), hoodie_size("S", 4000, former_price=5000), hoodie_size("L", 4500)
    await add_product(catalogue, "Hoodie", *sizes, stock=2, category_ids=(ids["Clothing"],))
    return ids
