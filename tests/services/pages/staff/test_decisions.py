"""A new public shop sells nothing on a setting that its owner has not decided. Other shops sell, and are asked."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

import kvstore
from services.orders import command
from services.orders.app import Settings
from services.orders.migrations import MIGRATIONS
from services.orders.prices.pricing import Pricing
from services.orders.records.software_releases import RELEASE_4_0
from services.shared.auth.tokens import Role
from services.shared.emails.rendering import Templates
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.migrations import Position
from services.shared.store.records import encode
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.staff.importing import upload
from tests.support.shop import paid_shop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration

PUBLIC = "--shop-url=https://lamps.example"
SHIPPING = {"countries": ["AT", "DE"], "currency": "EUR", "price": 490}
STANDARD = {"countries": ["AT", "DE"], "rate": 19000}
TABLES = {"home": "DE", "shipping_rates": [SHIPPING], "tax_rates": [STANDARD]}
SELLER = {"address": paid_shop.ADDRESS, "vat_id": "DE123456789"}
CLOSED = "We cannot take your order at the moment"


@pytest.fixture
def options() -> str:
    """The order service's command line."""
    return PUBLIC


@pytest.fixture
def is_upgraded() -> bool:
    return False


@pytest.fixture(autouse=True)
async def deployment(store: kvstore.Client, options: str, is_upgraded: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the `pages` fixture use the settings that the order service's command derives from `options`."""
    captured: list[Settings] = []
    monkeypatch.setattr(command, "serve", lambda _, build, **__: captured.append(build.keywords["settings"]))
    result = CliRunner().invoke(command.main, f"--endpoints=127.0.0.1:1 {options}")
    assert captured, result.output
    monkeypatch.setattr(paid_shop, "Settings", partial(replace, captured[0], templates=Templates(), allowance=None))
    if is_upgraded:
        await store.put(MIGRATIONS.position_key, encode(Position(RELEASE_4_0.number - 1)))


async def put(pages: Pages, path: str, body: dict[str, Any]) -> None:
    shop = pages.paid_shop.shop
    response = await shop.orders.put(f"/v1/{path}", json=body, headers=(await shop.admin()).headers)
    assert response.ok, await response.text()


async def open_with_book(pages: Pages) -> None:
    await put(pages, "price-tables", TABLES)
    await put(pages, "invoicing", SELLER)
    await put(pages, "products/book", {"name": "A book", "price": 1070, "currency": "EUR", "tax_class": "books"})
    await pages.paid_shop.shop.orders.post(
        "/v1/products/book/stock", json={"delta": 9, "reason": "new"}, headers=pages.paid_shop.staff.command_headers()
    )


async def order(pages: Pages, sku: str = "cup", quantity: int = 1, country: str = "DE") -> Any:
    """Return the body of a new customer's order, or of its rejection."""
    shop = pages.paid_shop.shop
    address = paid_shop.ADDRESS | ({"country": "AT", "postal_code": "1010"} if country == "AT" else {})
    return await (await shop.order(await shop.customer(), {sku: quantity}, ship_to=address)).json(content_type=None)


async def tax_rate(pages: Pages, sku: str, country: str = "DE") -> int:
    return int((await order(pages, sku, country=country))["lines"][0]["rate"])


async def remove_only_rate(staff: Visitor, table: str, label: str) -> None:
    form = await staff.open_rate(table, 0)
    assert staff.text(f"#remove-{form}") == label
    await staff.submit(f"remove-{form}")


async def test_new_public_shop_opens_once_its_owner_has_decided(pages: Pages) -> None:
    shop = pages.paid_shop.shop
    await problem(await shop.order(pages.paid_shop.buyer, {"cup": 1}), 409, "shop_not_set_up")
    assert await shop.on_hand("cup") == 10
    guest = await (await pages.guest()).add_to_cart("cup")
    assert CLOSED in guest.text()
    assert "We do not deliver at the moment" in (await guest.open("/shipping-and-payment")).text()

    owner = await (await pages.staff(Role.ADMIN)).open("/staff")
    assert owner.text("#blocked-sales a") == "Shipping costs Tax rates Seller details"
    await put(pages, "price-tables", {"home": "DE", "shipping_rates": [SHIPPING]})
    await (await owner.open("/staff/setup")).submit("no-tax")
    assert owner.text("#blocked-sales a") == "Seller details"
    assert CLOSED in (await guest.open("/checkout")).text("#closed")

    await owner.submit("invoices-elsewhere")
    assert not owner.text("#blocked-sales")
    assert "You issue invoices elsewhere" in owner.text("#step-invoices")
    await (await guest.open("/checkout")).submit(
        "order", {**paid_shop.ADDRESS, "email": "a@example.com", "way": "sandbox:tok_ok"}
    )
    await guest.wait_for_text("Paid €17.40", "#sums")


@pytest.mark.parametrize("table", ["shipping", "tax"])
async def test_removing_the_last_rate_stops_sales(pages: Pages, table: str) -> None:
    await put(pages, "invoicing", SELLER)
    await put(pages, "price-tables", TABLES | {f"{table}_rates": []})
    assert (await order(pages)).get("code") == "shop_not_set_up"
    await put(pages, "price-tables", TABLES)
    assert (await order(pages))["total"] == 1740
    await remove_only_rate(await pages.staff(), table, "Remove, and stop taking orders")
    assert (await order(pages))["code"] == "shop_not_set_up"


async def test_adding_a_rate_withdraws_the_choice_of_no_tax(pages: Pages) -> None:
    await put(pages, "invoicing", SELLER)
    await put(pages, "price-tables", {"home": "DE", "shipping_rates": [SHIPPING]})
    staff = await (await pages.staff()).open("/staff/prices")
    await staff.submit("no-tax")
    await (await staff.open("/staff/prices")).submit("add-tax", {"rate": "19"})
    await remove_only_rate(staff, "tax", "Remove, and stop taking orders")
    assert (await order(pages))["code"] == "shop_not_set_up"


async def test_choice_of_no_tax_lasts_until_the_first_rate_starts(pages: Pages) -> None:
    await open_with_book(pages)
    start_ms = now_ms() + 24 * 3600 * 1000
    scheduled = STANDARD | {"starts_at": timestamp(start_ms)}
    await put(pages, "price-tables", TABLES | {"tax_rates": [scheduled], "charges_no_tax": True})
    assert (await tax_rate(pages, "cup"), await tax_rate(pages, "book")) == (0, 0)

    staff = await (await pages.staff()).open("/staff/setup")
    assert "“books” has no rate for: Austria, Germany. Decide before" in staff.text("#missing-tax")
    assert not staff.text("#blocked-sales")
    await staff.submit("standard-rate-1")
    assert not staff.text("#missing-tax")
    assert await tax_rate(pages, "book") == 0
    tables = (await Pricing(pages.store, is_public=True).read()).tables
    assert [tables.charged_rate("DE", name, start_ms) for name in ("standard", "books")] == [19000, 19000]


async def test_import_report_counts_no_blocked_variant_as_buyable(pages: Pages) -> None:
    async def check_file() -> str:
        staff = await (await pages.staff()).open("/staff/import")
        await upload(staff, "SKU,Name,Regular price,Tax class\nmug,Mug,5,\nmap,Map,9,reduced-rate\n", dry_run="yes")
        await staff.wait_for_text("Check complete")
        return staff.text("#survey")

    await put(pages, "price-tables", TABLES)
    assert "available to buy: 0 of 2. Variants: 2 These cannot be ordered until you have decided" in await check_file()
    await put(pages, "invoicing", SELLER)
    assert "available to buy: 1 of 2. Variants: 1 These cannot be sold to this country" in await check_file()


async def test_goods_without_shipping_need_no_shipping_rate(pages: Pages) -> None:
    await put(pages, "invoicing", SELLER)
    await put(pages, "price-tables", {"home": "DE", "tax_rates": [STANDARD]})
    course = {"sku": "course", "price": 900, "needs_shipping": False, "is_counted": False}
    response = await pages.paid_shop.shop.orders.post(
        "/v1/catalogue/products",
        json={"name": "A course", "currency": "EUR", "variants": [course]},
        headers=pages.paid_shop.staff.command_headers(),
    )
    assert response.ok, await response.text()
    assert (await order(pages, "course"))["total"] == 900
    assert (await order(pages)).get("code") == "shop_not_set_up"


async def test_owner_is_asked_for_weights_once_a_rate_depends_on_them(pages: Pages) -> None:
    await put(pages, "price-tables", TABLES)
    staff = await pages.staff()
    assert "Shipping costs" not in (await staff.open("/staff")).text("#next-steps")
    await staff.submit(await staff.open_rate("shipping", 0), {"weight_max_g": 500})
    await (await staff.open("/staff")).follow_link("#next-steps a", "Shipping costs")
    assert staff.text("#missing-weights a") == "cup pot"


async def test_missing_tax_rate_blocks_only_that_product_in_that_country(pages: Pages) -> None:
    await open_with_book(pages)
    books = {"countries": ["AT"], "tax_class": "books", "rate": 10000}
    await put(pages, "price-tables", TABLES | {"tax_rates": [STANDARD, books]})
    assert (await order(pages, "book")).get("code") == "no_tax_rate"
    assert (await tax_rate(pages, "book", "AT"), await tax_rate(pages, "cup")) == (10000, 19000)

    guest = await (await (await pages.guest()).add_to_cart("cup")).add_to_cart("book")
    assert "not available in this country" in guest.text("#line-book")
    assert "not available" not in guest.text("#line-cup")
    assert (await guest.open("/checkout")).text(".item:has(.wrong)").startswith("A book")

    staff = await (await pages.staff()).open("/staff")
    assert staff.text("#blocked-sales a") == "Tax rates"
    await staff.follow_link("#blocked-sales a")
    assert "“books” has no rate for: Germany. Its products cannot be ordered there." in staff.text("#step-tax")
    await staff.submit("zero-rate-1")
    assert (await tax_rate(pages, "book"), await tax_rate(pages, "book", "AT")) == (0, 10000)


async def test_choice_of_the_standard_rate_follows_it_and_covers_no_other_country(pages: Pages) -> None:
    await open_with_book(pages)
    staff, colleague = [await (await pages.staff()).open("/staff/setup") for _ in range(2)]
    await staff.submit("standard-rate-1")
    await colleague.submit("zero-rate-1", status=409)
    assert await tax_rate(pages, "book") == 19000

    await staff.submit(await staff.open_rate("tax", 0), {"rate": "21", "countries": "FR"})
    assert await tax_rate(pages, "book") == 21000
    assert "“books” has no rate for: France." in staff.text("#missing-tax")


async def test_export_asks_for_the_domestic_rate_that_its_price_includes(pages: Pages) -> None:
    await open_with_book(pages)
    tax_rates = [STANDARD | {"countries": ["DE"]}]
    await put(pages, "price-tables", TABLES | {"tax_rates": tax_rates, "export_countries": ["AT"]})
    assert (await order(pages, "book", country="AT")).get("code") == "no_tax_rate"
    assert "“books” has no rate for: Germany." in (await (await pages.staff()).open("/staff/setup")).text("#step-tax")


@pytest.mark.parametrize(
    ("options", "is_public"),
    [
        ("", False),
        ("--shop-url=http://localhost:8000 --trusted-proxy=127.0.0.1 --cors-origin=http://localhost:3000", False),
        ("--cors-origin=https://app.example", True),
        ("--shop-url=https://localhost:8443 --host=0.0.0.0 --insecure", True),  # Compose; the test binds loopback
        ("--return-origin=https://app.example", True),
    ],
)
async def test_only_a_local_shop_sells_on_defaults(pages: Pages, is_public: bool) -> None:
    assert (await order(pages)).get("code") == ("shop_not_set_up" if is_public else None)
    staff = await (await pages.staff()).open("/staff/setup")
    assert bool(staff.text("#before-launch")) is not is_public


@pytest.mark.parametrize("options", [""])
async def test_local_shop_takes_no_orders_through_a_public_proxy(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    form = guest.fields("order", {**paid_shop.ADDRESS, "email": "a@example.com", "way": "sandbox:tok_ok"})
    headers = {"Origin": "https://lamps.example", "Sec-Fetch-Site": "same-origin"}
    await guest.request("POST", guest.url, data=form, headers=headers)
    assert CLOSED in guest.text("[role=alert]")
    assert await pages.paid_shop.shop.on_hand("cup") == 10

    staff = await (await pages.staff()).open("/staff/setup")
    assert not staff.text("#blocked-sales")
    cookies = "; ".join(f"__Host-{cookie.key}={cookie.value}" for cookie in staff.session.cookie_jar)
    await staff.request("GET", staff.url, headers={"Host": "lamps.example", "Cookie": cookies})
    assert staff.text("#blocked-sales a") == "Public address"
    assert "SHOP_URL" in staff.text("#step-address")


@pytest.mark.parametrize("is_upgraded", [True])
async def test_upgraded_shop_keeps_selling_and_its_owner_is_asked(pages: Pages) -> None:
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "screw", 500, price=10)
    assert (await order(pages, "screw", 500))["total"] == 5000
    owner = await (await pages.staff(Role.ADMIN)).open("/staff")
    assert not owner.text("#blocked-sales")
    assert "Shipping costs Tax rates Seller details Limit per order" in owner.text("#next-steps")
    await (await owner.open("/staff/setup")).submit("no-tax")
    await owner.submit("invoices-elsewhere")
    assert "Shipping costs Limit per order" in (await owner.open("/staff")).text("#next-steps")

    await open_with_book(pages)
    assert await tax_rate(pages, "book") == 19000
    assert "taxed at the standard rate there" in (await owner.open("/staff/setup")).text("#step-tax")
    await remove_only_rate(owner, "shipping", "Remove, and ship everywhere for free")
    assert (await order(pages))["total"] == 1250


@pytest.mark.parametrize(("options", "limit"), [(PUBLIC, 20), (f"{PUBLIC} --order-units=30", 30)])
async def test_new_public_shop_limits_the_units_in_an_order(pages: Pages, limit: int) -> None:
    await open_with_book(pages)
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "screw", 500, price=10)
    assert (await order(pages, "screw", limit + 1)).get("code") == "too_many_pieces"
    assert (await order(pages, "screw", limit))["lines"][0]["quantity"] == limit
    guest = await (await pages.guest()).add_to_cart("screw", limit + 1)
    assert f"Limit per order: {limit}" in guest.text()


async def test_shop_from_1_0_0_is_not_new_even_if_nothing_needs_migrating(pages: Pages) -> None:
    await open_with_book(pages)
    await order(pages)
    await pages.store.delete(MIGRATIONS.position_key)
    await pages.store.delete(b"orders/prices/decisions-required")
    await MIGRATIONS.run(pages.store)
    await put(pages, "price-tables", {})
    assert (await order(pages))["total"] == 1250
