"""Limits that stop attackers from using unpaid orders to send spam."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts.shop import AlertKind
from services.orders.emails import budget, sending
from services.orders.records.alerts import recent_alerts
from services.orders.records.orders import Order
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.checkout.unpaid_orders import set_budget, submit_order
from tests.services.orders.emails.mailing import drain_emails, place_guest_order, verify_guest_email, wait_for_count
from tests.services.orders.ordering import CARD, CASH, PAGE, TRANSFER, Body
from tests.support.shop.job_runs import decode_job
from tests.support.shop.limited_releases import release_shoe
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox, Person, problem

pytestmark = pytest.mark.integration


@pytest.fixture
def outbox() -> Outbox:
    return Outbox()


@pytest.fixture
async def paid_shop(
    store: kvstore.Client, tmp_path: Path, outbox: Outbox, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[PaidShop]:
    monkeypatch.setattr(budget, "now_ms", lambda: 0)  # freeze the clock so that the hourly budget never resets
    async with PaidShop(store, tmp_path, mailer=outbox, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1000)
        yield paid_shop


async def wait_for_alert(store: kvstore.Client) -> None:
    await wait_for_count(store, b"orders/shop/alarm/", 1)
    assert list(await recent_alerts(store)) == [AlertKind.UNPAID_MAILS]


async def place_free_orders(paid_shop: PaidShop, buyer: Person, count: int) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "sample", 100, price=0)
    for _ in range(count):
        assert (await submit_order(paid_shop, buyer, {"sample": 1}, None)).status == 201


async def wait_for_deferred(store: kvstore.Client, count: int) -> None:
    async def are_deferred() -> bool:
        queued = [decode_job(record.value) async for record in store.scan(prefix=b"orders/mail/job/")]
        return [job.due_ms > now_ms() for job in queued] == [True] * count

    await until(are_deferred, PATIENCE_S, f"{count} deferred emails", poll_s=0.01)


async def retry_deferred(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, hours_later: int) -> None:
    """Advance the budget's clock, and make the deferred emails due."""
    later_ms = now_ms() + hours_later * budget.HOUR_MS
    monkeypatch.setattr(budget, "now_ms", lambda: later_ms)
    queue = jobs.queue_of(Service.ORDERS, jobs.EMAIL_JOB)
    for record in (await store.range(prefix=b"orders/mail/job/")).records:
        _, compare, writes = queue.move(record, decode_job(record.value), now_ms())
        await store.txn(compare, writes)


async def test_hourly_budget_limits_emails_but_not_receipts(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client
) -> None:
    await set_budget(paid_shop, emails_per_hour=3)
    attacker = await paid_shop.shop.customer(is_verified=False)
    await asyncio.gather(
        *(submit_order(paid_shop, attacker, {"cup": 1}, TRANSFER, f"v{n}@example.com") for n in range(4))
    )
    await asyncio.gather(
        *[submit_order(paid_shop, await paid_shop.shop.customer(), {"cup": 1}, TRANSFER) for _ in range(4)]
    )
    await wait_for_alert(store)
    await submit_order(paid_shop, None, {"cup": 1}, CARD)
    await outbox.next("order-paid")
    await drain_emails(store, remaining=5)  # deferred to the next hour
    assert len(outbox.mails) == 3


async def test_deferred_email_is_dropped_if_its_order_has_ended(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "HOUR_MS", 20)  # shorten the deferral
    await set_budget(paid_shop, emails_per_hour=1)
    await place_guest_order(paid_shop)
    await outbox.next("order-received")
    spam = await place_guest_order(paid_shop)
    await wait_for_alert(store)

    async def allow_unless_unpaid(self: budget.EmailBudget, order: Order, email: str, **_: bool) -> bool:
        return not order.is_unpaid

    monkeypatch.setattr(budget.EmailBudget, "take", allow_unless_unpaid)
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{spam['order']['id']}/cancel", {"reason": "x"})
    await drain_emails(store)
    assert outbox.mails == []


@pytest.mark.parametrize(
    ("is_verified", "hours_later", "waiting"), [(True, 1, 1), (True, 1000, 1), (False, 1, 1), (False, 25, 0)]
)
async def test_confirmations_of_free_orders_wait_for_the_budget(
    paid_shop: PaidShop,
    outbox: Outbox,
    store: kvstore.Client,
    monkeypatch: pytest.MonkeyPatch,
    is_verified: bool,
    hours_later: int,
    waiting: int,
) -> None:
    await set_budget(paid_shop, emails_per_hour=1)
    await place_free_orders(paid_shop, await paid_shop.shop.customer(is_verified=is_verified), 3)
    await outbox.next("order-received")
    await wait_for_deferred(store, 2)
    await retry_deferred(store, monkeypatch, hours_later)
    await outbox.next("order-received")
    await wait_for_deferred(store, waiting)
    assert outbox.mails == []


async def test_backlog_of_one_mailbox_leaves_budget_for_others(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "VERIFIED_EMAILS_PER_HOUR", 1)
    await set_budget(paid_shop, emails_per_hour=2)
    await place_free_orders(paid_shop, paid_shop.buyer, 4)
    await wait_for_deferred(store, 2)
    await retry_deferred(store, monkeypatch, 1)
    await wait_for_deferred(store, 1)
    assert len(outbox.mails) == 3


async def test_bank_details_stay_available_when_spam_exhausts_the_budget(paid_shop: PaidShop, outbox: Outbox) -> None:
    await set_budget(paid_shop, emails_per_hour=1)
    await submit_order(paid_shop, None, {"cup": 900}, TRANSFER)
    assert "not reserved" in (await outbox.next("order-payment-due")).text
    genuine = await place_guest_order(paid_shop, payment=TRANSFER)
    paid_shop.buyer = Person(0, "", genuine["token"])
    assert "IBAN" in (await paid_shop.wait_for_payment(genuine["order"], "requires_action"))["instructions"]
    assert (await paid_shop.get(f"/v1/orders/{genuine['order']['id']}"))["expires_at"][:10] > genuine["order"][
        "expires_at"
    ][:10]


async def test_attacker_cannot_flood_a_mailbox(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "UNVERIFIED_EMAILS_PER_DAY", 2)
    for email in ("ada@gmail.com", "ADA+1@gmail.com", "a.da@gmail.com", "ada+2@GMAIL.com", "a.d.a+@gmail.com"):
        await place_guest_order(paid_shop, email)
    await wait_for_alert(store)
    await place_guest_order(paid_shop, "ada@gmail.com", payment=CARD)
    await outbox.next("order-paid")
    await drain_emails(store, remaining=3)
    assert len(outbox.mails) == 2


async def test_an_unverified_mailbox_gets_few_emails_and_no_cash_on_delivery(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client
) -> None:
    spam = await place_guest_order(paid_shop, payment=TRANSFER)
    guest = Person(0, "", spam["token"])
    path = f"/v1/orders/{spam['order']['id']}"
    message = await outbox.next("order-payment-due")
    assert ("IBAN" in message.text, "Jackpot" in message.text, "not reserved" in message.text) == (True, False, False)
    await problem(await paid_shop.post(guest, f"{path}/confirm-email", {"code": "0" * 32}), 422, "unusable_value")
    await problem(await paid_shop.post(guest, f"{path}/confirm-email", {}), 422, "unusable_value")
    paid_shop.buyer, buyer = guest, paid_shop.buyer
    await paid_shop.wait_for_payment(spam["order"], "requires_action")
    await paid_shop.post_ok(guest, f"{path}/payments", TRANSFER)
    await paid_shop.wait_for_payment(spam["order"], "requires_action", 2)
    assert (await paid_shop.get(path))["expires_at"][:10] > spam["order"]["expires_at"][:10]
    await paid_shop.post_ok(guest, f"{path}/cancel", {"reason": "x"})
    await paid_shop.wait_for_order(spam["order"], state="cancelled")
    await drain_emails(store)
    assert outbox.mails == []

    genuine = await place_guest_order(paid_shop, payment=TRANSFER)
    await verify_guest_email(paid_shop, genuine)
    unverified = await place_guest_order(paid_shop, payment=TRANSFER)
    await outbox.next("order-payment-due")
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{unverified['order']['id']}/cancel", {"if_unpaid": True})
    assert "do not pay" in (await outbox.next("order-cancelled")).text

    for person, email in ((await paid_shop.shop.customer(is_verified=False), ""), (buyer, "other@example.com")):
        await problem(await submit_order(paid_shop, person, {"cup": 1}, CASH, email), 403, "email_not_verified")


async def order_shoe(paid_shop: PaidShop, buyer: Person, email: str = "") -> Body:
    response = await submit_order(paid_shop, buyer, {"S": 1}, PAGE, email)
    assert response.status == 201, await response.text()
    order: Body = await response.json()
    paid_shop.buyer = buyer
    await paid_shop.wait_for_payment(order, "requires_action")
    return order


@pytest.mark.parametrize("ending", ["expired", "cancelled"])
async def test_unpaid_orders_of_a_limited_release_leave_the_budget_to_others(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client, ending: str
) -> None:
    await set_budget(paid_shop, emails_per_hour=1)
    await release_shoe(paid_shop, 3)
    buyers = [await paid_shop.shop.customer() for _ in range(3)]
    for buyer in buyers:
        order = await order_shoe(paid_shop, buyer)
        if ending == "expired":
            await paid_shop.expire_payment_deadline(order)
        else:
            await paid_shop.post_ok(buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "x"})
        await paid_shop.wait_for_order(order, state=ending)
    recipients = [(await outbox.next(f"order-{ending}")).to for _ in buyers]
    assert sorted(recipients) == sorted(buyer.email for buyer in buyers)
    await place_guest_order(paid_shop, payment=TRANSFER)
    await outbox.next("order-payment-due")
    await drain_emails(store)
    assert (outbox.mails, list(await recent_alerts(store))) == ([], [])


@pytest.mark.parametrize(("email", "sent"), [("", 2), ("victim@example.com", 1)])
async def test_reordering_a_limited_release_cannot_flood_a_mailbox(
    paid_shop: PaidShop, outbox: Outbox, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, email: str, sent: int
) -> None:
    monkeypatch.setattr(budget, "VERIFIED_EMAILS_PER_HOUR", 2)
    await set_budget(paid_shop, emails_per_hour=1)
    await release_shoe(paid_shop, 4, limit=4)
    for _ in range(4):
        assert (await submit_order(paid_shop, paid_shop.buyer, {"S": 1}, None, email)).status == 201
    await wait_for_alert(store)
    await drain_emails(store, remaining=4 - sent)
    assert len(outbox.mails) == sent
