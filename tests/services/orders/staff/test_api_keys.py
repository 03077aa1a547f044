from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.contracts import events
from services.orders.records.alerts import AlertKind, recent_alerts
from services.orders.staff import api_keys
from services.orders.staff.api_keys import API_KEYS, ApiKeys
from services.shared.auth import ended_sessions
from services.shared.auth.tokens import Caller, Role, Scope
from services.shared.http import streams
from services.shared.store.ids import now_ms
from tests.services.event_delivery import publish_user_event
from tests.services.orders.ordering import place_paid_order
from tests.services.orders.staff.api_keys import DELIVERY, KEY_REQUEST, new_key
from tests.services.restoring import confirm_restore, restored_shop
from tests.services.users.accounts import set_role
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Person, Shop, problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


async def revoke(shop: Shop, admin: Person, key: Person) -> None:
    assert (await shop.orders.post(f"/v1/api-keys/{key.id}/revoke", headers=admin.command_headers())).status == 200


async def request_statuses(shop: Shop, *keys: Person) -> list[int]:
    return [(await shop.orders.get("/v1/orders", headers=key.headers)).status for key in keys]


async def key_states(shop: Shop, admin: Person) -> dict[int, str]:
    response = await shop.orders.get("/v1/api-keys", headers=admin.headers)
    return {key["id"]: key["state"] for key in await response.json()}


async def test_each_scope_allows_only_its_documented_operations(shop: Shop) -> None:
    admin = await shop.admin()
    page = (ROOT / "docs/shop/programs.md").read_text(encoding="utf-8")
    paths = (await (await shop.orders.get("/openapi.json")).json())["paths"]
    operations = [(method, path, spec) for path, methods in paths.items() for method, spec in methods.items()]
    await shop.stock(admin, "cup", 1)
    for scope in Scope:
        key = await new_key(shop, admin, scope)
        documented = re.findall(r"`(\w+)`", page.partition(f"| `{scope}` |")[2].partition("\n")[0])
        assert {spec["operationId"] for *_, spec in operations if {"apiKey": [scope]} in spec["security"]} == set(
            documented
        )
        for method, path, spec in operations:
            if spec["security"] and {} not in spec["security"]:
                async with shop.orders.request(
                    method, re.sub(r"{\w+}", "1", path), headers=key.command_headers()
                ) as response:
                    assert response.status != 401
                    assert (response.status != 403) == (spec["operationId"] in documented), (scope, method, path)
        stock = await (await shop.orders.get("/v1/products/cup/stock", headers=key.headers)).json()
        assert ("reserved" in stock) == (scope is Scope.WRITE_STOCK)
        await problem(await shop.users.get("/v1/users", headers=key.headers), 401, "invalid_token")


async def test_secret_is_shown_once_and_never_stored_or_logged(shop: Shop) -> None:
    admin = await shop.admin()
    headers = admin.command_headers()
    first, replay = [
        await (await shop.orders.post("/v1/api-keys", json=KEY_REQUEST, headers=headers)).json() for _ in range(2)
    ]
    assert replay == first | {"secret": None}
    assert await (await shop.orders.get("/v1/api-keys", headers=admin.headers)).json() == [replay]
    assert await request_statuses(shop, Person(0, "", first["secret"])) == [200]
    stored = b"".join([record.key + record.value async for record in shop.store.scan(prefix=b"orders/")])
    assert first["secret"].split("_")[2].encode() not in stored + shop.access_log()


async def test_a_new_key_alerts_the_owner(shop: Shop) -> None:
    await new_key(shop, await shop.admin())
    assert list(await recent_alerts(shop.store)) == [AlertKind.API_KEY_CREATED]


async def test_key_creation_requires_an_admin_and_is_limited(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = await shop.admin()
    staff = await shop.staff()
    await problem(
        await shop.orders.post("/v1/api-keys", json=KEY_REQUEST, headers=staff.command_headers()), 403, "forbidden"
    )
    monkeypatch.setattr(api_keys, "KEYS_MAX", 2)
    requests = [shop.orders.post("/v1/api-keys", json=KEY_REQUEST, headers=admin.command_headers()) for _ in range(4)]
    assert sorted(response.status for response in await asyncio.gather(*requests)) == [201, 201, 409, 409]


async def test_forged_key_is_rejected_without_reading_its_record(shop: Shop) -> None:
    key = await new_key(shop, await shop.admin())
    forged_tokens = ["kvapi_", "kvapi_é_é", key.token[:-1], key.token.replace("_9", "_8", 1), "kvapi_" + "9" * 5000]
    with patch.object(ApiKeys, "_read", side_effect=AssertionError):
        assert set(await request_statuses(shop, *(Person(0, "", token) for token in forged_tokens))) == {401}
    # An attacker who steals the shop's keys can compute the HMAC, but does not know the random part.
    keys = ApiKeys(shop.store, None)  # type: ignore[arg-type]
    assert await request_statuses(shop, Person(0, "", await keys._sign(f"kvapi_{key.id}_00"))) == [401]


async def test_revocation_stops_in_flight_requests_in_another_process(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ended_sessions, "POLL_EVERY_S", 0.02)
    monkeypatch.setattr(streams, "POLL_EVERY_S", 0.02)
    admin = await shop.admin()
    verify = ApiKeys.verify
    key = await new_key(shop, admin)
    should_revoke = False

    async def verify_then_revoke(self: ApiKeys, secret: str) -> Caller:
        caller = await verify(self, secret)
        if should_revoke:
            await revoke(shop, admin, key)
        return caller

    monkeypatch.setattr(ApiKeys, "verify", verify_then_revoke)
    async with Shop(shop.store, with_users=False) as other, asyncio.timeout(PATIENCE_S):
        stream = await other.orders.get("/v1/events/stream", headers=key.headers)
        await shop.stock(admin, "cup", 5)
        assert b"stock.changed" in await stream.content.readuntil(b"stock.changed")
        should_revoke = True
        response = await other.orders.post("/v1/products/cup/stock", json=DELIVERY, headers=key.command_headers())
        await problem(response, 401, "invalid_token")
        assert await shop.on_hand("cup") == 5
        assert await request_statuses(other, key) == [401]
        await stream.read()


async def test_restore_does_not_revive_a_revoked_key(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, Shop(store, with_users=False) as shop:
        admin = await shop.admin()
        key = await new_key(shop, admin)
        await store.backup(tmp_path / "backup")
        await revoke(shop, admin, key)
    async with restored_shop(tmp_path / "backup") as paid_shop:
        assert await request_statuses(paid_shop.shop, key) == [401]
        admin = await paid_shop.shop.admin()
        fresh_key = await new_key(paid_shop.shop, admin)
        await confirm_restore(paid_shop, admin)
        assert await request_statuses(paid_shop.shop, key, fresh_key) == [401, 200]
        assert await key_states(paid_shop.shop, admin) == {key.id: "restored", fresh_key.id: "active"}


async def test_restoring_accounts_disables_keys_created_since_the_backup(shop: Shop) -> None:
    admin = await shop.admin()
    now = now_ms()
    with patch.object(api_keys, "now_ms", side_effect=[now - 30, now - 15, now]):
        keys = [await new_key(shop, admin) for _ in range(3)]
    await publish_user_event(shop, events.ALL_SESSIONS_ENDED, known_until_ms=now - 20, ended_ms=now - 10)
    assert await request_statuses(shop, *keys) == [200, 401, 401], (
        "keys created between the backup and the event's arrival should be disabled"
    )
    later_key = await new_key(shop, await shop.admin())
    await publish_user_event(shop, events.ALL_SESSIONS_ENDED, known_until_ms=now - 20, ended_ms=now - 10)
    assert await request_statuses(shop, later_key) == [200]


async def test_demoting_an_admin_permanently_disables_their_keys(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    leaver = await shop.register(Role.ADMIN)
    admin_key = await new_key(shop, admin)
    leaver_key = await new_key(shop, leaver)
    for role in ("staff", "admin"):
        assert (await set_role(shop, admin, leaver.id, role)).status == 200
        await shop.wait_for_user_events()
        assert await request_statuses(shop, admin_key, leaver_key) == [200, 401]
    assert await key_states(shop, admin) == {admin_key.id: "active", leaver_key.id: "admin_left"}
    leaver = await shop.sign_in(leaver.email)
    await new_key(shop, leaver)
    await publish_user_event(shop, events.ROLE_CHANGED, user_id=leaver.id, role="staff")  # before `session.ended`
    await problem(
        await shop.orders.post("/v1/api-keys", json=KEY_REQUEST, headers=leaver.command_headers()), 401, "invalid_token"
    )


async def test_erasing_an_admin_disables_their_keys_without_a_role_change(shop: Shop) -> None:
    leaver = await shop.admin()
    admin_key = await new_key(shop, await shop.admin())
    leaver_key = await new_key(shop, leaver)
    await publish_user_event(shop, events.ACCOUNT_ERASED, user_id=leaver.id, tokens_gone_ms=1, addresses_until_ms=1)
    assert await request_statuses(shop, admin_key, leaver_key) == [200, 401]


async def test_write_only_key_cannot_read_personal_data(paid_shop: PaidShop) -> None:
    admin = await paid_shop.shop.admin()
    path = f"/v1/orders/{(await place_paid_order(paid_shop, paid_shop.buyer))['id']}"
    key = await new_key(paid_shop.shop, admin, Scope.SHIP_ORDERS, Scope.WRITE_STOCK)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {"carrier": "Ada's neighbour", "tracking": "Ada-1"})
    assert "Ada" not in str(await paid_shop.post_ok(key, f"{path}/shipments/1/deliver"))
    assert (await paid_shop.get(f"{path}/shipments/1", paid_shop.staff))["tracking"] == "Ada-1"
    response = await paid_shop.shop.orders.get("/v1/products/cup/stock/adjustments", headers=key.headers)
    await problem(response, 403, "forbidden")
    key = await new_key(paid_shop.shop, admin, Scope.WRITE_METADATA)
    metadata = {"metadata": {"erp_id": "A-17"}}
    assert await paid_shop.post_ok(key, f"{path}/metadata", metadata) == metadata


async def test_damaged_key_is_reported_and_does_not_block_events(shop: Shop) -> None:
    admin = await shop.admin()
    damaged_key = await new_key(shop, admin)
    intact_key = await new_key(shop, admin)
    await shop.store.put(API_KEYS + b"%d" % damaged_key.id, b"{")
    assert str(damaged_key.id) in str((await audit(shop.store)).violations)
    assert await request_statuses(shop, damaged_key, intact_key) == [401, 200]
    await publish_user_event(shop, events.ROLE_CHANGED, user_id=admin.id, role="staff")
    assert await key_states(shop, await shop.admin()) == {intact_key.id: "admin_left"}


@asynccontextmanager
async def run_warehouse(shop: Shop, key: Person, *options: str) -> AsyncIterator[asyncio.StreamReader]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, ROOT / "examples/warehouse.py", str(shop.orders.make_url("")), *options,
        env={"API_KEY": key.token}, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    try:
        assert process.stdout is not None
        async with asyncio.timeout(PATIENCE_S):
            yield process.stdout
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def test_warehouse_example_can_ship_but_not_refund(paid_shop: PaidShop) -> None:
    """The key must work without the user service, which is not running here."""
    admin = await paid_shop.shop.admin()
    key = await new_key(paid_shop.shop, admin, Scope.READ_EVENTS, Scope.READ_ORDERS, Scope.SHIP_ORDERS)
    held, first, second = [await place_paid_order(paid_shop, paid_shop.buyer) for _ in range(3)]
    for order in (held, second):
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/hold")
    charges = await paid_shop.charges()
    async with run_warehouse(paid_shop.shop, key) as output:
        assert (await output.readline()).startswith(b"A warehouse that")  # only its usage
    async with run_warehouse(paid_shop.shop, key, "--mark-all-as-shipped") as output:
        assert await output.readline() == f"shipped {first['number']} to Town\n".encode()
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{second['id']}/release")
    async with run_warehouse(paid_shop.shop, key, "--mark-all-as-shipped") as output:
        assert second["number"].encode() in await output.readline()
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{held['id']}/release")
        assert held["number"].encode() in await output.readline()
        path = f"/v1/orders/{first['id']}"
        await problem(await paid_shop.post(key, f"{path}/refunds", {"amount": 1, "reason": "x"}), 403, "forbidden")
        await paid_shop.post_ok(key, f"{path}/shipments/1/deliver")
        await revoke(paid_shop.shop, admin, key)
        assert b"invalid_token" in await output.read()
    assert await paid_shop.charges() == charges
    entries = (await paid_shop.get(f"/v1/audit?about=staff/{key.id}&limit=100", admin))["data"]
    assert {entry["action"] for entry in entries} == {
        "search_orders",
        "list_packing_slips",
        "ship_order",
        "deliver_shipment",
    }
    assert {(entry["details"]["api_key"], entry["subject"]) for entry in entries} == {("Warehouse", paid_shop.buyer.id)}
    await paid_shop.stop_workers()
    assert (await audit(paid_shop.shop.store)).violations == []
