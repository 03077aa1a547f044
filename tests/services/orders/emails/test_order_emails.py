from __future__ import annotations

import secrets
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from services.contracts.states import RefundState
from services.orders.emails.sending import email_job
from services.orders.order.order_store import OrderStore
from services.orders.rules.notifications import Notice, OrderEmail, due_email, is_outdated, new_customer_notices
from services.shared.emails.mailers import EmailMessage, NotSent
from services.shared.work.jobs import EMAIL_JOB
from tests.services.orders.emails.mailing import (
    QUEUE,
    drain_emails,
    place_guest_order,
    verify_guest_email,
    wait_for_count,
)
from tests.services.orders.ordering import CARD
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox


async def test_pickup_emails_give_the_location_instead_of_delivery_details(
    store: kvstore.Client, tmp_path: Path
) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        home = ADDRESS["country"]
        lines = [{"sku": "cup", "quantity": 1}]
        rate = {
            "countries": [home],
            "currency": "EUR",
            "price": 0,
            "is_pickup": True,
            "days_max": 2,
            "details": "Gate 7",
        }
        tables = {"home": home, "shipping_rates": [rate]}
        await paid_shop.put_ok(paid_shop.staff, "/v1/price-tables", tables)
        (option,) = (await paid_shop.post_ok(paid_shop.buyer, "/v1/quote", {"lines": lines}))["shipping_options"]
        order = (await place_guest_order(paid_shop, payment=CARD, shipping_method=option["id"]))["order"]
        assert "Local pickup\nReady for pickup: 2 business days\nGate 7" in (await outbox.next("order-paid")).text
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", {})
        ready = await outbox.next("order-shipped")
        assert (ready.subject.endswith("ready for pickup"), "Gate 7" in ready.text) == (True, True)
        body = {"lines": lines, "ship_to": ADDRESS, "shipping_method": option["id"]}
        body |= {"contact": {"email": paid_shop.buyer.email}, "payment": {"provider": "cash_on_delivery"}}
        await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
        assert "is due at pickup" in (await outbox.next("order-received")).text


async def test_shipping_email_is_resent_only_if_tracking_changes(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        path = f"/v1/orders/{(await place_guest_order(paid_shop, payment=CARD))['order']['id']}/shipments"
        await outbox.next("order-paid")
        await paid_shop.post_ok(paid_shop.staff, path, {"tracking": "1Z 98"})
        first = await outbox.next("order-shipped")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/1/tracking", {"tracking": "1Z 99"})
        second = await outbox.next("order-shipped")
        await drain_emails(store)
        await paid_shop.post_ok(paid_shop.staff, f"{path}/1/tracking", {"tracking": "1Z 99"})
        await drain_emails(store)
    assert (outbox.mails, "1Z 99" in second.text) == ([], True)
    assert first.id != second.id, "the corrected email should have a new id, or mail clients will discard it"


async def test_guest_is_notified_of_each_step(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        placed = await place_guest_order(paid_shop, language="zh-CN", payment=CARD)
        order = placed["order"]
        messages = [await outbox.next("order-paid")]
        parcel = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "UPS", "tracking": "1Z 99"}
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", parcel)
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/refunds", {"amount": 500, "reason": "late"})
        messages += [await outbox.next("order-shipped"), await outbox.next("order-refunded")]
        await drain_emails(store)
    assert (outbox.mails, messages[0].subject) == ([], f"订单 {order['number']} 已付款")
    assert 'href="https://www.ups.com/track?tracknum=1Z99"' in messages[1].html
    assert ("合计：€12.50\n\n" in messages[0].text, "€5.00" in messages[2].text, "late" in messages[2].text) == (
        True,
    ) * 3
    for message in messages:
        assert f'/orders/{order["id"]}?token={placed["token"]}"' in message.html
        assert ("Jackpot" in message.text) is (message.kind == "order-paid")

    refunded = await OrderStore(store).read(order["id"])
    assert refunded is not None
    paid_again = replace(refunded, refunds={1: replace(refunded.refunds[1], state=RefundState.FAILED)})
    failed = replace(paid_again, order=replace(refunded.order, outstanding=500))
    assert new_customer_notices(refunded, failed) == [Notice(OrderEmail.REFUND_FAILED, 1)]
    # Emails can be delayed and reordered, but the last one that the customer receives must be accurate.
    assert [is_outdated(snapshot, Notice(OrderEmail.REFUNDED, 1)) for snapshot in (refunded, failed)] == [False, True]
    assert [is_outdated(snapshot, Notice(OrderEmail.REFUND_FAILED, 1)) for snapshot in (paid_again, failed)] == [
        True,
        False,
    ]


async def test_cash_on_delivery_receipt_is_sent_only_after_payment(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 2)
        placed = await place_guest_order(paid_shop, payment={"provider": "bank_transfer"})
        email_text = (await outbox.next("order-payment-due")).text
        assert ("IBAN" in email_text, "1 × " in email_text, "Jackpot" in email_text) == (True, True, False)
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{placed['order']['id']}/cancel", {"reason": "asked"})
        await outbox.next("order-cancelled")
        cancelled = await OrderStore(store).read(placed["order"]["id"])
        assert cancelled is not None
        outdated_email = due_email(cancelled.order, Notice(OrderEmail.PAYMENT_DUE, 1))  # payment is no longer due
        await store.txn(success=[QUEUE.write(email_job(outdated_email))])
        body = {
            "lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "contact": {"email": paid_shop.buyer.email},
            "payment": {"provider": "cash_on_delivery"},
        }  # fmt: skip
        order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
        await paid_shop.wait_for_order(order, state="confirmed")
        await drain_emails(store)
        assert [(message.kind, "to the carrier" in message.text) for message in outbox.mails] == [
            ("order-received", True)
        ]
        await paid_shop.post_ok(
            paid_shop.staff,
            f"/v1/orders/{order['id']}/payments/1/mark-paid",
            {"reference": "receipt 1", "amount": order["total"]},
        )
        assert "token" not in (await outbox.next("order-paid")).text


async def test_mail_server_failure_loses_no_email_and_delays_no_payment(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FailingOutbox(Outbox):
        code = "mailer_failed"

        async def send(self, mail: EmailMessage) -> None:
            if self.code:
                raise NotSent(self.code, "no")
            await super().send(mail)

    monkeypatch.setattr(QUEUE, "pause_min_s", 0.01)
    outbox = FailingOutbox()
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        await place_guest_order(paid_shop, payment=CARD)
        await drain_emails(store, remaining=1)  # the receipt, which shows that the payment succeeded
        outbox.code = "mail_refused"
        await wait_for_count(store, QUEUE.parked_prefix, 1)
        outbox.code = ""
        for job in (await paid_shop.get("/v1/parked-jobs", paid_shop.staff))["data"]:
            await paid_shop.post_ok(paid_shop.staff, f"/v1/parked-jobs/{job['kind']}/{job['subject']}/retry")
        await outbox.next("order-paid")


async def test_cancellation_email_includes_the_reason_only_if_from_staff(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 3)
        placed = []
        for name in "abc":
            placed.append(
                await place_guest_order(paid_shop, f"{name}@example.com", payment={"provider": "bank_transfer"})
            )
            await verify_guest_email(paid_shop, placed[-1])
        first, second = (f"/v1/orders/{result['order']['id']}/cancel" for result in placed[:2])
        await paid_shop.post_ok(paid_shop.staff, first, {"reason": "Sold out"})
        text = (await outbox.next("order-cancelled")).text
        assert ("do not pay" in text, "Sold out" in text, "IBAN" in text) == (True, True, False)
        headers = {"Authorization": f"Bearer {placed[1]['token']}", "Idempotency-Key": secrets.token_hex(16)}
        await paid_shop.shop.orders.post(second, json={"reason": "Jackpot"}, headers=headers)
        assert "Jackpot" not in (await outbox.next("order-cancelled")).text
        await paid_shop.expire_payment_deadline(placed[2]["order"])
        assert (await outbox.next("order-expired")).to == "c@example.com"


async def test_email_job_queued_by_1_0_0_is_processed(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        order_id = (await place_guest_order(paid_shop, payment=CARD))["order"]["id"]
        await outbox.next("order-paid")
        await store.txn(
            success=[QUEUE.put(EMAIL_JOB, "old", {"order": order_id, "mail": "order-received", "number": 0})]
        )
        await outbox.next("order-received")


async def test_payment_instructions_link_to_the_qr_code(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BANK_TRANSFER_IMAGE", "pay.png")
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 2)
        order = (await place_guest_order(paid_shop, payment={"provider": "bank_transfer"}))["order"]
        email = await outbox.next("order-payment-due")
        assert f"Pay by QR code:\nhttp://127.0.0.1:8000/orders/{order['id']}?" in email.text
