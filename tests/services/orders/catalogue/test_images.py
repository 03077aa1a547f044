"""Validation, storage and serving of product images."""

from __future__ import annotations

import asyncio
import io
import random
import struct
import zlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import ClientResponse
from PIL import Image, ImageCms
from PIL.ExifTags import Base

import kvstore
from services.admin.audit.run import audit
from services.contracts.catalogue.products import IMAGE_BYTES_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.resizing import FILE_BYTES_MAX, resize_image, resize_upload
from services.orders.records.products import PICTURES
from services.shared.api import uploads
from services.shared.problems import Problem
from services.shared.store.audit_log import decode_entry, entries_prefix
from services.shared.store.owners import Service
from tests.support.shop.shop import Person, Shop, problem

CUP = "/v1/products/cup"
RED, BLUE, WHITE = (200, 30, 30), (30, 30, 200), (255, 255, 255)


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, with_users=False) as orders_only:
        yield orders_only


@pytest.fixture
async def staff(shop: Shop) -> Person:
    person = await shop.staff()
    await shop.stock(person, "cup", 0)
    return person


def saved(image: Image.Image, kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def plain(colour: tuple[int, ...], size: tuple[int, int] = (32, 32)) -> Image.Image:
    return Image.new("RGB", size, colour)


def opened(file: bytes) -> Image.Image:
    return Image.open(io.BytesIO(file), formats=["WEBP"])


def has_colour(image: Image.Image, colour: tuple[int, ...], at: tuple[int, int] = (4, 4)) -> bool:
    found = image.getpixel(at)
    assert isinstance(found, tuple)
    return all(abs(one - other) < 12 for one, other in zip(found, colour, strict=True))


def png_that_claims(width: int, height: int) -> bytes:
    file = saved(plain(RED))
    header = b"IHDR" + struct.pack(">II", width, height) + file[24:29]
    return file[:12] + header + struct.pack(">I", zlib.crc32(header)) + file[33:]


async def path_of(shop: Shop, sku: str) -> str:
    """Return the URL path of the product with this SKU, or of a nonexistent product if there is none."""
    stored = await Catalogue(shop.store).by_sku(sku)
    return f"/v1/catalogue/products/{stored.product.id if stored else 1}"


async def upload(shop: Shop, by: Person, body: Any, sku: str = "cup", kind: str = "image/png") -> ClientResponse:
    data, path = io.BytesIO(body) if isinstance(body, bytes) else body, await path_of(shop, sku)
    return await shop.orders.post(f"{path}/pictures", data=data, headers={**by.headers, "Content-Type": kind})


async def give(shop: Shop, by: Person, colour: tuple[int, ...], sku: str = "cup") -> str:
    file = saved(plain(colour))
    response = await upload(shop, by, file, sku)
    assert response.status == 200, await response.text()
    return resize_upload(file).hash


async def show(shop: Shop, by: Person, hashes: list[str], sku: str = "cup", **of_variant: str) -> ClientResponse:
    variants, images = [{"sku": sku, "price": 1250, **of_variant}], [{"hash": one} for one in hashes]
    body = {"name": f"A {sku}", "currency": "EUR", "variants": variants, "pictures": images}
    return await shop.orders.put(await path_of(shop, sku), json=body, headers=by.headers)


async def kept(store: kvstore.Client) -> set[str]:
    return {one.key.split(b"/")[2].decode() async for one in store.scan(prefix=PICTURES, keys_only=True)}


# --- resizing ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "small", "large"),
    [((1200, 600), (400, 200), (1000, 500)), ((90, 60), (90, 60), (90, 60)), ((1, 3000), (1, 400), (1, 1000))],
)
def test_the_sizes_keep_the_proportions(size: tuple[int, int], small: tuple[int, int], large: tuple[int, int]) -> None:
    files = resize_upload(saved(plain(RED, size), "JPEG")).files
    assert (opened(files["small"]).size, opened(files["large"]).size) == (small, large)


def test_each_kind_of_image_keeps_its_colour() -> None:
    frames = {"save_all": True, "append_images": [plain(BLUE)]}
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    for name, (file, colour) in {
        "CMYK": (saved(plain(RED).convert("CMYK"), "JPEG"), RED),
        "grey": (saved(Image.new("L", (9, 9), 99), "JPEG"), (99, 99, 99)),
        "16 bits": (saved(Image.new("I;16", (9, 9), 0x8000)), (128, 128, 128)),
        "1 bit": (saved(Image.new("1", (9, 9), 1)), WHITE),
        "palette": (saved(plain(RED).quantize()), RED),
        "transparent palette": (saved(plain(RED).quantize(), transparency=0), WHITE),
        "half transparent": (saved(Image.new("RGBA", (9, 9), (0, 0, 0, 128)), "WEBP"), (127, 127, 127)),
        "transparent grey": (saved(Image.new("LA", (9, 9), (0, 0))), WHITE),
        "animated PNG": (saved(plain(RED), "PNG", **frames), RED),
        "animated WebP": (saved(plain(RED), "WEBP", **frames), RED),
        "profile": (saved(plain(RED), "JPEG", icc_profile=profile), RED),
        "damaged profile": (saved(plain(RED), "JPEG", icc_profile=b"nonsense"), RED),
    }.items():
        large = resize_upload(file).files["large"]
        assert has_colour(opened(large), colour), name
        assert large[12:16] == b"VP8 ", name  # the simple WebP format, which cannot contain animation or metadata


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_a_photo_is_turned_upright_and_loses_its_metadata(kind: str) -> None:
    photo, exif = plain(RED, (64, 32)), Image.Exif()
    photo.paste(BLUE, (32, 0, 64, 32))
    exif[Base.Orientation], exif[Base.Artist] = 6, "Ada Lovelace"
    file = resize_upload(saved(photo, kind, exif=exif) + b"<script>").files["large"]
    assert opened(file).size == (32, 64)
    assert has_colour(opened(file), RED)
    assert has_colour(opened(file), BLUE, (4, 60))
    assert b"Lovelace" not in file
    assert b"<script>" not in file


def test_noise_is_bounded_in_bytes() -> None:
    noise = Image.frombytes("RGB", (400, 400), random.Random(1).randbytes(3 * 400 * 400))
    files = resize_image(noise).files
    assert len(files["small"]) <= FILE_BYTES_MAX["small"] < len(files["large"]) <= FILE_BYTES_MAX["large"]


def test_bad_files_are_refused_with_a_reason() -> None:
    jpeg = saved(plain(RED), "JPEG")
    for file, reason in (
        (b"", "not a JPEG, PNG or WebP"),
        (b"<svg/>", "not a JPEG, PNG or WebP"),
        (saved(plain(RED), "GIF"), "not a JPEG, PNG or WebP"),
        (saved(plain(RED))[:50], "PNG file is damaged"),
        (jpeg[:-12], "JPEG file is damaged"),
        (saved(plain(RED), "WEBP")[:30], "WEBP file is damaged"),
        (jpeg + b"\xff\xda" * 200, "scans"),
        (png_that_claims(5001, 5000), "25 million pixels"),
        (png_that_claims(1, 20_000), "25 million pixels"),
        (png_that_claims(2**31 - 1, 2**31 - 1), "25 million pixels"),
    ):
        with pytest.raises(Problem, match=reason) as refused:
            resize_upload(file)
        assert refused.value.code == "invalid_picture"


# --- over HTTP --------------------------------------------------------------------------------------------------------


async def test_images_are_added_served_sorted_and_removed(shop: Shop, staff: Person) -> None:
    async def first() -> str:
        return str((await (await shop.orders.get(CUP)).json()).get("picture", ""))

    red, blue, again = [await give(shop, staff, colour) for colour in (RED, BLUE, RED)]
    assert await first() == red == again
    small = await shop.orders.get(f"/v1/pictures/{red}/small")
    assert (small.content_type, small.headers["Cache-Control"]) == ("image/webp", "public, max-age=31536000, immutable")
    assert has_colour(opened(await small.read()), RED)
    await problem(await shop.orders.get(f"/v1/pictures/{red}/huge"), 404, "not_found")
    await shop.stock(staff, "cup", 0, price=1)
    await show(shop, staff, [red, blue], picture=blue)
    assert await first() == blue
    await problem(await show(shop, staff, [red, "0" * 16]), 422, "invalid_body")
    await show(shop, staff, [red])  # removing an image from the product also removes it from the variant
    assert await first() == red
    await problem(await shop.orders.get(f"/v1/pictures/{blue}/small"), 404, "not_found")
    entries = [decode_entry(record.value) async for record in shop.store.scan(prefix=entries_prefix(Service.ORDERS))]
    assert sorted((one.action, len(one.after["pictures"])) for one in entries if "pictures" in one.after) == [
        ("add_picture", 1), ("add_picture", 2), ("replace_product", 1),
    ]  # fmt: skip
    assert (await audit(shop.store)).is_clean


async def test_files_are_shared_and_end_with_their_last_product(shop: Shop, staff: Person) -> None:
    await shop.stock(staff, "cup-2", 0)
    red = await give(shop, staff, RED)
    assert (await show(shop, staff, [red], "cup-2")).status == 200
    await asyncio.gather(*(give(shop, staff, (0, 40 * n, 0), sku) for n in range(3) for sku in ("cup", "cup-2")))
    await show(shop, staff, [])
    assert len(await kept(shop.store)) == 4
    await show(shop, staff, [red], "cup-2")
    assert await kept(shop.store) == {red}
    assert (await audit(shop.store)).is_clean


async def test_a_refused_upload_changes_nothing(shop: Shop, staff: Person) -> None:
    async def in_chunks() -> AsyncIterator[bytes]:
        yield bytes(IMAGE_BYTES_MAX)
        yield b"!"

    good, customer = saved(plain(BLUE)), await shop.customer()
    assert (await upload(shop, staff, good, kind="application/octet-stream")).status == 200
    assert (await upload(shop, staff, good.ljust(IMAGE_BYTES_MAX), kind="image/gif")).status == 200
    before = (await shop.store.range(PICTURES)).revision
    await problem(await upload(shop, staff, b"nonsense"), 422, "invalid_picture")
    await problem(await upload(shop, staff, good, "pot"), 404, "not_found")
    await problem(await upload(shop, staff, good, kind="multipart/form-data"), 415, "unsupported_media_type")
    await problem(await upload(shop, staff, bytes(IMAGE_BYTES_MAX + 1)), 413, "body_too_large")
    await problem(await upload(shop, staff, in_chunks()), 413, "body_too_large")
    await problem(await upload(shop, customer, good), 403, "forbidden")
    assert (await shop.store.range(PICTURES)).revision == before


async def test_slow_uploads_are_bounded(shop: Shop, staff: Person, monkeypatch: pytest.MonkeyPatch) -> None:
    go_on = asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"slow"
        await go_on.wait()

    await problem(await upload(shop, await shop.customer(), slow()), 403, "forbidden")  # without waiting for the body
    sent = [asyncio.create_task(upload(shop, staff, slow())) for _ in range(uploads.UPLOADS_MAX + 1)]
    await problem(await next(asyncio.as_completed(sent)), 503, "overloaded")
    go_on.set()
    assert sorted(response.status for response in await asyncio.gather(*sent)) == [422] * uploads.UPLOADS_MAX + [503]
    await give(shop, staff, RED)
    go_on.clear()
    monkeypatch.setattr(uploads, "UPLOAD_TIMEOUT_S", 0.01)
    await problem(await upload(shop, staff, slow()), 408, "body_timeout")
    go_on.set()
