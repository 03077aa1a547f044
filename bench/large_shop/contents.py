"""The products, customers and searches of a large shop. The same number always gives the same one.

Words have the frequencies of a real language (Zipf's law): a few are in most descriptions, and most are rare.
Customers come again, and many have the same name.
"""

from __future__ import annotations

import random
import re
from collections.abc import Mapping
from itertools import accumulate, product

import msgspec

from demo.seed.people import user
from services.orders.catalogue.inputs import ProductInput, VariantInput
from services.orders.records.orders import ShipTo

CURRENCY = "EUR"
_KINDS = {
    "Clothing": "Hoodie T-Shirt Jacket Dress Scarf Sweater Jeans Sock Coat Skirt",
    "Shoes": "Sneaker Boot Sandal Slipper Loafer",
    "Home & Garden": "Lamp Cushion Blanket Vase Planter Mirror Rug Shelf Candle",
    "Kitchen": "Mug Teapot Knife Bowl Pan Kettle Glass Tray",
    "Bags": "Backpack Wallet Suitcase Pouch",
    "茶具": "茶杯 茶壶 盖碗 茶盘",
}
CATEGORIES = [(top, kind) for top, kinds in _KINDS.items() for kind in kinds.split()]
_STYLES = [
    "Classic",
    "Light",
    "Warm",
    "Slim",
    "Large",
    "Vintage",
    "Modern",
    "Soft",
    "Rugged",
    "Everyday",
    "Women's",
    "Men's",
    "Café",
    "手工",
]
_MATERIALS = ["Cotton", "Wool", "Linen", "Leather", "Oak", "Steel", "Ceramic", "Bamboo", "Silk", "Canvas", "陶瓷"]
_COLOURS = ["Black", "White", "Red", "Blue", "Green", "Grey", "Navy", "Sand"]
_SIZES = ["XS", "S", "M", "L", "XL", "XXL", "3XL", "4XL", "5XL"]
_OPTIONS = list(product(_COLOURS, _SIZES))
VARIANTS_EACH_MAX = len(_OPTIONS)
_SENTENCE = (
    "the and with for of a in is made from quality design easy care fits perfect gift durable washable handmade "
    "comfortable pockets finish natural recycled waterproof travel daily colours lasting 适合日常使用 精选材料制作"
)
_COMMON = _SENTENCE.split()
_SYLLABLES = ["".join(pair) for pair in product("bdfghklmnprstvz", "aeiou")]
_RARE = [a + b + c for a, b, c in product(_SYLLABLES[::2], _SYLLABLES[1::3], _SYLLABLES[::2])]  # 36,100 made-up words
random.Random(0).shuffle(_RARE)
_WORDS = [*_COMMON, *_RARE]
_FREQUENCIES = list(accumulate(1 / rank for rank in range(1, len(_WORDS) + 1)))
_BRANDS = [word.title() for word in _RARE[-300:]]


def variant_counts(products: int, variants: int) -> list[int]:
    """Return how many variants each product has: most have a few, and some have dozens. Their sum is `variants`, which
    must be from `products` to `VARIANTS_EACH_MAX` times as many."""
    assert products <= variants <= products * VARIANTS_EACH_MAX
    chance, counts, left = random.Random(0), [1] * products, variants - products
    while left:
        at = chance.randrange(products)
        more = min(int(chance.paretovariate(1.3)), left, VARIANTS_EACH_MAX - counts[at])
        counts[at] += more
        left -= more
    return counts


def product_input(number: int, variants: int, category_ids: Mapping[tuple[str, str], int]) -> ProductInput:
    """Return a product. `category_ids` has the id of each of `CATEGORIES`."""
    chance = random.Random(number)
    category, price = chance.choice(CATEGORIES), chance.randrange(3, 300) * 100 - 1
    words = chance.choices(_WORDS, cum_weights=_FREQUENCIES, k=chance.randint(20, 100))
    return ProductInput(
        name=f"{chance.choice(_STYLES)} {chance.choice(_MATERIALS)} {category[1]} {chance.choice(_RARE).title()}",
        handle=f"product-{number}",
        currency=CURRENCY,
        description=f"<p>{' '.join(words[:15]).capitalize()}.</p><ul><li>{' '.join(words[15:])}</li></ul>",
        brand=chance.choice(_BRANDS),
        tags=tuple(chance.sample(_COMMON[10:], 3)),
        category_ids=(category_ids[category],),
        options=("Colour", "Size") if variants > 1 else (),
        variants=tuple(
            VariantInput(
                sku=f"LS-{number:06}/{at + 1}",
                price=price + 200 * (at % 3),
                options=options if variants > 1 else (),
                former_price=2 * price + 400 if number % 7 == 0 else 0,
                barcode=f"40{number:08}{at:03}",
            )
            for at, options in enumerate(chance.sample(_OPTIONS, variants))
        ),
    )


def customer(number: int) -> ShipTo:
    """Return the address and the email of a customer."""
    person = user(0, number + 1, "not used")
    return ShipTo(**msgspec.structs.asdict(person.addresses[0]), email=person.account.email, language="en")


def search(chance: random.Random, wanted: ProductInput) -> str:
    """Return what somebody types to find a product."""
    _, material, kind, model = wanted.name.lower().split()
    variant = wanted.variants[0]
    return chance.choice(
        (
            f"{kind}es" if kind.endswith("ss") else f"{kind}s" if kind.isascii() and kind[-1] != "s" else kind,
            kind[:3],
            " ".join((*variant.options[:1], material, kind)),
            chance.choice(re.findall(r"\w{3,}", wanted.description)),
            model,
            wanted.brand,
            variant.sku,
            variant.barcode,
        )
    )
