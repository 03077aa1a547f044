"""Validation and normalisation of user-entered emails, names, phone numbers, addresses, currencies and SKUs."""

from __future__ import annotations

import re

import i18naddress
import pytest

import kvstore
from services.contracts.addresses import COUNTRIES, AddressInput, validate_address
from services.contracts.currencies import format_amount
from services.contracts.email_addresses import clean_email, index_name, normalise_email
from services.orders.catalogue.writes import product_write
from services.orders.records.products import Product, Variant
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.users.email_index import email_key
from services.users.records import User, encode, user_key
from services.users.throttle import EMAILS_PER_ACCOUNT
from tests.support.shop.shop import PASSWORD, Shop, problem

pytestmark = pytest.mark.integration

# --- emails -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "email",
    [
        "x<victim@example.com>",
        "=?utf-8?q?victim?=@example.com",  # Python's `email` package turns this into victim@example.com
        "Ada <ada@example.com>",
        "ada(the first)@example.com",
        '"ada"@example.com',
        "ada@example.com, bob@example.com",
        "ada@example.com\r\nBcc: bob@example.com",
        "a\u200bda@example.com",
        "ada@exa\u00admple.com",
        "ada@[127.0.0.1]",
        "ada@localhost",
        "ada@example..com",
        ".ada@example.com",
        "x" * 65 + "@example.com",
    ],
)
def test_anything_but_a_plain_email_address_is_rejected(email: str) -> None:
    with pytest.raises(Problem) as raised:
        clean_email(email)
    assert raised.value.errors[0].pointer == "/email"


@pytest.mark.parametrize(
    ("raw_email", "expected"),
    [
        (" Ada.Lovelace@Example.com ", "Ada.Lovelace@Example.com"),
        ("o'brien+shop@example.com", "o'brien+shop@example.com"),
        ("ada＠ｅｘａｍｐｌｅ．com", "ada@example.com"),
        ("ada@xn--bcher-kva.example", "ada@bücher.example"),
        ("用户@例子.example", "用户@例子.example"),
        ("ada@office.local", "ada@office.local"),
    ],
)
def test_email_address_is_stored_in_canonical_form(raw_email: str, expected: str) -> None:
    assert clean_email(raw_email) == expected
    assert index_name(raw_email) == normalise_email(expected)
    assert clean_email(expected) == expected


async def test_address_with_display_name_cannot_register_or_receive_email(shop: Shop) -> None:
    body = {"email": "x<victim@example.com>", "password": PASSWORD, "name": "Ada", "age": 36}
    error = await problem(await shop.users.post("/v1/users", json=body), 422, "invalid_body")
    assert error["errors"][0]["pointer"] == "/email"
    # Even if such an address is already stored, it never reaches the mailer.
    legacy_user = User(7, str(body["email"]), "Ada", 36, Role.CUSTOMER, "", 1)
    index = await email_key(shop.store, legacy_user.email)
    await shop.store.txn(success=[kvstore.Put(user_key(7), encode(legacy_user)), kvstore.Put(index, b"7")])
    assert (await shop.users.post("/v1/password-resets", json={"email": legacy_user.email})).status == 202
    ada = await shop.register()
    assert (await shop.users.post("/v1/password-resets", json={"email": ada.email})).status == 202
    assert (await shop.outbox.next("password-reset")).to == ada.email
    assert shop.outbox.mails == []


async def test_unicode_and_punycode_domains_map_to_the_same_account(shop: Shop) -> None:
    body = {"email": "ada@bücher.example", "password": PASSWORD, "name": "Ada", "age": 36}
    assert (await shop.users.post("/v1/users", json=body)).status == 201
    punycode_body = {**body, "email": "ADA@xn--bcher-kva.example"}
    await problem(await shop.users.post("/v1/users", json=punycode_body), 409, "email_taken")
    assert (await shop.sign_in("ADA@xn--bcher-kva.example")).id


async def test_plus_addresses_share_one_email_rate_limit(shop: Shop) -> None:
    people = [await shop.register() for _ in range(EMAILS_PER_ACCOUNT.free + 2)]
    statuses = []
    for number, person in enumerate(people):
        body = {"email": f"victim+{number}@example.com", "password": PASSWORD}
        statuses.append((await shop.users.post("/v1/users/me/email", json=body, headers=person.account_headers)).status)
    assert statuses == [202] * (EMAILS_PER_ACCOUNT.free + 1) + [429]


@pytest.mark.parametrize("name", ["O'Brien", "李", "ʻOkina", "👩‍🚀", "x" * 200, "Nguyễn Thị Minh Khai", "محمد"])
async def test_personal_names_are_stored_unchanged(shop: Shop, name: str) -> None:
    person = await shop.register()
    headers = {**person.account_headers, "If-Match": "*"}
    response = await shop.users.patch("/v1/users/me", json={"name": name}, headers=headers)
    assert (response.status, (await response.json())["name"]) == (200, name)


@pytest.mark.parametrize("name", ["\u200b", "\u3164", "\u2800 \ufeff", "\u3000"])
async def test_invisible_name_is_rejected(shop: Shop, name: str) -> None:
    customer = await shop.customer()
    response = await shop.users.patch(
        "/v1/users/me", json={"name": name}, headers={**customer.account_headers, "If-Match": "*"}
    )
    await problem(response, 422, "invalid_body")


# --- addresses --------------------------------------------------------------------------------------------------------


_POSTAL_CODES_AND_REGIONS = {
    "US": ("10001", "NY"), "GB": ("WC2A 2JR", ""), "DE": ("10115", ""), "FR": ("75001", ""),
    "JP": ("100-0001", "東京都"),
}  # fmt: skip


def address(**fields: str) -> AddressInput:
    code, region = _POSTAL_CODES_AND_REGIONS.get(fields.get("country", ""), ("", ""))
    defaults = {"name": "Ada", "line1": "The old mill", "city": "Bray", "country": "IE"}
    return AddressInput(**{**defaults, "postal_code": code, "region": region, **fields})


@pytest.mark.parametrize(
    ("country", "raw_phone", "expected"),
    [
        ("US", "(212) 555-0100", "+1 212-555-0100"),
        ("US", "212.555.0100 ext. 12", "+1 212-555-0100 ext. 12"),
        ("GB", "+44 (0)20 7946 0018", "+44 20 7946 0018"),
        ("DE", "030/123456", "+49 30 123456"),
        ("FR", "00 49 30 123456", "+49 30 123456"),
        ("JP", "０３-１２３４-５６７８", "+81 3-1234-5678"),
        ("XK", "044 123 456", "+383 44 123 456"),
        ("DE", " ", ""),
    ],
)
def test_phone_number_is_normalised_from_local_formats(country: str, raw_phone: str, expected: str) -> None:
    assert validate_address(address(country=country, phone=raw_phone)).phone == expected


@pytest.mark.parametrize("phone", ["call me", "12", "+999 1234567", "555-0100 or 555-0101 or 555-0102"])
def test_invalid_phone_number_is_rejected_with_a_hint(phone: str) -> None:
    with pytest.raises(Problem, match="For another country, start with") as raised:
        validate_address(address(country="US", phone=phone), "/ship_to")
    assert raised.value.errors[0].pointer == "/ship_to/phone"


@pytest.mark.parametrize(("country", "phone"), [("US", "555-0100"), ("GB", "7946 0018")])
def test_phone_number_without_area_code_is_rejected(country: str, phone: str) -> None:
    with pytest.raises(Problem, match="is missing its area code"):
        validate_address(address(country=country, phone=phone))


@pytest.mark.parametrize(
    ("fields", "pointer", "code"),
    [
        ({"country": "US", "postal_code": ""}, "/postal_code", "missing"),
        ({"country": "US", "postal_code": "1000"}, "/postal_code", "invalid_postal_code"),
        ({"country": "DE", "postal_code": "WC2A 2JR"}, "/postal_code", "invalid_postal_code"),
        ({"country": "US", "region": " "}, "/region", "missing"),
        ({"country": "US", "region": "Ontario"}, "/region", "invalid_region"),
        ({"country": "US", "region": "California"}, "/postal_code", "other_region"),
    ],
)
def test_address_is_validated_against_its_country_rules(fields: dict[str, str], pointer: str, code: str) -> None:
    with pytest.raises(Problem) as raised:
        validate_address(address(**fields))
    assert [(error.pointer, error.code) for error in raised.value.errors] == [(pointer, code)]


def test_full_state_name_is_accepted() -> None:
    new_york = address(country="US", region="new york")
    assert validate_address(new_york) == new_york


def normalised_postal_code(country: str, raw_code: str, region: str = "Somewhere") -> str:
    return validate_address(
        address(country=country, postal_code=raw_code, region=region), is_for_invoice=True
    ).postal_code


@pytest.mark.parametrize(
    ("country", "raw_code", "expected"),
    [
        ("BR", "01.310-100", "01310-100"),
        ("BR", "CEP: 01310100", "01310-100"),
        ("DE", "D-10115", "10115"),
        ("DE", "\u200e10115\u00a0", "10115"),
        ("GB", "m25bq", "M2 5BQ"),
        ("FR", "F - 75 001", "75001"),
        ("LI", "FL-9490", "9490"),
        ("LV", "1073", "LV-1073"),
        ("AR", "b1000", "B1000"),
        ("IE", "d6wxy12", "D6W XY12"),
        ("IR", "۱۱۹۳۶۱۲۳۴۵", "11936-12345"),
        ("HK", "-", ""),
    ],
)
def test_postal_code_is_stored_in_official_format(country: str, raw_code: str, expected: str) -> None:
    assert normalised_postal_code(country, raw_code) == expected


@pytest.mark.parametrize(
    ("country", "raw_code"),
    [("CH", "A-1010"), ("DE", "1067"), ("DE", "1O115"), ("DE", "10115/7"), ("IE", "Dublin 4"), ("BM", "12")],
)
def test_malformed_postal_code_is_rejected_rather_than_guessed(country: str, raw_code: str) -> None:
    with pytest.raises(Problem, match="looks like"):
        normalised_postal_code(country, raw_code)


def test_variants_of_every_example_postal_code_are_normalised() -> None:
    to_full_width = {code_point: code_point + 0xFEE0 for code_point in range(0x21, 0x7F)} | {0x20: 0x3000}
    example_count = 0
    for country in sorted(COUNTRIES):
        data = i18naddress.load_validation_data(country.lower())
        places = [place for key, place in data.items() if key.count("/") == (country in ("US", "CA", "AU"))]
        for place in places:
            for example in re.findall(r"[^,:]+", place.get("zipex", "")):
                compact = re.sub("[ -]", "", example)
                region = place["key"]
                if not re.fullmatch(data[country]["zip"], example):  # some regions list only a prefix
                    continue
                stored = normalised_postal_code(country, example, region)
                assert re.sub("[ -]", "", stored) == compact
                assert stored == example or compact == example, "normalisation should only add a missing separator"
                variants = [compact.lower(), example.translate(to_full_width), f" 〒{example} ", f"{country}-{example}"]
                variants += [
                    compact[:index] + separator + compact[index:]
                    for index in (2, -3)
                    for separator in (" ", "-", ".", " - ")
                ]
                for variant in variants:
                    assert normalised_postal_code(country, variant, region) == stored, (country, variant)
                example_count += 1
    assert example_count > 400


def test_irish_address_needs_no_postal_code_or_house_number() -> None:
    assert validate_address(address()) == address()
    japanese = address(country="JP", postal_code="〒１００-０００１")
    assert validate_address(japanese).postal_code == "100-0001"


@pytest.mark.parametrize("dash", "\u2010\u2011\u2013\u2212\u30fc\uff70")
def test_postal_code_accepts_any_unicode_dash(dash: str) -> None:
    assert validate_address(address(country="JP", postal_code=f"100{dash}0001")).postal_code == "100-0001"


# --- currencies -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("currency", ["ZZZ", "XXX", "DEM", "BGN", "BTC", "XAU"])
async def test_currency_that_is_not_legal_tender_is_rejected(shop: Shop, currency: str) -> None:
    body = {"name": "A cup", "price": 100, "currency": currency}
    response = await shop.orders.put("/v1/products/cup", json=body, headers=(await shop.staff()).headers)
    assert (await problem(response, 422, "invalid_body"))["errors"][0]["pointer"] == "/currency"


async def test_existing_product_may_keep_an_obsolete_currency(shop: Shop) -> None:
    old = Product(1, "cup", "A cup", "DEM", (Variant("cup", 100),), 1, 1)
    await shop.store.txn(success=product_write(old, None).operations)
    body = {"name": "A cup", "price": 100, "currency": "DEM", "is_active": False}
    response = await shop.orders.put("/v1/products/cup", json=body, headers=(await shop.staff()).headers)
    assert response.status == 200


def test_amounts_are_formatted_with_their_currency_precision() -> None:
    assert [format_amount(1250, currency) for currency in ("EUR", "JPY", "KWD", "OLD")] == [
        "12.50 EUR", "1250 JPY", "1.250 KWD", "1250 minor units of OLD",
    ]  # fmt: skip
    assert format_amount(5, "EUR") == "0.05 EUR"


# --- SKUs -------------------------------------------------------------------------------------------------------------


async def test_skus_are_case_insensitive(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "Mug-1", 5)
    await shop.stock(staff, "MUG-1", 5)  # another five of the same product
    assert (await shop.on_hand("Mug-1"), await shop.on_hand("MUG-1")) == (10, 0)
    product = await (await shop.orders.get("/v1/products/mug-1")).json()
    assert (product["sku"], product["name"]) == ("Mug-1", "A MUG-1")
    assert (await (await shop.orders.get("/v1/products/mUG-1/stock")).json())["sku"] == "Mug-1"
    order = await (await shop.order(ada, {"mug-1": 1, "MUG-1": 2, "Mug-1": 3})).json()
    assert [(line["sku"], line["quantity"]) for line in order["lines"]] == [("Mug-1", 6)]
    page = await (await shop.orders.get("/v1/orders", params={"sku": "mug-1"}, headers=ada.headers)).json()
    assert [match["id"] for match in page["data"]] == [order["id"]]
    error = await problem(await shop.order(ada, {"mug-1": 11}), 409, "insufficient_stock")
    assert error["errors"][0]["pointer"] == "/lines/0/quantity"

    cart = await (await shop.orders.post("/v1/carts", headers=ada.command_headers())).json()
    for sku in ("mug-1", "MUG-1"):
        path = f"/v1/carts/{cart['id']}/lines/{sku}"
        updated_cart = await (await shop.orders.put(path, json={"quantity": 2}, headers=ada.headers)).json()
        assert [(line["sku"], line["quantity"]) for line in updated_cart["lines"]] == [("Mug-1", 2)]
    response = await shop.orders.delete(f"/v1/carts/{cart['id']}/lines/muG-1", headers=ada.headers)
    assert (await response.json())["lines"] == []


@pytest.mark.parametrize("sku", ["mug%20", "%20mug", "blue%0Amug", "mug%E2%80%AE", "x" * 101])
async def test_invalid_sku_error_explains_the_format(shop: Shop, sku: str) -> None:
    staff = await shop.staff()
    body = {"name": "A cup", "price": 100, "currency": "EUR"}
    response = await shop.orders.put(f"/v1/products/{sku}", json=body, headers=staff.headers)
    put_error = await problem(response, 400, "invalid_parameter")
    assert put_error["errors"][0]["pointer"] == "/sku"
    get_error = await problem(await shop.orders.get(f"/v1/products/{sku}"), 404, "not_found")
    for detail in (put_error["detail"], get_error["detail"]):
        assert "printable characters and 128 bytes of UTF-8, without leading or trailing whitespace" in detail
