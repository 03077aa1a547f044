"""The shop's behaviour after a backup is restored, when the provider's books are ahead of its own."""

from __future__ import annotations

import asyncio
import re
import uuid
from pathlib import Path
from typing import Any

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.orders.emails import sending
from services.orders.payments.inbox import Inbox
from services.orders.providers.provider import News, WebhookEvent
from services.orders.records.orders import UNREPORTED_ERASURES, decode_order
from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore, read_restore
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms, parse_timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.orders.fulfilment.packing import assert_held, ids_to_pack
from tests.services.orders.ordering import SALE, guest_order, place_paid_order
from tests.services.orders.staff.searching import write_orders
from tests.services.restoring import confirm_restore, restore_backup, restored_shop
from tests.support.shop.paid_shop import PaidShop, revoke_worker_leases
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import Outbox, Person, problem, sync_erased_list
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


@pytest.fixture
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "RESTORE_RETRY_DELAY_MS", 300)


async def unknown_orders(paid_shop: PaidShop) -> list[int]:
    return [payment["order_id"] for payment in (await paid_shop.get("/v1/unknown-payments", paid_shop.staff))["data"]]


async def has_queued_emails(paid_shop: PaidShop, kind: str, count: int) -> bool:
    queued = await paid_shop.shop.store.range(prefix=jobs.queue_of(Service.ORDERS, jobs.EMAIL_JOB).jobs_prefix)
    return sum(kind.encode() in job.key for job in queued.records) == count


async def test_nothing_ships_or_expires_until_an_admin_confirms_the_restore(tmp_path: Path, cheap_hashes: None) -> None:
    by_transfer: dict[str, Any] = SALE | {"payment": {"provider": "bank_transfer"}}
    async with embedded_store(tmp_path / "store") as store, PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        shipped, unshipped = [await place_paid_order(paid_shop, paid_shop.buyer) for _ in range(2)]
        transfer = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders?wait=10", by_transfer)
        assert not (await paid_shop.get("/v1/restore", paid_shop.staff))["is_open"]
        await store.backup(tmp_path / "first")
        backed_up_ms = now_ms()
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{shipped['id']}/shipments", {})
        lost = await place_paid_order(paid_shop, paid_shop.buyer)

    async with restored_shop(tmp_path / "first") as paid_shop:
        first_restore = await paid_shop.get("/v1/restore", paid_shop.staff)
        since_ms = parse_timestamp(first_restore["orders"]["since"])
        assert parse_timestamp(transfer["created_at"]) <= since_ms <= backed_up_ms  # type: ignore[operator]
        assert "restored" in str(await paid_shop.get("/v1/shop/alarms", paid_shop.staff))
        await place_paid_order(paid_shop, paid_shop.buyer)
        assert await ids_to_pack(paid_shop) == []
        await paid_shop.shop.store.backup(tmp_path / "second")  # the first restore is still unconfirmed

    async with restored_shop(tmp_path / "second") as paid_shop:
        store = paid_shop.shop.store
        admin = await paid_shop.shop.admin()
        shipments_path = f"/v1/orders/{shipped['id']}/shipments"
        assert (await paid_shop.get("/v1/restore", admin))["orders"]["since"] == first_restore["orders"]["since"]
        assert (await paid_shop.get(f"/v1/packing-slips?orders={shipped['id']}", admin))[0]["lines"] == []
        await problem(await paid_shop.post(admin, shipments_path, {}), 409, "order_held")
        await problem(await paid_shop.post(paid_shop.staff, shipments_path, {"has_left": True}), 409, "order_held")
        owner = Person(
            shipped["user_id"], "", (await paid_shop.shop.signing_key()).sign(shipped["user_id"], Role.CUSTOMER)
        )
        await problem(
            await paid_shop.post(owner, f"/v1/orders/{shipped['id']}/cancel", {"reason": "no"}), 409, "order_in_doubt"
        )
        url = paid_shop.psp.make_url(f"/control/charges/{(await paid_shop.charges())[0].id}/chargeback")
        async with paid_shop.session.post(url, json={}, headers={"Authorization": f"Bearer {API_KEY}"}):
            await assert_held(paid_shop, shipped, "charged_back")
        await paid_shop.post_ok(admin, shipments_path, {"has_left": True})

        async def are_payments_listed() -> bool:
            return bool((await paid_shop.get("/v1/restore", admin))["are_payments_listed"])

        await until(are_payments_listed, PATIENCE_S, "the list of unknown payments", poll_s=0.02)
        assert await unknown_orders(paid_shop) == [lost["id"]]

        await paid_shop.expire_payment_deadline(transfer)
        await store.txn(success=[jobs.put(Service.ORDERS, "payment", f"{transfer['id']}-1")])

        async def no_job_is_due() -> bool:
            return not (await paid_shop.get("/v1/due-jobs", admin))["count"]

        await until(no_job_is_due, PATIENCE_S, "all due jobs to finish", poll_s=0.02)
        remaining_jobs = (await store.range(prefix=jobs.queue_of(Service.ORDERS, "expire").jobs_prefix)).records
        expiries = [job for job in remaining_jobs if b"expire" in job.key and b"%d" % transfer["id"] in job.key]
        assert len(expiries) == 2, "expected the original expiry job and the postponed one"
        overview = await paid_shop.get(f"/v1/orders/{transfer['id']}/overview", admin)
        assert (overview["payments"][0]["state"], overview["shipping_hold"]) == ("requires_action", "restored")
        receipt = {"amount": transfer["total"], "reference": "statement 1"}
        await paid_shop.post_ok(admin, f"/v1/orders/{transfer['id']}/payments/1/mark-paid", receipt)
        assert await ids_to_pack(paid_shop) == []

        stale_confirmation = {"noticed_at": first_restore["noticed_at"]}
        await problem(
            await paid_shop.post(paid_shop.staff, "/v1/restore/confirm", stale_confirmation), 403, "forbidden"
        )
        await problem(await paid_shop.post(admin, "/v1/restore/confirm", stale_confirmation), 409, "restore_changed")
        await confirm_restore(paid_shop, admin)
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{transfer['id']}/release/may_have_shipped")
        assert (await ids_to_pack(paid_shop))[:-1] == [unshipped["id"], transfer["id"]]
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{unshipped['id']}/shipments", {})
        await paid_shop.stop_workers()
        assert (await audit(store)).violations == []


async def test_confirmation_marks_many_orders_in_one_write(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    await write_orders(store, range(1, 51))
    lost = LostInterval(0, now_ms())
    await store.put(RESTORE_KEY, encode(Restore(orders=lost, orders_ms=lost.until_ms)))
    await confirm_restore(paid_shop, await paid_shop.shop.admin())
    records = (await store.range(prefix=b"orders/order/")).records
    assert all(decode_order(record.value).is_handover_unknown for record in records)
    assert len({record.mod_revision for record in records}) == 1


async def test_refund_is_not_paid_twice_if_restore_loses_its_retry(tmp_path: Path, cheap_hashes: None) -> None:
    goodwill = {"amount": 300, "reason": "late"}

    async def wait_for_refund(number: int, state: str) -> None:
        async def has_state() -> bool:
            return (number, state) in [
                (refund["number"], refund["state"]) for refund in await paid_shop.get(refunds_path, paid_shop.staff)
            ]

        await until(has_state, PATIENCE_S, f"a refund in state {state}", poll_s=0.02)

    async with embedded_store(tmp_path / "store") as store, PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        order = await place_paid_order(paid_shop, paid_shop.buyer)
        refunds_path = f"/v1/orders/{order['id']}/refunds"
        await paid_shop.post_ok(paid_shop.staff, refunds_path, goodwill)
        await wait_for_refund(1, "succeeded")
        await paid_shop.fail_refund()
        await wait_for_refund(1, "failed")
        await paid_shop.stop_workers()
        await store.backup(tmp_path / "backup")
        paid_shop.start_workers(1)
        pay_path = f"/v1/orders/{order['id']}/grants/1/pay"
        await paid_shop.post_ok(paid_shop.staff, pay_path, {"via": "provider"})
        await wait_for_refund(2, "succeeded")

    async with restored_shop(tmp_path / "backup") as paid_shop:
        await wait_for_refund(2, "succeeded")
        await problem(await paid_shop.post(paid_shop.staff, pay_path, {"via": "outside"}), 409, "order_state")
        assert (await paid_shop.charges())[0].refunded == 300


async def test_webhook_for_unknown_payment_lists_it_until_refunded(paid_shop: PaidShop) -> None:
    async def post_to_provider(path: str, key: str, **body: object) -> Any:
        headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": key}
        body |= {"amount": 700, "currency": "EUR"}
        async with paid_shop.session.post(paid_shop.psp.make_url(path), json=body, headers=headers) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def is_listed(ids: list[int]) -> bool:
        return await unknown_orders(paid_shop) == ids

    result = await post_to_provider("/v1/charges", "77:1:authorise", token="tok_ok", reference="lost", capture=True)
    charge = result["charge"]["id"]
    event = WebhookEvent("late", "charge.captured", "77:1:authorise", charge, now_ms(), News.RESULT)
    await Inbox(paid_shop.shop.store).receive("sandbox", event)
    await until(lambda: is_listed([77]), PATIENCE_S, "the unknown payment to be listed", poll_s=0.02)
    assert "unknown_payment" in str(await paid_shop.get("/v1/shop/alarms", paid_shop.staff))
    await post_to_provider(f"/v1/charges/{charge}/refunds", "at-the-desk")
    await until(lambda: is_listed([]), PATIENCE_S, "no unknown payments", poll_s=0.02)


async def test_revoked_guest_link_stays_invalid_and_is_replaced_after_restore(
    tmp_path: Path, cheap_hashes: None, short_delays: None
) -> None:
    outbox = Outbox()
    async with (
        embedded_store(tmp_path / "store") as store,
        PaidShop(store, tmp_path, all_methods=True, mailer=Outbox()) as paid_shop,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        placed = await guest_order(paid_shop, "ada@example.com")
        path = f"/v1/orders/{placed['order']['id']}"
        body = SALE | {"payment": {"provider": "bank_transfer"}, "contact": {"email": "bob@example.com"}}
        key = {"Idempotency-Key": uuid.uuid4().hex}
        unpaid = await (await paid_shop.shop.orders.post("/v1/guest-orders?wait=10", json=body, headers=key)).json()
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{unpaid['order']['id']}/confirm-email", {})
        await store.backup(tmp_path / "backup")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/withdraw-link")

    async with restored_shop(tmp_path / "backup", outbox) as paid_shop:
        old_headers = {"Authorization": f"Bearer {unpaid['token']}"}
        await problem(
            await paid_shop.shop.orders.get(f"/v1/orders/{unpaid['order']['id']}", headers=old_headers),
            401,
            "invalid_token",
        )
        for _ in range(2):
            response = await paid_shop.shop.orders.get(path, headers={"Authorization": f"Bearer {placed['token']}"})
            await problem(response, 401, "invalid_token")
        await until(
            lambda: has_queued_emails(paid_shop, "order-new-link", 2), PATIENCE_S, "postponed links", poll_s=0.02
        )
        await paid_shop.post_ok(await paid_shop.shop.admin(), f"{path}/shipments", {"has_left": True})
        await until(
            lambda: has_queued_emails(paid_shop, "order-shipped", 1), PATIENCE_S, "a postponed email", poll_s=0.02
        )
        assert not {"order-new-link", "order-shipped"} & {message.kind for message in outbox.mails}
        await confirm_restore(paid_shop, await paid_shop.shop.admin())
        texts = {email.to: email.text for email in [await outbox.next("order-new-link") for _ in range(2)]}
        assert set(texts) == {"ada@example.com", "bob@example.com"}
        token = re.findall(r"token=(\S+)", texts["ada@example.com"])[0]
        assert (await paid_shop.shop.orders.get(path, headers={"Authorization": f"Bearer {token}"})).status == 200


async def test_cancelling_a_restored_paid_order_needs_staff_approval(tmp_path: Path, cheap_hashes: None) -> None:
    by_transfer: dict[str, Any] = SALE | {"payment": {"provider": "bank_transfer"}}
    async with embedded_store(tmp_path / "store") as store, PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        handed_over = await place_paid_order(paid_shop, paid_shop.buyer)
        transfer, unpaid = [
            await paid_shop.post_ok(paid_shop.buyer, "/v1/orders?wait=10", by_transfer) for _ in range(2)
        ]
        await store.backup(tmp_path / "backup")
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{handed_over['id']}/hand-over")

    async with restored_shop(tmp_path / "backup") as paid_shop:
        owner = Person(
            handed_over["user_id"], "", (await paid_shop.shop.signing_key()).sign(handed_over["user_id"], Role.CUSTOMER)
        )
        assert (await paid_shop.get("/v1/restore", paid_shop.staff))["is_open"]
        new_order = await place_paid_order(paid_shop, paid_shop.buyer)
        await confirm_restore(paid_shop, await paid_shop.shop.admin())
        receipt = {"amount": transfer["total"], "reference": "statement 1"}
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{transfer['id']}/payments/1/mark-paid", receipt)
        assert await ids_to_pack(paid_shop) == [handed_over["id"], new_order["id"]]
        for customer, order, status in (
            (owner, handed_over, 202),
            (owner, unpaid, 200),
            (paid_shop.buyer, new_order, 200),
        ):
            response = await paid_shop.post(customer, f"/v1/orders/{order['id']}/cancel", {})
            assert (response.status, (await response.json())["is_handed_over"]) == (status, False)
        assert (await paid_shop.post(owner, f"/v1/orders/{transfer['id']}/cancel", {})).status == 202
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{handed_over['id']}/shipments", {})
        assert not (await paid_shop.get(f"/v1/orders/{handed_over['id']}", owner))["may_have_left"]
        await paid_shop.stop_workers()
        assert (await audit(paid_shop.shop.store)).violations == []


async def test_mistyped_email_revived_by_restore_receives_no_link(
    tmp_path: Path, cheap_hashes: None, short_delays: None
) -> None:
    async def no_job_is_due() -> bool:
        return not (await paid_shop.get("/v1/due-jobs", paid_shop.staff))["count"]

    erasure_list = tmp_path / "erased"
    outbox = Outbox()
    async with (
        embedded_store(tmp_path / "store") as store,
        PaidShop(store, tmp_path, with_users=True, mailer=Outbox()) as paid_shop,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        reverted_order, corrected_order = [await guest_order(paid_shop, "typo@example.com") for _ in range(2)]
        path, corrected_path = (f"/v1/orders/{placed['order']['id']}" for placed in (reverted_order, corrected_order))
        await paid_shop.post_ok(paid_shop.staff, f"{corrected_path}/email", {"email": "kept@example.com"})
        await store.backup(tmp_path / "backup")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/email", {"email": "right@example.com"})
        assert not (await store.range(prefix=UNREPORTED_ERASURES)).records
        await sync_erased_list(store, erasure_list)

    async with embedded_store(await restore_backup(tmp_path / "backup")) as store:
        await sync_erased_list(store, erasure_list)
        await revoke_worker_leases(store)
        async with PaidShop(store, tmp_path, with_users=True, mailer=outbox) as paid_shop:
            old_headers = {"Authorization": f"Bearer {reverted_order['token']}"}
            await problem(await paid_shop.shop.orders.get(path, headers=old_headers), 401, "invalid_token")
            await paid_shop.shop.wait_for_user_events()
            await until(no_job_is_due, PATIENCE_S, "the replayed corrections", poll_s=0.02)
            assert [
                await paid_shop.attention_codes(placed["order"]) for placed in (reverted_order, corrected_order)
            ] == [
                ["email_correction_lost"],
                [],
            ]
            await confirm_restore(paid_shop, await paid_shop.shop.admin())
            for order_path in (path, corrected_path):
                await paid_shop.post_ok(paid_shop.staff, f"{order_path}/shipments", {})
            assert (await outbox.next("order-shipped")).to == "kept@example.com"
            await paid_shop.post_ok(paid_shop.staff, f"{path}/email", {"email": "right@example.com"})
            while (email := await outbox.next("order-new-link")).to != "right@example.com":
                assert email.to == "kept@example.com"
            assert ("order-shipped", "typo@example.com") not in [(email.kind, email.to) for email in outbox.mails]
            assert await paid_shop.attention_codes(reverted_order["order"]) == []
            await paid_shop.stop_workers()
            assert (await audit(store)).violations == []


async def test_restore_from_previous_release_is_detected_but_upgrade_is_not(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        await personal_data(store, Service.ORDERS).poll()
        await store.backup(tmp_path / "backup")
        assert not (await read_restore(store)).is_open
    async with embedded_store(await restore_backup(tmp_path / "backup")) as store:
        assert all(restore.is_open for restore in await asyncio.gather(read_restore(store), read_restore(store)))
        await store.delete(RESTORE_KEY)
        await personal_data(store, Service.ORDERS).unlock()  # as 1.0.0 did after its own restore
        assert not (await read_restore(store)).is_open
