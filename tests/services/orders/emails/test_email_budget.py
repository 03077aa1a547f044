"""Limits that stop attackers from using unpaid orders to send spam."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from services.contracts.shop import Alarm
from services.orders.emails import budget, sending
from services.orders.records.alerts import recent_alerts
from services.orders.records.orders import Order
from tests.services.orders.checkout.test_budget import CARD, CASH, TRANSFER, order, set_budget
from tests.services.orders.emails.test_order_emails import all_tried, count_becomes, ordered, prove
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox, Person, problem


@pytest.fixture
def outbox() -> Outbox:
    return Outbox()


@pytest.fixture
async def paid(
    store: kvstore.Client, tmp_path: Path, outbox: Outbox, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[PaidShop]:
    monkeypatch.setattr(budget, "now_ms", lambda: 0)  # freeze the clock so that the hourly budget never resets
    async with PaidShop(store, tmp_path, mailer=outbox, all_methods=True) as paid:
        await paid.shop.stock(paid.staff, "cup", 1000)
        yield paid


async def alarm_comes(store: kvstore.Client) -> None:
    await count_becomes(store, b"orders/shop/alarm/", 1)
    assert list(await recent_alerts(store)) == [Alarm.UNPAID_MAILS]


async def test_the_shop_sends_only_its_budget_but_always_receipts(
    paid: PaidShop, outbox: Outbox, store: kvstore.Client
) -> None:
    await set_budget(paid, emails_per_hour=3)
    stranger = await paid.shop.customer(is_verified=False)
    await asyncio.gather(*(order(paid, stranger, {"cup": 1}, TRANSFER, f"v{n}@example.com") for n in range(4)))
    await asyncio.gather(*[order(paid, await paid.shop.customer(), {"cup": 1}, TRANSFER) for _ in range(4)])
    await alarm_comes(store)
    await order(paid, None, {"cup": 1}, CARD)
    await outbox.next("order-paid")
    await all_tried(store, left=5)  # deferred to the next hour
    assert len(outbox.mails) == 3


async def test_an_email_that_has_waited_is_not_sent_if_its_order_has_ended(
    paid: PaidShop, outbox: Outbox, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "HOUR_MS", 20)  # shorten the deferral
    await set_budget(paid, emails_per_hour=1)
    await ordered(paid)
    await outbox.next("order-received")
    spam = await ordered(paid)
    await alarm_comes(store)

    async def next_hour(self: budget.EmailBudget, order: Order, email: str) -> bool:
        return not order.is_unpaid

    monkeypatch.setattr(budget.EmailBudget, "take", next_hour)
    await paid.did(paid.staff, f"/v1/orders/{spam['order']['id']}/cancel", {"reason": "x"})
    await all_tried(store)
    assert outbox.mails == []


async def test_junk_orders_that_use_up_the_emails_do_not_hide_the_bank_account(paid: PaidShop, outbox: Outbox) -> None:
    await set_budget(paid, emails_per_hour=1)
    await order(paid, None, {"cup": 900}, TRANSFER)
    assert "not reserved" in (await outbox.next("order-payment-due")).text
    honest = await ordered(paid, payment=TRANSFER)
    paid.buyer = Person(0, "", honest["token"])
    assert "IBAN" in (await paid.payment_becomes(honest["order"], "requires_action"))["instructions"]
    assert (await paid.get(f"/v1/orders/{honest['order']['id']}"))["expires_at"][:10] > honest["order"]["expires_at"][
        :10
    ]


async def test_a_stranger_cannot_flood_a_mailbox(
    paid: PaidShop, outbox: Outbox, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "UNVERIFIED_MAX", 2)
    for email in ("ada@gmail.com", "ADA+1@gmail.com", "a.da@gmail.com", "ada+2@GMAIL.com", "a.d.a+@gmail.com"):
        await ordered(paid, email)
    await alarm_comes(store)
    await ordered(paid, "ada@gmail.com", payment=CARD)
    await outbox.next("order-paid")
    await all_tried(store, left=3)
    assert len(outbox.mails) == 2


async def test_an_unverified_mailbox_gets_few_emails_and_no_cash_on_delivery(
    paid: PaidShop, outbox: Outbox, store: kvstore.Client
) -> None:
    spam = await ordered(paid, payment=TRANSFER)
    guest, path = Person(0, "", spam["token"]), f"/v1/orders/{spam['order']['id']}"
    only = await outbox.next("order-payment-due")
    assert ("IBAN" in only.text, "Jackpot" in only.text, "not reserved" in only.text) == (True, False, False)
    await problem(await paid.say(guest, f"{path}/confirm-email", {"code": "0" * 32}), 422, "unusable_value")
    await problem(await paid.say(guest, f"{path}/confirm-email", {}), 422, "unusable_value")
    paid.buyer, buyer = guest, paid.buyer
    await paid.payment_becomes(spam["order"], "requires_action")
    await paid.did(guest, f"{path}/payments", TRANSFER)
    await paid.payment_becomes(spam["order"], "requires_action", 2)
    assert (await paid.get(path))["expires_at"][:10] > spam["order"]["expires_at"][:10]
    await paid.did(guest, f"{path}/cancel", {"reason": "x"})
    await paid.becomes(spam["order"], state="cancelled")
    await all_tried(store)
    assert outbox.mails == []

    honest = await ordered(paid, payment=TRANSFER)
    await prove(paid, honest)
    unverified = await ordered(paid, payment=TRANSFER)
    await outbox.next("order-payment-due")
    await paid.did(paid.staff, f"/v1/orders/{unverified['order']['id']}/cancel", {"if_unpaid": True})
    assert "do not pay" in (await outbox.next("order-cancelled")).text

    for who, email in ((await paid.shop.customer(is_verified=False), ""), (buyer, "other@example.com")):
        await problem(await order(paid, who, {"cup": 1}, CASH, email), 403, "email_not_verified")
