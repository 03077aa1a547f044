"""Tests that session revocations and erasures reach the order service, even after outages and restores."""

from __future__ import annotations

import asyncio
import shutil
import socket
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestServer

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import unstable
from kvstore.cli.main import run
from kvstore.protocol.limits import EMBEDDED_NODE
from services.admin.audit.run import audit
from services.contracts import events
from services.orders.app import Settings, create_app
from services.orders.order.order_store import OrderStore
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB, forget_order
from services.orders.records.orders import address_key
from services.orders.records.restores import read_restore
from services.orders.rules.draft import FORGET_ORDER_JOB
from services.orders.user_events import POSITION_KEY
from services.shared import private_files
from services.shared.auth import ended_sessions
from services.shared.auth.tokens import Role
from services.shared.events import log, rounds
from services.shared.events.delivery import Delivery
from services.shared.events.records import Progress, SubscriberKeys, decode_progress
from services.shared.events.sending import ALL_NETWORKS, send, webhook_session
from services.shared.events.signatures import (
    USERS_EVENTS_VARIABLE,
    encode_secret,
    new_secret,
    sign,
    users_secrets,
    verify,
)
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import erased_key
from services.shared.store.sessions import signed_out_key
from services.shared.work import jobs
from services.users import orders_service
from services.users.records import EVENTS, SESSIONS
from tests.services.event_delivery import event_id, eventually, post_event, short_intervals
from tests.services.event_delivery import run_delivery as delivering
from tests.services.restoring import restore_backup
from tests.services.users.accounts import block, set_role
from tests.services.users.erasure import erase
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import PASSWORD, Clock, Person, Shop, bearer_header, problem, sync_erased_list
from tests.support.stores import embedded_store

__all__ = ["short_intervals"]

pytestmark = pytest.mark.integration

CUP = {"name": "A cup", "price": 0, "currency": "EUR"}


async def recover_node(survivor: Path) -> Path:
    assert await asyncio.to_thread(run, ["recover", str(survivor), "--name", EMBEDDED_NODE, "--yes"]) == 0
    return survivor


def replacement_order_service(shop: Shop, port: int, store: kvstore.Client) -> Shop:
    """Return a new order service instance on `port`, where the user service of `shop` expects it."""
    listener = socket.create_server(("127.0.0.1", port))
    return Shop(store, accounts_store=shop.accounts_store, with_users=False, orders_socket=listener)


async def stop_orders(shop: Shop) -> int:
    """Stop the order service, and return its port."""
    port = shop.orders.port
    assert port is not None
    await shop.orders.close()
    return port


async def customers_to_erase(store: kvstore.Client) -> list[str]:
    queued_jobs = (
        decode_job(record.value)
        for record in (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
    )
    return [job.subject for job in queued_jobs if job.kind == FORGET_CUSTOMER_JOB]


async def guest_erasure_jobs(store: kvstore.Client) -> list[kvstore.Record]:
    page = await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)
    return [record for record in page.records if decode_job(record.value).kind == FORGET_ORDER_JOB]


async def settled_revision(store: kvstore.Client) -> int:
    """Return the store's revision once the order service's background write at startup has happened."""
    await read_restore(store)
    return (await store.range(POSITION_KEY)).revision


# --- the inbox --------------------------------------------------------------------------------------------------------


def erasure_data(user_id: int) -> dict[str, int]:
    return {"user_id": user_id, "tokens_gone_ms": now_ms() + 600_000, "addresses_until_ms": now_ms() + 700_000}


async def test_forged_and_malformed_events_change_nothing(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        before = await settled_revision(store)
        erased = events.ACCOUNT_ERASED
        for response in (
            await shop.orders.post(events.INBOX_PATH, json={"type": erased, "data": erasure_data(7)}),
            await post_event(shop, 1, erased, erasure_data(7), secret=new_secret()),
            await post_event(shop, 1, erased, erasure_data(7), age_s=3600),
            await post_event(shop, 1, erased, erasure_data(7), source="/orders"),
            await post_event(shop, 1, erased, erasure_data(7), id=event_id(2)),
            await post_event(shop, 1, erased, erasure_data(-7)),
            await post_event(shop, 1, erased, [7]),
            await post_event(shop, 1, events.SESSION_ENDED, {"user_id": 7, "session_id": "*9999999999"}),
        ):
            await problem(response, 400, "invalid_webhook")
        await problem(
            await post_event(shop, 1, erased, {**erasure_data(7), "more": "x" * 70_000}), 413, "body_too_large"
        )
        assert await settled_revision(store) == before


async def test_inbox_handles_duplicate_reordered_and_unknown_events(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        ada = await shop.customer()
        bob = await shop.customer()
        erased = events.ACCOUNT_ERASED
        await shop.stock(await shop.staff(), "cup", 5)
        early_response = await post_event(shop, 3, erased, erasure_data(bob.id), after=event_id(2))
        await problem(early_response, 409, "events_missing")
        assert early_response.headers["Webhook-Rewind"] == "0"
        assert (await post_event(shop, 1, erased, erasure_data(ada.id))).status == 204
        assert (await post_event(shop, 2, "account.renamed", {"user_id": "?"}, after=event_id(1))).status == 204
        assert (await post_event(shop, 3, erased, erasure_data(bob.id), after=event_id(2))).status == 204
        before = await settled_revision(store)
        assert (await post_event(shop, 1, erased, erasure_data(ada.id))).status == 204
        assert await settled_revision(store) == before
        assert sorted(await customers_to_erase(store)) == sorted((str(ada.id), str(bob.id)))
        await problem(await shop.order(ada, {"cup": 1}), 401, "invalid_token")

        # A timestamp far in the future must not lock out users who sign in later.
        assert (await post_event(shop, 4, events.ALL_SESSIONS_ENDED, {"ended_ms": 2 * now_ms()})).status == 204
        assert (await shop.order(await shop.customer(), {"cup": 1})).status == 201


async def test_revoking_all_sessions_stops_staff_in_stale_processes(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ended_sessions, "POLL_EVERY_S", PATIENCE_S)
    monkeypatch.setattr(ended_sessions, "CACHE_AGE_MAX_S", PATIENCE_S)
    async with Shop(store, with_users=False) as notified, Shop(store, with_users=False) as other:
        old_bearer = bearer_header(
            await other.signing_key(), iat=int(time.time()) - 60, exp=int(time.time()) + 60, sid="old"
        )
        sam = Person(7, "", old_bearer.removeprefix("Bearer "))
        await other.stock(sam, "cup", 5)
        assert (await post_event(notified, 1, events.ALL_SESSIONS_ENDED, {"ended_ms": now_ms()})).status == 204
        adjustment = {"delta": 1, "reason": "received"}
        for response in (
            await other.orders.put("/v1/products/cup", json=CUP, headers=sam.headers),
            await other.orders.put("/v1/products/pot", json=CUP, headers=sam.headers),
            await other.orders.post("/v1/products/cup/stock", json=adjustment, headers=sam.command_headers()),
            await other.orders.get("/v1/audit", headers=sam.headers),
        ):
            await problem(response, 401, "invalid_token")
        await other.stock(await other.staff(), "cup", 5)


async def test_clock_skew_is_not_mistaken_for_a_restore(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order service is ahead of the stored progress, and the newer events have older timestamps."""

    async def end_session(session_id: str, behind_ms: int) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(log, "now_ms", lambda: now_ms() - behind_ms)
            append = EVENTS.append((events.SESSION_ENDED, "users/7", {"user_id": 7, "session_id": session_id}))
        await store.txn(success=[append])

    async with Shop(store, with_users=False) as shop, webhook_session(ALL_NETWORKS) as session:
        orders = orders_service.orders_subscriber(str(shop.orders.make_url("")), shop.secrets.copy)
        send_event = partial(send, session, orders.url, shop.secrets)
        await end_session("a", 0)
        progress = (await rounds.run_ordered_round(store, EVENTS, Progress(), orders, send_event, now_ms)).progress
        await end_session("b", 30_000)
        await end_session("c", 60_000)
        for _ in range(2):  # as if the process crashed before storing the outcome
            outcome = await rounds.run_ordered_round(store, EVENTS, progress, orders, send_event, now_ms)
            assert outcome.counts == {"delivered": 2}
            assert await rounds.ping(store, EVENTS, progress, send_event, now_ms()) is None


@pytest.mark.parametrize("position", [None, b"\xff\n"], ids=["deleted", "damaged"])
async def test_lost_inbox_position_replays_erasures_and_revocations(shop: Shop, position: bytes | None) -> None:
    """This is the documented recovery from a compromised worker (docs/operate/security.md)."""
    ada = await shop.register()
    await erase(shop, ada)
    await shop.wait_for_user_events()
    markers = [erased_key(Service.ORDERS, ada.id), signed_out_key(Service.ORDERS, _session_id(ada))]
    lose_position = kvstore.Delete(POSITION_KEY) if position is None else kvstore.Put(POSITION_KEY, position)
    await shop.store.txn(success=[*map(kvstore.Delete, markers), lose_position])
    for marker in markers:
        await eventually(partial(shop.store.get, marker))


async def test_invalid_line_in_erased_list_does_not_block_events(shop: Shop, tmp_path: Path) -> None:
    erased_list = tmp_path / "erased"
    erased_list.write_text("".join(f'{{"erased": {user_id}}}\n' for user_id in (0, -1, 2**53, 7)))
    await sync_erased_list(shop.accounts_store, erased_list)
    await shop.wait_for_user_events()
    assert await customers_to_erase(shop.store) == ["7"]


async def test_running_services_reload_rotated_secret(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(USERS_EVENTS_VARIABLE)
    monkeypatch.setattr(private_files, "Reloader", partial(unstable.Reloader, monotonic=count(step=60).__next__))
    secrets = {}
    for service in Service:  # as if on separate machines, initially with different secrets
        monkeypatch.setattr(private_files, "SECRETS", tmp_path / service)
        secrets[service] = users_secrets()
    users_file, orders_file = (
        tmp_path / service / USERS_EVENTS_VARIABLE for service in (Service.USERS, Service.ORDERS)
    )
    old = users_file.read_text()
    new = "n" * 40
    async with TestServer(create_app(store, settings=Settings(users_secrets=secrets[Service.ORDERS]))) as orders:
        subscriber = orders_service.orders_subscriber(str(orders.make_url("")), secrets[Service.USERS])
        async with delivering(Delivery(store, EVENTS, [subscriber])) as sender:
            steps = [
                (orders_file, old),
                (users_file, old + new),
                (orders_file, new),
                (users_file, new),
                (orders_file, "short"),
            ]
            for user_id, (file, text) in enumerate(steps, 1):
                file.write_text(text)
                await store.txn(success=[EVENTS.append((events.ACCOUNT_ERASED, "users/7", erasure_data(user_id)))])
                assert await sender.wait_acknowledged("orders", None, PATIENCE_S)
    assert secrets[Service.ORDERS]() == secrets[Service.USERS]() == [encode_secret(new.encode())]


def test_secret_file_holds_two_secrets_during_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(USERS_EVENTS_VARIABLE)
    monkeypatch.setattr(private_files, "SECRETS", tmp_path)
    old = users_secrets()()
    file = tmp_path / USERS_EVENTS_VARIABLE
    file.write_text(f"{'n' * 32}\n{file.read_text()}")
    assert verify(sign(old, "id", b"", 0), users_secrets()(), b"", 0) == "id"
    file.write_text("short")
    with pytest.raises(kvstore.StartupError, match="at least 24 characters"):
        users_secrets()


# --- outages ----------------------------------------------------------------------------------------------------------


async def test_changes_stay_unacknowledged_until_order_service_returns(
    split_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = split_shop
    admin = await shop.register(Role.ADMIN)
    sam = await shop.register(Role.STAFF)
    ada = await shop.register()
    await shop.stock(sam, "cup", 5)

    async def read(path: str) -> Any:
        return await (await shop.users.get(path, headers=admin.account_headers)).json()

    port = await stop_orders(shop)
    with monkeypatch.context() as patch:
        patch.setattr(orders_service, "ACK_TIMEOUT_S", 0.05)
        for response in (
            await set_role(shop, admin, sam.id, "customer"),
            await set_role(shop, admin, sam.id, "customer"),  # a no-op must not report an acknowledgement either
            await block(shop, admin, sam.id),
            await erase(shop, ada),
        ):
            assert (await response.json())["orders_acknowledged"] is False
    assert [entry["id"] for entry in (await read("/v1/waiting-erasures"))["data"]] == [ada.id]
    assert (await read(f"/v1/erasures/{ada.id}"))["orders_acknowledged"] is False

    monkeypatch.setattr(orders_service, "ACK_TIMEOUT_S", PATIENCE_S)
    async with replacement_order_service(shop, port, shop.store) as restarted:
        assert (await (await set_role(shop, admin, sam.id, "customer")).json())["orders_acknowledged"] is True
        await problem(
            await restarted.orders.put("/v1/products/cup", json=CUP, headers=sam.headers), 401, "invalid_token"
        )
        await problem(await restarted.order(ada, {"cup": 1}), 401, "invalid_token")
    assert (await read("/v1/waiting-erasures"))["data"] == []
    assert (await read(f"/v1/erasures/{ada.id}"))["orders_acknowledged"] is True
    assert await customers_to_erase(shop.store) == [str(ada.id)]


async def test_order_service_works_without_user_service_or_its_store(store: kvstore.Client, tmp_path: Path) -> None:
    async with AsyncExitStack() as users:
        users_store = await users.enter_async_context(embedded_store(tmp_path / "users"))
        async with PaidShop(store, tmp_path, accounts_store=users_store, with_users=True) as paid_shop:
            await paid_shop.shop.stock(paid_shop.staff, "cup", 5)
            settings = Settings(users_url=str(paid_shop.shop.users.make_url("")))
            await paid_shop.shop.users.close()
            await users.aclose()
            order = await paid_shop.place_order()
            await paid_shop.pay(order)
            await paid_shop.wait_for_payment(order, "captured")
            parcel = {"carrier": "Post", "tracking": "1", "lines": [{"sku": "cup", "quantity": 2}]}
            await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", parcel)
    async with Shop(store, with_users=False, orders_settings=settings) as restarted:
        await restarted.stock(paid_shop.staff, "cup", 1)
        assert (await restarted.order(paid_shop.buyer, {"cup": 4})).status == 201


# --- restores ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("age_s", [0, 2 * log.RETENTION_S], ids=["a new backup", "older than the log"])
async def test_events_are_redelivered_to_restored_order_service(
    second_store: kvstore.Client, tmp_path: Path, cheap_hashes: None, age_s: int
) -> None:
    async with embedded_store(tmp_path / "orders") as store, Shop(store, accounts_store=second_store) as shop:
        admin = await shop.register(Role.ADMIN)
        sam = await shop.register(Role.STAFF)
        ada = await shop.register()
        bob = await shop.register()
        await erase(shop, bob)
        await eventually(lambda: store.get(erased_key(Service.ORDERS, bob.id)))
        await store.backup(tmp_path / "backup")
        await erase(shop, ada)
        await eventually(lambda: store.get(erased_key(Service.ORDERS, ada.id)))
        await EVENTS.sweep(second_store, now_ms() + age_s * 1000)
        if not age_s:
            assert (await block(shop, admin, sam.id)).status == 200
        await shop.wait_for_user_events()
        port = await stop_orders(shop)
        async with (
            embedded_store(await restore_backup(tmp_path / "backup")) as new_store,
            replacement_order_service(shop, port, new_store),
        ):
            await eventually(lambda: new_store.get(erased_key(Service.ORDERS, ada.id)))
            assert sorted(await customers_to_erase(new_store)) == sorted((str(ada.id), str(bob.id)))
            if not age_s:
                await eventually(lambda: new_store.get(signed_out_key(Service.ORDERS, _session_id(sam))))


@pytest.mark.parametrize("is_shared", [False, True], ids=["two clusters", "one cluster"])
async def test_guest_erasure_is_reapplied_after_restore(
    second_store: kvstore.Client, tmp_path: Path, cheap_hashes: None, is_shared: bool
) -> None:
    erased_list = tmp_path / "erased"
    async with embedded_store(tmp_path / "orders") as store:
        users_store = store if is_shared else second_store
        async with Shop(store, accounts_store=users_store) as shop:
            admin, ada = await shop.register(Role.ADMIN), await shop.register()
            await shop.stock(admin, "cup", 9)
            account_order = await (await shop.order(ada, {"cup": 1}, ship_to=ADDRESS)).json()
            ids = [account_order["id"]]
            for email in ("ended@example.com", "open@example.com", "other@example.com"):
                body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "contact": {"email": email}}
                key = {"Idempotency-Key": uuid.uuid4().hex}
                placed = await shop.orders.post("/v1/guest-orders?wait=15", json=body, headers=key)
                ids.append((await placed.json())["order"]["id"])
            _, cancelled, still_open, _ = ids
            await shop.orders.post(
                f"/v1/orders/{cancelled}/cancel", json={"reason": "x"}, headers=admin.command_headers()
            )
        await store.backup(tmp_path / "backup")  # taken while stopped, so it holds no worker lease to wait out
        async with Shop(store, accounts_store=users_store) as shop:
            # Includes an account's order and an unknown ID.
            erasure = {"password": PASSWORD, "order_ids": [*ids[:3], 7]}
            await problem(
                await shop.users.post("/v1/guest-erasures", json=erasure, headers=ada.account_headers), 403, "forbidden"
            )
            assert (
                await shop.users.post("/v1/guest-erasures", json=erasure, headers=admin.account_headers)
            ).status == 204
            await shop.wait_for_user_events()
            await sync_erased_list(shop.accounts_store, erased_list)
            assert (await audit(store, users_store=shop.accounts_store)).violations == []
    await EVENTS.sweep(second_store, now_ms() + 2 * log.RETENTION_S * 1000)

    async with (
        embedded_store(await restore_backup(tmp_path / "backup")) as store,
        Shop(store, accounts_store=store if is_shared else second_store) as shop,
    ):
        await sync_erased_list(shop.accounts_store, erased_list)

        async def have_arrived() -> bool:
            return len(await guest_erasure_jobs(store)) == 4

        await eventually(have_arrived)
        assert await store.get(address_key(cancelled)) is not None
        for record in await guest_erasure_jobs(store):
            await forget_order(store, OrderStore(store), create_job_run(store, Service.ORDERS, record))
        assert [await store.get(address_key(order_id)) is not None for order_id in ids] == [True, False, True, True]
        assert [decode_job(job.value).subject for job in await guest_erasure_jobs(store)] == [str(still_open)]
        staff = await shop.register(Role.STAFF)
        await shop.orders.post(f"/v1/orders/{still_open}/cancel", json={"reason": "x"}, headers=staff.command_headers())
        assert await store.get(address_key(still_open)) is None


def _session_id(person: Person) -> str:
    return str(jwt.decode(person.token, options={"verify_signature": False})["sid"])


@pytest.mark.parametrize("is_shared", [False, True], ids=["two clusters", "one cluster"])
async def test_user_store_restore_revokes_sessions_and_reapplies_erasures(
    store: kvstore.Client, tmp_path: Path, is_shared: bool
) -> None:
    @asynccontextmanager
    async def running_shop(directory: Path) -> AsyncIterator[Shop]:
        async with (
            embedded_store(directory) as users_store,
            Shop(users_store if is_shared else store, accounts_store=users_store) as shop,
        ):
            yield shop

    erased_list = tmp_path / "erased"
    async with running_shop(tmp_path / "users") as shop:
        ada, bob = await shop.register(), await shop.register()
        signed_in = await shop.users.post("/v1/sessions", json={"email": bob.email, "password": PASSWORD})
        refresh = {"refresh_token": (await signed_in.json())["refresh_token"]}
        await shop.accounts_store.backup(tmp_path / "backup")
        eve = await shop.register()  # not in the backup
        await shop.orders.close()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(orders_service, "ACK_TIMEOUT_S", 0.0)
            for person in (ada, eve):
                assert (await erase(shop, person)).status == 200
        await sync_erased_list(shop.accounts_store, erased_list)

    async with running_shop(await restore_backup(tmp_path / "backup")) as shop:
        await problem(await shop.users.post("/v1/sessions/refresh", json=refresh), 401, "invalid_refresh_token")
        for _ in range(2):
            await sync_erased_list(shop.accounts_store, erased_list)
        assert (await shop.accounts_store.range(prefix=SESSIONS)).records == ()
        await problem(await shop.users.get("/v1/users/me", headers=bob.account_headers), 401, "invalid_token")
        await shop.wait_for_user_events()
        assert sorted(await customers_to_erase(shop.store)) == sorted((str(ada.id), str(eve.id)))
        assert len((await EVENTS.read(shop.accounts_store, "", 9, [events.ALL_SESSIONS_ENDED])).events) == 1
        restore = await read_restore(shop.store)  # account blocks may have been lost, so shipping is paused
        assert (restore.orders is not None) is is_shared
        assert restore.accounts is not None
        assert 0 < restore.accounts.from_ms < restore.accounts.until_ms
        # The event alone invalidates older tokens, even if the order service still trusts their signing key.
        stale_bearer = bearer_header(
            await shop.signing_key(), iat=int(time.time()) - 60, exp=int(time.time()) + 60, sid="old"
        )
        await problem(
            await shop.orders.get("/v1/orders", headers={"Authorization": stale_bearer}), 401, "invalid_token"
        )
        assert (await shop.orders.get("/v1/orders", headers=(await shop.sign_in(bob.email)).headers)).status == 200


async def test_recoveries_and_restores_of_both_stores_lose_no_erasure(tmp_path: Path, cheap_hashes: None) -> None:
    erased_list = tmp_path / "erased"

    @asynccontextmanager
    async def running_shop(users_dir: Path, orders_dir: Path) -> AsyncIterator[Shop]:
        async with (
            embedded_store(users_dir) as users,
            embedded_store(orders_dir) as orders,
            Shop(orders, accounts_store=users) as shop,
        ):
            await sync_erased_list(users, erased_list)
            yield shop
            await sync_erased_list(users, erased_list)

    users, orders = tmp_path / "users", tmp_path / "orders"
    async with running_shop(users, orders) as shop:
        people = [await shop.register() for _ in range(3)]
        await shop.accounts_store.backup(tmp_path / "backup")
    survivor = shutil.copytree(orders, tmp_path / "survivor")  # this copy misses all later writes
    async with running_shop(await recover_node(users), orders) as shop:
        await problem(await shop.users.get("/v1/users/me", headers=people[0].account_headers), 401, "invalid_token")
        await erase(shop, await shop.sign_in(people[0].email))
    # Restoring the same backup twice reuses revisions for different events.
    async with running_shop(await restore_backup(tmp_path / "backup"), orders) as shop:
        await erase(shop, await shop.sign_in(people[1].email))
    async with running_shop(await restore_backup(tmp_path / "backup"), await recover_node(survivor)) as shop:
        await shop.wait_for_user_events()
        assert sorted(await customers_to_erase(shop.store)) == sorted(str(person.id) for person in people[:2])
        await shop.stock(await shop.staff(), "cup", 1)
        assert (await shop.order(await shop.sign_in(people[2].email), {"cup": 1})).status == 201


# --- a malicious order service ----------------------------------------------------------------------------------------


async def test_endless_rewinds_back_off_and_do_not_block_event_cleanup(store: kvstore.Client) -> None:
    received: list[str] = []

    async def request_rewind(request: web.BaseRequest) -> web.StreamResponse:
        received.append((await request.json())["type"])
        return web.Response(status=409, headers={"Webhook-Rewind": "x" * 1000})

    async def count_rewinds() -> int:
        record = await store.get(SubscriberKeys(Service.USERS, "orders").progress)
        return decode_progress(record.value).rewinds if record is not None else 0

    await store.txn(success=[EVENTS.append((events.SESSION_ENDED, "users/7", {}))])
    await store.txn(success=[EVENTS.append((events.ACCOUNT_ERASED, "users/7", {}))])
    clock = Clock()
    secret = new_secret()
    clock.stop()
    async with RawTestServer(request_rewind) as server:
        subscriber = orders_service.orders_subscriber(str(server.make_url("")), lambda: [secret])
        sender = Delivery(store, EVENTS, [subscriber], clock_ms=clock.now_ms)
        async with delivering(sender):

            async def is_backing_off() -> bool:
                return await count_rewinds() == 4

            await eventually(is_backing_off)
            clock.ahead_s = 2 * log.RETENTION_S
            await sender.sweep()
            assert (await store.range(prefix=EVENTS.prefix)).records == ()
    assert received[:4] == [events.SESSION_ENDED] * 4
    remaining = await EVENTS.read_with_archive(store, "", 9, ())
    assert [event.type for event in remaining.events] == [events.ACCOUNT_ERASED]


async def test_revocations_of_expired_tokens_are_not_delivered(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(log, "now_ms", lambda: now_ms() - 2 * 3_600_000)
        event = (events.SESSION_ENDED, "users/7", {"user_id": 7, "session_id": "old"})
        for _ in range(3):
            await store.txn(success=[EVENTS.append(*[event] * 900)])
        await store.txn(success=[EVENTS.append((events.ACCOUNT_ERASED, "users/7", erasure_data(7)))])
    async with Shop(store):
        await eventually(lambda: store.get(erased_key(Service.ORDERS, 7)))
    assert await store.get(signed_out_key(Service.ORDERS, "old")) is None
