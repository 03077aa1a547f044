"""The steps of a visit and the checks on each page. A visit is determined by its number, so runs are repeatable."""

from __future__ import annotations

import itertools
import random
from collections.abc import Awaitable, Callable
from urllib.parse import quote

from markupsafe import escape
from msgspec import Struct

from bench.visit import steps
from bench.visit.browser import Browser
from demo.seed.people import generate_user
from demo.seed.products import SeedProduct, generate_product

SEED = 1
PASSWORD = "a visit needs no secret"
VISITS_PER_CYCLE = 100  # the mix of visit types repeats after this many
# Only this many products are added to carts, because seed stock is low and restocking takes a request per product.
_BESTSELLER_COUNT = 100
# Ten pages: the home page, a category and its subcategory, two searches, and five products.
_PRODUCT_ROUTES = ("category", "link", "search", "link", "search")
_CART_COUNT = b'<span class="count">'


class Plan(Struct, frozen=True):
    """What a visitor does in addition to browsing."""

    number: int
    is_signed_in: bool
    has_cart: bool
    buys: bool


def plan_visit(number: int) -> Plan:
    """Return the plan for a visit. Visit types are spread evenly, so that short and long runs have the same mix.

    Of 100 visitors, 20 have a cart, 10 are signed in, and 3 buy. Two signed-in visitors have a cart, and one of them
    buys.
    """
    position = number % VISITS_PER_CYCLE
    return Plan(number, is_signed_in=position % 11 == 0, has_cart=position % 5 == 0, buys=position % 35 == 0)


class Catalogue:
    """The active products among the first `count` seed products, with popularity following Zipf's law."""

    def __init__(self, count: int, *, has_images: bool = True) -> None:
        self.count = count
        self.has_images = has_images
        self.products = [
            seed for number in range(1, count + 1) if (seed := generate_product(SEED, number)).product.is_active
        ]
        random.Random(SEED).shuffle(self.products)
        self.bestsellers = self.products[:_BESTSELLER_COUNT]
        self._weights = list(itertools.accumulate(1 / rank for rank in range(1, len(self.products) + 1)))

    def choose_products(self, plan: Plan) -> list[tuple[str, SeedProduct]]:
        """Return (route, product) for each product that a visitor views. Only the first may be added to the cart."""
        rng = random.Random(plan.number)
        weights = self._weights
        products = rng.choices(self.products, cum_weights=weights, k=len(_PRODUCT_ROUTES))
        if plan.has_cart:
            products[:1] = rng.choices(self.bestsellers, cum_weights=weights[:_BESTSELLER_COUNT])
        return list(zip(_PRODUCT_ROUTES, products, strict=True))


def search_words(seed: SeedProduct, is_narrow: bool) -> str:
    """Return a common search term, such as "Teapot", or a narrow one that also names the series."""
    series = seed.product.tags[0]
    noun = seed.product.name.partition(f" {series} ")[2]
    return f"{series} {noun}" if is_narrow else noun


def customer_email(account: int) -> str:
    return generate_user(SEED, account + 1, PASSWORD).account.email


class Storefront(Struct, frozen=True, kw_only=True):
    """The URLs, markup and steps that differ between shops."""

    home: str
    product: Callable[[SeedProduct, bool], str]  # takes a product and whether it will be added to the cart
    escape: Callable[[str], str]
    add_button: str
    # HTML fragments that identify a product list, the search results for `%b`, a non-empty cart, a newly added unit,
    # and a signed-in visitor.
    list_marker: bytes
    search_marker: bytes
    cart_marker: bytes
    added_marker: bytes
    signed_in_marker: bytes
    sign_in: Callable[[Browser, str, str], Awaitable[None]]  # takes an email address and a password
    buy: Callable[[Browser, Plan], Awaitable[None]]
    empty_cart: Callable[[Browser], Awaitable[None]]


async def visit(browser: Browser, shop: Storefront, catalogue: Catalogue, plan: Plan) -> None:
    """Perform one visit. Raises BenchError if a page is wrong, or shows another visitor's cart or account."""
    has_cart = False
    search_count = 0

    def check(*fragments: bytes) -> None:
        for fragment in fragments:
            browser.expect(fragment)
        browser.expect(shop.cart_marker, has_cart)
        browser.expect(shop.signed_in_marker, plan.is_signed_in)

    await browser.open("home", shop.home)
    check(shop.list_marker)
    home = browser.page
    for route, seed in catalogue.choose_products(plan):
        if route == "category":
            for category in seed.category:
                await browser.follow(route, category)
                check(f"<h1>{shop.escape(category)}</h1>".encode(), shop.list_marker)
        elif route == "search":
            words = search_words(seed, is_narrow=search_count > 0)
            search_count = search_count + 1
            await browser.press(route, "Search", {"q": words}, page=home)
            check(shop.search_marker % shop.escape(words).encode(), shop.list_marker)
        await browser.open("product", shop.product(seed, plan.has_cart and not has_cart))
        name = shop.escape(seed.product.name).encode()
        check(b"<h1>%b</h1>" % name)
        if catalogue.has_images:
            browser.expect(b"<img ")
        if plan.has_cart and not has_cart:
            await browser.press("add to cart", shop.add_button)
            has_cart = True
            check(name, shop.added_marker)
    if plan.buys:
        await shop.buy(browser, plan)
    elif has_cart and plan.is_signed_in:  # later visits reuse the account, and expect an empty cart
        await shop.empty_cart(browser)
        browser.expect(shop.cart_marker, is_shown=False)


async def _empty_cart(browser: Browser) -> None:
    await browser.open("cart", "/cart")
    await browser.press("cart", "Remove")


async def _buy(browser: Browser, plan: Plan) -> None:
    await steps.open_checkout(browser)
    has_saved_address = plan.is_signed_in and b'name="address"' in browser.page
    choices = {"address": "new"} if has_saved_address else {}
    await steps.order_and_pay(browser, f"buyer-{plan.number}@example.com", choices)


OUR_STOREFRONT = Storefront(
    home="/",
    product=lambda seed, _: f"/products/{quote(seed.product.handle)}",
    escape=escape,
    add_button="Add to cart",
    list_marker=b'href="/products/',
    search_marker="%b”</h1>".encode(),
    cart_marker=_CART_COUNT,
    added_marker=_CART_COUNT + b"1<",
    signed_in_marker=steps.ACCOUNT_LINK,
    sign_in=steps.sign_in,
    buy=_buy,
    empty_cart=_empty_cart,
)
