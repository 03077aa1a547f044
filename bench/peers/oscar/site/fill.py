import json
import sys
from decimal import Decimal
from pathlib import Path

import django
from django.core.management import call_command
from django.db import connection, transaction


@transaction.atomic
def fill(seed):
    from django.contrib.auth.models import User
    from django.contrib.postgres.indexes import GinIndex
    from oscar.apps.address.models import Country
    from oscar.apps.analytics.models import ProductRecord
    from oscar.apps.catalogue.categories import create_from_sequence
    from oscar.apps.catalogue.models import Product, ProductCategory, ProductClass, ProductImage
    from oscar.apps.partner.models import Partner, StockRecord

    from bench.peers.oscar.site.urls import SEARCH_VECTOR

    with connection.schema_editor() as editor:
        editor.add_index(Product, GinIndex(SEARCH_VECTOR, name="product_words", fastupdate=False))
    Country.objects.create(iso_3166_1_a2="DE", printable_name="Germany", is_shipping_country=True)
    for email in seed["customers"]:
        User.objects.create_user(email, email, seed["password"])
    product_class = ProductClass.objects.create(name="Goods")
    partner = Partner.objects.create(name="Shop")
    paths = sorted({tuple(entry["category"]) for entry in seed["products"]})
    categories = {path: create_from_sequence(path)[-1] for path in paths}
    products = []
    related_rows = []
    for entry in seed["products"]:
        structure = Product.PARENT if len(entry["variants"]) > 1 else Product.STANDALONE
        products.append(product := Product(**entry["fields"], product_class=product_class, structure=structure))
        related_rows.append(ProductCategory(product=product, category=categories[tuple(entry["category"])]))
        for position, image in enumerate(entry["images"]):
            related_rows.append(ProductImage(product=product, original=image, display_order=position))
        for position, (sku, cents, stock) in enumerate(entry["variants"], 1):
            if product.is_parent:
                child = Product(pk=product.pk + position, parent=product, slug=product.slug, structure=Product.CHILD)
                products.append(child)
            price = Decimal(cents) / 100
            related_rows.append(
                StockRecord(product=products[-1], partner=partner, partner_sku=sku, price=price, num_in_stock=stock)
            )
    Product.objects.bulk_create(products)
    # Create the view counters in advance, because concurrent first views race to create them and one fails.
    ProductRecord.objects.bulk_create(ProductRecord(product=product) for product in products)
    for model in (ProductCategory, ProductImage, StockRecord):
        model.objects.bulk_create(row for row in related_rows if isinstance(row, model))


@transaction.atomic
def generate_thumbnails(products):
    """Generate every thumbnail that the templates use, as a long-running shop would already have done."""
    from sorl.thumbnail import get_thumbnail

    for entry in products:
        first, *others = entry["images"]
        for size in ("x155", "100x100", "200x200") if entry["is_bestseller"] else ("x155",):  # list, cart, order
            get_thumbnail(first, size, upscale=False)
        for image in entry["images"]:
            get_thumbnail(image, "440x400", upscale=False)
            if others:
                get_thumbnail(image, "65x55", crop="center")


if __name__ == "__main__":
    django.setup()
    call_command("migrate", verbosity=0)
    call_command("collectstatic", verbosity=0, interactive=False)
    seed = json.loads(Path(sys.argv[1]).read_bytes())
    fill(seed)
    generate_thumbnails(seed["products"])
    connection.cursor().execute("VACUUM ANALYZE")
