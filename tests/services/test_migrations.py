from __future__ import annotations

import asyncio
import signal
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.contracts.orders import LineItem, RefundLine
from services.orders.migrations import MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.records.alerts import AlertKind, recent_alerts
from services.orders.records.orders import decode_order, order_key, part_key
from services.orders.records.software_releases import RELEASE_4_0
from services.orders.rules import fulfilment_rules, refund_rules
from services.orders.rules.draft import PAYMENT_JOB, Draft, job_subject
from services.shared.store import migrations
from services.shared.store.migrations import Conversion, Position
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode
from services.shared.work import jobs
from services.users.migrations import MIGRATIONS as USER_MIGRATIONS
from services.users.records import User, user_key
from tests.services.full_store import QUOTA_BYTES, fill_store, free_space
from tests.services.orders.fulfilment.packing import ids_to_pack
from tests.services.orders.ordering import place_paid_order
from tests.services.orders.payments.transactions import act_at_provider
from tests.services.restoring import restore_backup
from tests.services.sample_migration import NUMBERS_PREFIX, add_one, build_migrations, distinct_values, put_zeros
from tests.support.shop.old_releases import charge_back_as_in_1_0_0, strip_grants
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for
from tests.support.shop.shop import Shop, problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


async def test_concurrent_processes_convert_each_record_once(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrations, "_LOG_EVERY_RECORDS", 1000)
    await put_zeros(store, 2500)
    with patch.object(migrations, "log") as log:
        await asyncio.gather(
            *(build_migrations().run(client_for(store, name)) for name in ("orders", "worker", "worker"))
        )
    assert await distinct_values(store) == {b"1"}
    progress = {(call.args[0], call.kwargs["records"]) for call in log.info.call_args_list}
    assert progress == {("migrating", 1000), ("migrating", 2000), ("migrated", 2500)}
    revision = (await store.range(NUMBERS_PREFIX)).revision
    await build_migrations().run(store)
    assert (await store.range(NUMBERS_PREFIX)).revision == revision


async def test_batch_of_large_records_fits_in_a_request(store: kvstore.Client) -> None:
    async def double(_: kvstore.Client, record: kvstore.Record) -> Conversion:
        return Conversion([kvstore.Put(record.key, record.value * 2)])

    for number in range(20):
        await store.put(b"%b%d" % (NUMBERS_PREFIX, number), bytes(100_000))
    await build_migrations(double).run(store)
    assert await distinct_values(store) == {bytes(200_000)}


async def test_conversions_that_change_nothing_share_one_commit(store: kvstore.Client) -> None:
    async def keep(_: kvstore.Client, record: kvstore.Record) -> Conversion:
        return Conversion([], [kvstore.unchanged(record.key, record.mod_revision)])

    await put_zeros(store, 20)
    revision = (await store.range(NUMBERS_PREFIX)).revision
    await build_migrations(keep).run(store)
    assert (await store.range(NUMBERS_PREFIX)).revision == revision + 1


async def test_interrupted_migration_resumes(store: kvstore.Client) -> None:
    async def cancel_partway(store: kvstore.Client, record: kvstore.Record) -> Conversion:
        if record.key.endswith(b"00400"):
            raise asyncio.CancelledError
        return await add_one(store, record)

    await put_zeros(store, 500)
    with pytest.raises(asyncio.CancelledError):
        await build_migrations(cancel_partway).run(store)
    assert await distinct_values(store) == {b"0", b"1"}
    with pytest.raises(kvstore.StartupError, match="not migrated yet"):
        await build_migrations().check(store)
    await build_migrations().run(store)
    assert await distinct_values(store) == {b"1"}


async def test_full_store_delays_migration_only_if_reserve_is_full(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store", quota_bytes=QUOTA_BYTES) as store:
        await put_zeros(store, 3)
        await fill_store(store)
        await USER_MIGRATIONS.run(store)
        await fill_store(store, reserve=True)
        migrated = asyncio.Event()
        async with build_migrations().running(store, migrated), asyncio.timeout(PATIENCE_S):
            assert not migrated.is_set()
            await free_space(store)
            await migrated.wait()
        assert await distinct_values(store) == {b"1"}


@pytest.mark.parametrize("newer", [Position(2), Position(1, b"orders/half-way")])
async def test_records_from_newer_version_are_rejected(
    store: kvstore.Client, newer: Position, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrations, "POLL_INTERVAL_S", 0.01)
    signals = asyncio.Queue[int]()
    with patch("signal.raise_signal", signals.put_nowait):
        async with build_migrations().running(store, asyncio.Event()), asyncio.timeout(PATIENCE_S):
            await store.put(MIGRATIONS.position_key, encode(newer))
            assert await signals.get() == signal.SIGTERM
    for call in (build_migrations().check(store), build_migrations().running(store, asyncio.Event()).__aenter__()):
        with pytest.raises(kvstore.StartupError, match="a newer version") as error:
            await call
        assert error.value.code == "data_format_newer"


async def test_damaged_position_does_not_prevent_startup(store: kvstore.Client) -> None:
    await store.put(MIGRATIONS.position_key, b"\xff")
    async with Shop(store) as shop:
        assert (await shop.orders.get("/v1/countries")).status == 200


async def test_stock_migration_preserves_writes_made_before_it_ran(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    await paid_shop.shop.stock(paid_shop.staff, "mug", 0)
    legacy = {b"on_hand": b"5", b"reserved": b"3", b"allocated": b"2"}
    await store.txn(success=[kvstore.Put(b"orders/stock/mug/" + name, value) for name, value in legacy.items()])
    await problem(await paid_shop.shop.order(paid_shop.buyer, {"mug": 1}), 409, "insufficient_stock")
    await paid_shop.shop.stock(paid_shop.staff, "mug", 10)
    await paid_shop.place_order({"mug": 1})
    for _ in range(2):
        await store.delete(MIGRATIONS.position_key)
        await MIGRATIONS.run(store)
        assert await paid_shop.stock_levels("mug") == (14, 4, 2)


async def test_2_0_0_reservations_keep_stock_and_are_counted_by_product(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    kinds = (b"days", b"days", b"small", b"large", b"minutes")
    await paid_shop.shop.stock(paid_shop.staff, "mug", 10)
    orders = [await paid_shop.place_order({"mug": 2}) for _ in kinds]
    for order, kind in zip(orders, kinds, strict=True):
        record = await store.get(order_key(order["id"]))
        assert record is not None
        await store.put(record.key, record.value.replace(b'"reservation":"paying"', b'"reservation":"%b"' % kind))
    await store.put(b"orders/budget/count/days", b"4")
    for _ in range(2):
        await store.delete(MIGRATIONS.position_key)
        await MIGRATIONS.run(store)
        counts = [(row.key, row.value) async for row in store.scan(prefix=b"orders/") if b"/count/" in row.key]
        assert counts == [(b"orders/unpaid/count/product/mug", b"4")]
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{orders[0]['id']}/cancel", {})
    assert await paid_shop.stock_levels("mug") == (2, 8, 0)
    assert not (await audit(store)).violations


async def test_running_process_migrates_restored_old_backup(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrations, "POLL_INTERVAL_S", 0.01)

    async def is_converted() -> bool:
        return await distinct_values(store) == {b"1"}

    async with build_migrations().running(store, asyncio.Event()):
        await store.txn(success=[kvstore.Put(NUMBERS_PREFIX, b"0"), kvstore.Delete(MIGRATIONS.position_key)])
        await until(is_converted, PATIENCE_S, "the record to be converted")


async def test_unexpected_error_in_background_run_is_logged_and_retried(store: kvstore.Client) -> None:
    runner = build_migrations()
    migrated = asyncio.Event()
    failures = [kvstore.Unavailable("no leader"), RuntimeError("a bug"), None]
    with (
        patch.object(runner, "run", side_effect=failures),
        patch.object(migrations, "log") as log,
        patch.object(migrations, "_RETRY_DELAY_S", 0.01),
    ):
        async with runner.running(store, migrated), asyncio.timeout(PATIENCE_S):
            await migrated.wait()
    log.exception.assert_called_once()


async def test_restored_user_service_is_unavailable_until_migrated(store: kvstore.Client, tmp_path: Path) -> None:
    erased_list = tmp_path / "erased"
    codec = personal_data(store, Service.USERS)
    async with Shop(store, erased_list=erased_list) as shop:
        ada = await shop.register()
    record = await store.get(user_key(ada.id))
    assert record is not None
    blocked_user = msgspec.structs.replace(await codec.decode(User, record.value), is_blocked=True)
    await store.put(record.key, await codec.encode(blocked_user, ada.id))
    await store.delete(USER_MIGRATIONS.position_key)
    await store.backup(tmp_path / "backup")
    async with embedded_store(await restore_backup(tmp_path / "backup")) as restored_store:
        async with Shop(restored_store) as shop:  # without the list of erased accounts, the keys stay locked
            await problem(await shop.users.get("/v1/users/me"), 503, "store_unavailable")
            assert [(await shop.users.get(path)).status for path in ("/readyz", "/livez")] == [503, 200]
        async with Shop(restored_store, erased_list=erased_list):

            async def block_has_arrived() -> bool:
                return bool((await restored_store.range(prefix=b"orders/blocked")).records)

            await until(block_has_arrived, PATIENCE_S, "the order service to record the blocked user")


async def test_migration_deletes_collected_links_but_keeps_other_emails(store: kvstore.Client) -> None:
    links = jobs.put(Service.ORDERS, jobs.EMAIL_JOB, "order-links-ab", mail="order-links", mailbox="ab")
    obsolete = [b"orders/mailbox/ab/collected/7", b"orders/parked/order-mail/order-links-cd"]
    retained = [jobs.put(Service.ORDERS, jobs.EMAIL_JOB, "order-paid-7"), kvstore.Put(b"orders/mailbox/ab/20000", b"")]
    await store.txn(success=[links, *retained, *(kvstore.Put(key, b"") for key in obsolete)])
    await MIGRATIONS.run(client_for(store, "worker"))
    remaining = {record.key async for record in store.scan(prefix=b"orders/")}
    assert remaining == {MIGRATIONS.position_key, RELEASE_4_0.approval_key, *(put.key for put in retained)}


async def create_legacy_chargebacks(paid_shop: PaidShop) -> dict[str, Any]:
    """Stop the workers and return an order of 25.00 with two chargebacks of 10.00, as 1.0.0 recorded them."""
    order = await paid_shop.place_order({"cup": 2})
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.stop_workers()
    await act_at_provider(paid_shop, "chargeback", {"amount": 2000}, api="control")
    await charge_back_as_in_1_0_0(paid_shop.shop.store, order["id"], 1000, 1000)
    return order


async def read_amounts(store: kvstore.Client, order: dict[str, Any]) -> tuple[int, int, int]:
    stored = await OrderStore(store).read(order["id"])
    assert stored is not None
    return stored.order.refunded, stored.order.disputes.taken, stored.order.refundable


async def test_chargebacks_become_one_dispute_with_correct_amounts(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    order = await create_legacy_chargebacks(paid_shop)
    for _ in range(2):
        await store.delete(MIGRATIONS.position_key)
        await asyncio.gather(*(MIGRATIONS.run(client_for(store, name)) for name in ("orders", "worker")))
        assert await read_amounts(store, order) == (0, 2000, 500)
        assert (await audit(store, paid_shop.books)).violations == []
    paid_shop.start_patient_worker()
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    assert (await paid_shop.wait_for_order(order, state="cancelled"))["refunded"] == 0  # until the dispute is decided
    assert (await audit(store, paid_shop.books)).violations == []


async def test_damaged_order_is_skipped_then_converted_once_repaired(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    order = await create_legacy_chargebacks(paid_shop)
    payment = await store.get(part_key("payment", order["id"], 1))
    assert payment is not None
    await store.put(payment.key, b"{")
    await MIGRATIONS.run(client_for(store, "worker"))
    await MIGRATIONS.check(store)
    assert AlertKind.DAMAGED_RECORD in await recent_alerts(store)
    await store.put(payment.key, payment.value)
    paid_shop.start_patient_worker()  # sees the unmigrated order, and must not count the dispute twice
    poll = jobs.put(Service.ORDERS, PAYMENT_JOB, job_subject(order["id"], 1), once=True)

    async def has_polled() -> bool:
        return await store.get(poll.key) is None

    await store.txn(success=[poll])
    await until(has_polled, PATIENCE_S, "the worker to run the job")
    assert await read_amounts(store, order) == (2000, 0, 500)
    assert (await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})).status == 503
    await MIGRATIONS.run(store)
    assert await read_amounts(store, order) == (0, 2000, 500)
    assert not (await store.range(prefix=b"orders/migration/skipped/")).records
    assert (await audit(store, paid_shop.books)).violations == []


@pytest.mark.parametrize(("later_sku", "owed", "code"), [("pot", 1250, "refund_failed"), ("cup", 0, "refund_unclear")])
async def test_legacy_failed_refund_is_owed_unless_possibly_repaid(
    paid_shop: PaidShop, later_sku: str, owed: int, code: str
) -> None:
    def refund(sku: str, draft: Draft) -> None:
        number = refund_rules.refund(draft, None, "", [RefundLine(sku, 0, 1250)], in_addition=True).number
        if number == 1:
            refund_rules.refund_failed(draft, number, "refund_failed")
        else:
            refund_rules.refund_succeeded(draft, number, "re_2")

    store = paid_shop.shop.store
    await paid_shop.shop.stock(paid_shop.staff, "pot", 10, price=1250)
    order = await paid_shop.place_order({"cup": 2, "pot": 1})
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.stop_workers()
    for sku in ("cup", later_sku):
        await OrderStore(store).apply(order["id"], partial(refund, sku))
    await strip_grants(store, order["id"])
    await MIGRATIONS.run(store)
    stored = await OrderStore(store).read(order["id"])
    assert stored is not None
    assert (stored.order.outstanding, stored.order.attention_codes) == (owed, (code,))
    assert (stored.order.refunds, stored.order.refunded) == (2, 1250)
    assert (await audit(store)).violations == []


async def test_underpaid_3_0_0_returns_are_flagged_unless_order_is_closed(paid_shop: PaidShop) -> None:
    def underpay(shipped: int, returning: int, draft: Draft) -> None:
        fulfilment_rules.ship(draft, (LineItem("cup", shipped),), "", "")
        fulfilment_rules.request_return(draft, (LineItem("cup", returning),), "")
        fulfilment_rules.approve_return(draft, 1, "")
        fulfilment_rules.receive_return(draft, 1, (LineItem("cup", 1),), (), 0, "")
        draft.set_lines([msgspec.structs.replace(draft.order.lines[0], deducted=0)])

    store = paid_shop.shop.store
    expected = {}
    for shipped, returning, code in (1, 1, "refund_incomplete"), (2, 2, "refund_incomplete"), (2, 1, ""):
        order = await paid_shop.place_order({"cup": 2})
        await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, payment_status="paid")
        await OrderStore(store).apply(order["id"], partial(underpay, shipped, returning))
        expected[order["id"]] = code
    assert [violation.code for violation in (await audit(store)).violations] == ["grant_too_small"] * 3
    await store.put(MIGRATIONS.position_key, encode(Position(9)))
    await MIGRATIONS.run(store)
    orders = [decode_order(record.value) async for record in store.scan(prefix=b"orders/order/")]
    assert {order.id: order.needs_attention for order in orders} == expected
    assert not any(order.grants for order in orders)
    assert (await audit(store)).violations == []


async def test_cancelling_order_confirmed_in_3_0_0_needs_staff_approval(paid_shop: PaidShop) -> None:
    confirmed = await place_paid_order(paid_shop, paid_shop.buyer)
    paid_later = await paid_shop.place_order({"cup": 1})
    await paid_shop.shop.store.put(MIGRATIONS.position_key, encode(Position(9)))
    await MIGRATIONS.run(paid_shop.shop.store)
    await paid_shop.pay(paid_later)
    await paid_shop.wait_for_order(paid_later, payment_status="paid")
    assert await ids_to_pack(paid_shop) == [confirmed["id"], paid_later["id"]]
    for order, status in (confirmed, 202), (paid_later, 200):
        response = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {})
        assert (response.status, (await response.json())["is_handed_over"]) == (status, False)


async def test_auditor_rejects_unmigrated_records(store: kvstore.Client) -> None:
    assert (await audit(store)).is_clean
    await store.put(b"orders/mailbox/ab/collected/7", b"")
    with pytest.raises(kvstore.StartupError, match="start that service"):
        await audit(store)
