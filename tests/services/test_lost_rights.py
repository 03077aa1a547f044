"""Revoking staff permissions takes effect immediately, even in processes with a stale revocation cache."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec
import pytest

import kvstore
from demo.seed.prices import INVOICING
from services.orders import app as orders
from services.orders.catalogue.categories import Categories
from services.shared.api.endpoints import Access, Api, Endpoint, EventStream
from services.shared.api.uploads import Media
from services.shared.auth.tokens import Role
from services.users import app as users
from tests.services.orders.catalogue.test_images import RED, encode, solid_image
from tests.services.users.test_administration import block, set_role
from tests.support.shop.shop import Person, Shop, problem

CUP = {"name": "A cup", "price": 0, "currency": "EUR"}
MAKER = {"name": "Mine", "address": "1 Road, Berlin", "country": "DE", "electronic_address": "a@b.example"}
# Writes that are not commands and must check the session themselves. `idempotency.py` checks all others.
GUARDED_ALONE = {
    "put_product",
    "create_import",
    "start_import",
    "stop_import",
    "put_price_tables",
    "put_coupon",
    "put_invoicing",
    "put_shop",
    "put_logo",
    "delete_logo",
    "put_home",
    "put_banner",
    "delete_banner",
    "put_manufacturer",
    "delete_manufacturer",
    "confirm_prices",
    "put_guarantee_notice",
    "delete_guarantee_notice",
    "put_text",
    "delete_text",
    "send_test_mail",
    "put_owner_mails",
    "put_budget",
    "replace_product",
    "add_picture",
    "replace_category",
    "delete_category",
    "change_role",
    "reset_second_factor",
    "erase_account",
    "erase_guest",
    "block",
    "unblock",
    "end_sessions_of",
}


@pytest.fixture
async def other(shop: Shop) -> AsyncIterator[Shop]:
    """Yield a second instance of each service."""
    async with Shop(shop.store) as both:
        yield both


async def has_heard(other: Shop, person: Person) -> None:
    """Have both services of `other` load the revoked sessions, which they cache for five seconds."""
    assert (await other.users.get("/v1/sessions", headers=person.account_headers)).status == 200
    assert (await other.orders.get("/v1/orders", headers=person.headers)).status == 200


async def test_a_former_admin_can_do_nothing_more(shop: Shop, other: Shop) -> None:
    admin, mallory, ada = await shop.register(Role.ADMIN), await shop.register(Role.ADMIN), await shop.register()
    await shop.confirm_account(ada.id)
    await shop.stock(admin, "cup", 5)
    order = await (await shop.order(ada, {"cup": 1})).json()
    of_cup = f"/v1/catalogue/products/{await shop.product_id('cup')}"
    of_category = f"/v1/categories/{await Categories(shop.store).ensure(['Tea'], None)}"
    reduced = {"name": "A pot", "currency": "EUR", "variants": [{"sku": "pot", "price": 1, "former_price": 2}]}
    assert (
        await shop.orders.post("/v1/catalogue/products", json=reduced, headers=admin.command_headers())
    ).status == 201
    whole = {"name": "A cup", "currency": "EUR", "variants": [{"sku": "cup", "price": 0}]}
    sent = await shop.orders.post("/v1/imports?currency=EUR", data=b"Handle\ncup", headers=admin.headers)
    of_import = f"/v1/imports/{(await sent.json())['id']}"
    assert (await shop.orders.post(f"{of_import}/stop", headers=admin.headers)).status == 200
    await has_heard(other, mallory)
    assert (await set_role(shop, admin, mallory.id, "customer")).status == 200
    before = (await shop.store.range(b"users/user/", limit=1)).revision

    users, orders, mine = other.users, other.orders, mallory.headers
    of_ada, of_order = f"/v1/users/{ada.id}", f"/v1/orders/{order['id']}"
    for response in (
        await set_role(other, mallory, ada.id, "admin"),
        await set_role(other, mallory, mallory.id, "admin"),
        await block(other, mallory, ada.id),
        await users.post(f"{of_ada}/second-factor-reset", json={"password": "x"}, headers=mallory.account_headers),
        await users.post(f"{of_ada}/erasure", json={"password": "x"}, headers=mallory.account_headers),
        await users.post(
            "/v1/guest-erasures", json={"password": "x", "order_ids": [1]}, headers=mallory.account_headers
        ),
        await users.get(f"{of_ada}/export", headers=mallory.account_headers),
        await orders.get(f"/v1/order-exports?user_id={ada.id}", headers=mine),
        await users.delete(f"{of_ada}/block", headers=mallory.account_headers),
        await users.delete(f"{of_ada}/sessions", headers=mallory.account_headers),
        await users.get("/v1/users", headers=mallory.account_headers),
        await users.get(of_ada, headers=mallory.account_headers),
        await users.get(f"/user/{ada.id}", headers=mallory.account_headers),
        await users.get("/v1/audit", headers=mallory.account_headers),
        await orders.put("/v1/products/cup", json=CUP, headers=mine),
        await orders.post(f"{of_cup}/pictures", data=encode(solid_image(RED)), headers=mine),
        await orders.post("/v1/imports?currency=EUR", data=b"Handle\ncup", headers=mine),
        await orders.post(f"{of_import}/start", headers=mine),
        await orders.put("/v1/price-tables", json={}, headers=mine),
        await orders.put("/v1/coupons/FREE", json={"percent": 100}, headers=mine),
        await orders.put("/v1/invoicing", json=INVOICING, headers=mine),
        await orders.put("/v1/shop", json={"name": "Mine"}, headers=mine),
        await orders.put("/v1/shop/owner-mails", json={"email": "ada@example.com"}, headers=mine),
        await orders.put("/v1/shop/logo", data=encode(solid_image(RED)), headers=mine),
        await orders.delete("/v1/shop/logo", headers=mine),
        await orders.put("/v1/shop/home", json={"headline": "Mine"}, headers=mine),
        await orders.put("/v1/shop/banner", data=encode(solid_image(RED)), headers=mine),
        await orders.delete("/v1/shop/banner", headers=mine),
        await orders.put("/v1/catalogue/manufacturer", json=MAKER, headers=mine),
        await orders.delete("/v1/catalogue/manufacturer", headers=mine),
        await orders.post("/v1/catalogue/prior-prices", json={"revision": before}, headers=mine),
        await orders.put("/v1/shop/guarantee-notices/de", data=encode(solid_image(RED)), headers=mine),
        await orders.delete("/v1/shop/guarantee-notices/de", headers=mine),
        await orders.put("/v1/shop/texts/terms/en", json={"text": "Mine"}, headers=mine),
        await orders.delete("/v1/shop/texts/terms/en", headers=mine),
        await orders.post("/v1/shop/test-mail", json={"email": "ada@example.com"}, headers=mine),
        await orders.put("/v1/products/cup", json={**CUP, "price": 1250}, headers=mine),  # a no-op
        await orders.put("/v1/products/cup", json={**CUP, "category": "Mine"}, headers=mine),
        await orders.put(of_cup, json=whole, headers=mine),
        await orders.put(of_category, json={"name": "Mine"}, headers=mine),
        await orders.delete(of_category, headers=mine),
        await orders.post(
            "/v1/products/cup/stock", json={"delta": 1, "reason": "x"}, headers=mallory.command_headers()
        ),
        await orders.post(f"{of_order}/cancel", json={"reason": "x"}, headers=mallory.command_headers()),
        await orders.post(f"{of_order}/attended", headers=mallory.command_headers()),
        await orders.get(f"{of_order}/details", headers=mine),
        await orders.get(f"/v1/orders?user_id={ada.id}", headers=mine),
    ):
        await problem(response, 401, "invalid_token")
    assert (await shop.store.range(b"users/user/", limit=1)).revision == before


async def test_blocked_staff_can_change_no_price(shop: Shop, other: Shop) -> None:
    admin, sam = await shop.register(Role.ADMIN), await shop.register(Role.STAFF)
    await has_heard(other, sam)
    assert (await block(shop, admin, sam.id)).status == 200
    await problem(await other.orders.put("/v1/products/cup", json=CUP, headers=sam.headers), 401, "invalid_token")


async def test_a_repeated_command_of_former_staff_is_not_answered(shop: Shop, other: Shop) -> None:
    admin, sam = await shop.register(Role.ADMIN), await shop.register(Role.STAFF)
    await shop.stock(sam, "cup", 5)
    await has_heard(other, sam)
    once, more = sam.command_headers(), {"delta": 1, "reason": "found"}
    assert (await shop.orders.post("/v1/products/cup/stock", json=more, headers=once)).status == 201
    assert (await set_role(shop, admin, sam.id, "customer")).status == 200
    response = await other.orders.post("/v1/products/cup/stock", json=more, headers=once)
    await problem(response, 401, "invalid_token")
    assert await shop.on_hand("cup") == 6


@pytest.fixture
def endpoints(monkeypatch: pytest.MonkeyPatch) -> dict[str, Endpoint]:
    """Return the endpoints of both services, by name."""
    found: dict[str, Endpoint] = {}
    add = Api.add

    def adding(self: Api, owner: object, *, tag: str) -> None:
        add(self, owner, tag=tag)
        found.update({bound.endpoint.handler.__name__: bound.endpoint for bound in self.endpoints})

    monkeypatch.setattr(Api, "add", adding)
    store = kvstore.connect("127.0.0.1:1")  # the services do not use the store before they are started
    for app in (orders, users):
        app.create_app(store)
    return found


def test_each_change_of_staff_is_guarded(endpoints: dict[str, Endpoint]) -> None:
    """A new staff endpoint that is not `idempotent` must check the session in its transaction and write an audit entry.
    Add it to `SELF_GUARDED_ENDPOINTS` and `test_demoted_admin_is_rejected_immediately`."""
    for_staff = {name: one for name, one in endpoints.items() if one.access in (Access.STAFF, Access.ADMIN)}
    assert {name for name, one in for_staff.items() if one.method != "GET" and not one.idempotent} == GUARDED_ALONE


def test_each_look_at_a_person_is_recorded(endpoints: dict[str, Endpoint]) -> None:
    """If staff can read a name, an email or an address with a new endpoint, call `AuditLog.look`. Then add it here."""
    looks = set()
    for name, one in endpoints.items():
        shown, is_own = (
            one.responses.get(200),
            one.path.startswith(("/v1/users/me", "/v1/sessions")),
        )
        if one.method == "GET" and one.access is not Access.ANYONE and not is_own and shown is not EventStream:
            schema = "" if isinstance(shown, Media) else str(msgspec.json.schema_components([shown]))
            if shown == Media("application/xml") or any(
                f"'{field}'" in schema for field in ("age", "email", "line1", "address")
            ):
                looks.add(name)
    assert looks == {
        "list_users",
        "read_account",
        "read_user",
        "read_audit",
        "read_order_details",
        "search_orders",
        "list_packing_slips",
        "read_ship_to",
        "read_contact",
        "read_order_page",  # includes the contact only for the order's own customer
        "read_order_overview",  # if the order has withdrawals
        "list_unmatched_withdrawals",
        "read_proof",
        "read_document",
        "read_document_xml",
        "export_account",
        "export_orders",
        "read_owner_mails",
    }
