from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import kvstore
from services.admin.audit.recorded_changes import AuditTrail, CurrentValue
from services.orders.records.products import Item
from services.shared.auth.tokens import Role
from services.shared.store.audit_log import (
    TEXT_CHARS_MAX,
    decode_entry,
    diff_fields,
    entries_prefix,
    hash_origin,
    origins_prefix,
    resource_index,
)
from services.shared.store.owners import Service
from tests.services.auditing import read_audit_log
from tests.services.orders.erasure import run_erasure
from tests.services.users.accounts import wait_for_empty_queue
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import PASSWORD, Person, Shop, problem

CUP = {"name": "A cup", "price": 1250, "currency": "EUR"}
ADDRESS = {"name": "Ada King", "line1": "12 Bell Yard", "postal_code": "WC2A 2JR", "city": "London", "country": "GB"}


async def put_cup(shop: Shop, staff: Person, **fields: Any) -> None:
    response = await shop.orders.put("/v1/products/cup", json={**CUP, **fields}, headers=staff.headers)
    assert response.status in (200, 201), await response.text()


def cup_price(fields: dict[str, Any]) -> int | None:
    return fields.get("variants", {}).get("cup", {}).get("price")


async def test_temporary_price_change_is_recorded(shop: Shop) -> None:
    admin = await shop.admin()
    sam = await shop.staff()
    await put_cup(shop, sam)
    await shop.orders.post(
        "/v1/products/cup/stock", json={"delta": 5, "reason": "delivery"}, headers=sam.command_headers()
    )
    await put_cup(shop, sam, price=0)
    order = await (await shop.order(sam, {"cup": 1})).json()
    await put_cup(shop, sam)
    cup = f"products/{await shop.product_id('cup')}"
    entries = await read_audit_log(shop, admin, about=cup)
    assert [(entry["action"], cup_price(entry["before"]), cup_price(entry["after"])) for entry in entries] == [
        ("put_product", None, 1250), ("adjust_stock", None, None), ("put_product", 1250, 0), ("put_product", 0, 1250),
    ]  # fmt: skip
    assert {(entry["actor"], entry["target"]) for entry in entries} == {(sam.id, cup)}
    assert entries[1]["after"]["delta"] == 5
    order_entry = (await read_audit_log(shop, admin, about=f"staff/{sam.id}"))[-2]
    assert (order_entry["action"], order_entry["target"]) == ("place_order", f"orders/{order['id']}")


async def test_order_changes_and_reads_of_customer_data_are_recorded(shop: Shop) -> None:
    admin = await shop.admin()
    sam = await shop.staff()
    ada = await shop.register()
    await shop.stock(sam, "cup", 9)
    order = await (await shop.order(ada, {"cup": 2}, ship_to=ADDRESS)).json()
    order_path = f"/v1/orders/{order['id']}"
    for path in (order_path, f"{order_path}/details", f"{order_path}/ship-to", f"/v1/orders?user_id={ada.id}"):
        assert (await shop.orders.get(path, headers=sam.headers)).status == 200
        assert (await shop.orders.get(path.partition("/details")[0], headers=ada.headers)).status == 200
    for path in ("/v1/users", f"/v1/users/{ada.id}", f"/user/{ada.id}"):
        assert (await shop.users.get(path, headers=sam.account_headers)).status == 200
    body = {"reason": "Ada King called"}
    assert (await shop.orders.post(f"{order_path}/cancel", json=body, headers=sam.command_headers())).status == 200
    entries = await read_audit_log(shop, admin, about=f"users/{ada.id}")
    assert [entry["action"] for entry in entries] == [
        "read_order_details", "read_ship_to", "list_orders", "list_users", "read_account", "read_user", "cancel_order",
    ]  # fmt: skip
    cancelled = entries[-1]
    assert (cancelled["actor"], cancelled["subject"]) == (sam.id, ada.id)
    assert (cancelled["before"]["state"], cancelled["after"]["state"]) == ("pending_payment", "cancelled")
    assert "King" not in str(entries)
    assert "Bell Yard" not in str(entries)
    assert [entry["action"] for entry in await read_audit_log(shop, admin, about=f"orders/{order['id']}")] == [
        "read_order_details", "read_ship_to", "cancel_order",
    ]  # fmt: skip


async def test_reading_the_log_is_recorded_for_each_user_it_mentions(shop: Shop) -> None:
    admin = await shop.admin()
    ada = await shop.register()
    bob = await shop.register()
    queries = [{"about": f"users/{ada.id}"}, {"user": ada.id}, {"action": "registered"}, {"about": "products/5"}]
    for query in queries:
        await read_audit_log(shop, admin, **query)
    for person, count in ((ada, 3), (bob, 1)):
        result = await shop.store.range(prefix=resource_index(Service.USERS, f"users/{person.id}"), keys_only=True)
        assert len(result.records) == count


async def test_log_filters_can_be_combined(shop: Shop) -> None:
    admin = await shop.admin()
    sam = await shop.staff()
    eve = await shop.staff()
    for price, staff in ((1, sam), (2, eve), (3, sam), (4, eve), (5, eve)):
        await put_cup(shop, staff, price=price)

    def prices(entries: list[Any]) -> list[int | None]:
        return [cup_price(entry["after"]) for entry in entries]

    cup = f"products/{await shop.product_id('cup')}"
    cup_entries = await read_audit_log(shop, admin, about=cup)
    assert prices(cup_entries) == [1, 2, 3, 4, 5]
    assert prices(await read_audit_log(shop, admin, about=cup, user=eve.id)) == [2, 4, 5]
    assert prices(await read_audit_log(shop, admin, action="put_product")) == [1, 2, 3, 4, 5]
    assert await read_audit_log(shop, admin, about=f"staff/{sam.id}", action="adjust_stock") == []
    third_at = cup_entries[2]["at"]
    earlier = [entry for entry in cup_entries if entry["at"] < third_at]
    assert await read_audit_log(shop, admin, about=cup, since=third_at) == cup_entries[len(earlier) :]
    assert await read_audit_log(shop, admin, action="put_product", until=third_at) == earlier
    assert await read_audit_log(shop, admin, since="2050-01-01T00:00:00Z") == []
    # Paginate one entry at a time, with a filter that skips some entries.
    seen = []
    cursor = {}
    while True:
        query = {"about": cup, "user": sam.id, "limit": 1, **cursor}
        page = await (await shop.orders.get("/v1/audit", params=query, headers=admin.headers)).json()
        seen += prices(page["data"])
        if not page["has_more"]:
            break
        cursor = {"starting_after": page["next_cursor"]}
    assert seen == [3, 1]
    for invalid_query in ({"since": "2026-02-30T00:00:00Z"}, {"about": "cup"}, {"action": "?"}):
        response = await shop.users.get("/v1/audit", params=invalid_query, headers=admin.account_headers)
        await problem(response, 400, "invalid_parameter")


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        yield paid_shop


async def test_erasing_staff_keeps_their_actions_but_not_their_ip_address(paid_shop: PaidShop) -> None:
    shop = paid_shop.shop
    admin = await shop.admin()
    sam = await shop.register(Role.STAFF)
    ada = await shop.register()
    await put_cup(shop, sam, price=0)
    assert (await shop.users.get(f"/v1/users/{ada.id}", headers=sam.account_headers)).status == 200
    before = await read_audit_log(shop, admin, about=f"staff/{sam.id}")
    assert [entry["action"] for entry in before] == ["put_product", "read_account"]
    assert all(entry["address"] for entry in before)

    async def log_after_erasure(person: Person) -> list[Any]:
        body = {"password": PASSWORD}
        assert (await shop.users.post("/v1/users/me/erasure", json=body, headers=person.account_headers)).status == 200
        assert await wait_for_empty_queue(shop.store)
        await run_erasure(paid_shop, user_id=person.id)
        return await read_audit_log(shop, admin, about=f"staff/{sam.id}")

    assert await log_after_erasure(ada) == before
    assert await log_after_erasure(sam) == [{**entry, "address": "", "user_agent": ""} for entry in before]


async def test_stolen_access_key_cannot_hide_an_entry(shop: Shop) -> None:
    admin = await shop.admin()
    sam = await shop.staff()
    thief = shop.orders_store
    for price in (1, 2, 3):
        await put_cup(shop, sam, price=price)
    entries = entries_prefix(Service.ORDERS)
    origins = origins_prefix(Service.ORDERS)
    newest, middle, _ = (await shop.store.range(prefix=entries)).records
    name = newest.key.removeprefix(entries)
    other = middle.key.removeprefix(entries)
    forged = {**json.loads(newest.value), "after": {}, "origin_hash": hash_origin(b"{")}
    values = [b"", b"\xff", b"[" * 9999, b" " * 100_000, json.dumps({**forged, "at_ms": 10**17}).encode(), newest.value]
    cup = f"products/{await shop.product_id('cup')}"
    for index in (entries, resource_index(Service.ORDERS, cup)):
        for suffix in (b"", b"0", b"\xff" * 40, b"0" * 16 + name[16:], name + b"x" * 3000, other[:-1] + b"\xff" * 40):
            await thief.put(index + suffix, newest.value)
    for number, value in enumerate(values):
        await thief.put(entries + name[:17] + b"%016d" % number, value)
    await thief.put(entries + name[:17] + b"f" * 16, json.dumps({**forged, "id": "f" * 16}).encode())
    await thief.put(origins + name[:17] + b"f" * 16, b"{")
    await thief.put(origins + name, (await thief.range(origins + other)).records[0].value)
    for filters in ({}, {"about": cup}):
        seen = []
        cursor = {}
        while cursor is not None:
            query = {"limit": 1, **filters, **cursor}
            page = await (await shop.orders.get("/v1/audit", params=query, headers=admin.headers)).json()
            seen += page["data"]
            cursor = {"starting_after": page["next_cursor"]} if page["has_more"] else None
        visible = [(cup_price(entry["after"]), entry["address"]) for entry in seen if entry["after"]]
        assert visible == [(3, ""), (2, "127.0.0.1"), (1, "127.0.0.1")], "a tampered origin must not be shown"
    assert len(await read_audit_log(shop, admin, action="unreadable")) == len(values)


async def test_long_values_are_truncated_in_entries(shop: Shop) -> None:
    sam = await shop.staff()
    for char in "ĂŐ":
        await put_cup(shop, sam, name=char * 200, description=char * 2000, category="a" * 64)
    entries = (await shop.store.range(prefix=entries_prefix(Service.ORDERS))).records
    assert max(len(record.value) for record in entries) < 4000
    assert decode_entry(entries[0].value).after["description"] == "Ő" * TEXT_CHARS_MAX


def test_diff_contains_only_changed_fields() -> None:
    cup = Item("cup", 1, "A cup", 1250, "EUR")
    cheap = msgspec.structs.replace(cup, price=0, weight_g=2)
    assert diff_fields(cup, cheap, ("name", "price", "owner")) == ({"price": 1250}, {"price": 0})
    assert diff_fields(None, cup, ("name", "price")) == ({}, {"name": "A cup", "price": 1250})


def build_trail(*changes: tuple[int | None, int], expired: int = 0, unrecorded: int = 0) -> AuditTrail:
    trail = AuditTrail()
    trail.unlogged_writes = unrecorded
    for number, (before, after) in enumerate(changes):
        trail.add(before, after, is_expired=number < expired)
    return trail


def test_auditor_detects_a_missing_entry() -> None:
    reverted = build_trail((None, 5), (5, 0), (0, 5))
    assert reverted.leads_to(CurrentValue(5, is_recorded=True))
    assert not reverted.leads_to(CurrentValue(1, is_recorded=True))
    assert not build_trail((None, 5), (0, 5)).leads_to(CurrentValue(5, is_recorded=True))


def test_auditor_allows_for_unrecorded_changes_and_expired_entries() -> None:
    assert build_trail((None, 5), (0, 5), unrecorded=1).leads_to(CurrentValue(5, is_recorded=True))
    assert build_trail((None, 5)).leads_to(CurrentValue(7, is_recorded=False))
    assert build_trail((None, 5), (6, 7), expired=1).leads_to(CurrentValue(7, is_recorded=True))
