"""Creates the tables and populates them from the JSON file named on the command line."""

import json
import sys
from decimal import Decimal
from pathlib import Path

import django
from django.core.management import call_command
from django.db import connection, transaction


@transaction.atomic
def fill(given):
    from django.contrib.auth.models import User
    from django.contrib.postgres.indexes import GinIndex
    from oscar.apps.address.models import Country
    from oscar.apps.analytics.models import ProductRecord
    from oscar.apps.catalogue.categories import create_from_sequence
    from oscar.apps.catalogue.models import Product, ProductCategory, ProductClass, ProductImage
    from oscar.apps.partner.models import Partner, StockRecord

    from bench.peers.oscar.site.urls import WORDS

    with connection.schema_editor() as editor:
        editor.add_index(Product, GinIndex(WORDS, name="product_words", fastupdate=False))
    Country.objects.create(iso_3166_1_a2="DE", printable_name="Germany", is_shipping_country=True)
    for email in given["customers"]:
        User.objects.create_user(email, email, given["password"])
    kind, partner = ProductClass.objects.create(name="Subtotal"), Partner.objects.create(name="Shop")
    paths = sorted({tuple(one["category"]) for one in given["products"]})
    categories, products, others = {path: create_from_sequence(path)[-1] for path in paths}, [], []
    for one in given["products"]:
        structure = Product.PARENT if len(one["variants"]) > 1 else Product.STANDALONE
        products.append(product := Product(**one["fields"], product_class=kind, structure=structure))
        others.append(ProductCategory(product=product, category=categories[tuple(one["category"])]))
        for place, image in enumerate(one["images"]):
            others.append(ProductImage(product=product, original=image, display_order=place))
        for place, (sku, cents, stock) in enumerate(one["variants"], 1):
            if product.is_parent:
                child = Product(pk=product.pk + place, parent=product, slug=product.slug, structure=Product.CHILD)
                products.append(child)
            price = Decimal(cents) / 100
            others.append(
                StockRecord(product=products[-1], partner=partner, partner_sku=sku, price=price, num_in_stock=stock)
            )
    Product.objects.bulk_create(products)
    # Create the view counters in advance, because concurrent first views race to create them and one fails.
    ProductRecord.objects.bulk_create(ProductRecord(product=product) for product in products)
    for model in (ProductCategory, ProductImage, StockRecord):
        model.objects.bulk_create(row for row in others if isinstance(row, model))


@transaction.atomic
def make_thumbnails(products):
    """Generate every thumbnail that the templates use, as a long-running shop would already have done."""
    from sorl.thumbnail import get_thumbnail

    for one in products:
        first, *further = one["images"]
        for size in ("x155", "100x100", "200x200") if one["is_bestseller"] else ("x155",):  # list, cart, order
            get_thumbnail(first, size, upscale=False)
        for image in one["images"]:
            get_thumbnail(image, "440x400", upscale=False)
            if further:
                get_thumbnail(image, "65x55", crop="center")


if __name__ == "__main__":
    django.setup()
    call_command("migrate", verbosity=0)
    call_command("collectstatic", verbosity=0, interactive=False)
    seed = json.loads(Path(sys.argv[1]).read_bytes())
    fill(seed)
    make_thumbnails(seed["products"])
    connection.cursor().execute("VACUUM ANALYZE")
