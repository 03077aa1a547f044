"""Transcript tests of each order rule's visible effects: fields, events, errors and provider requests.

The order contains four cups at 10, two pins at 1 and a free tea sample. The expected output is in
`tests/support/shop/stories/transcripts/`.
"""

from __future__ import annotations

import pytest

from demo.sandbox.adapter import CARD
from services.contracts.orders import CaptureMode, LineItem, Payout
from services.orders.order import order_store
from services.orders.payments import payment_jobs
from services.orders.privacy.erasure import forget
from services.orders.providers.provider import (
    Charge,
    DeclineCode,
    Declined,
    Pending,
    ProviderRefused,
    ProviderUnknown,
    RequiresAction,
    Succeeded,
)
from services.orders.rules import fulfilment_rules as goods
from services.orders.rules import payment_rules, refund_rules
from services.orders.rules.cancellation_rules import cancel, cancel_lines
from services.orders.rules.draft import Draft
from services.orders.rules.payment_rules import capture
from services.orders.rules.refund_rules import pay_out, refund, withdraw_grant
from tests.support.shop.stories.order_story import PAY_BY_MS, TOTAL, TRACE, OrderStory, charged, pay

AUTOMATIC = CaptureMode.AUTOMATIC
ACTION, PENDING = RequiresAction("ch", "https://bank.example"), Pending("ch")
DECLINED = Declined(DeclineCode.OTHER, "the bank says no", "ch")
TIMEOUT, REFUSED = ProviderUnknown("timeout", "no answer"), ProviderRefused("refused", "not possible")
BUSY = ProviderRefused("busy", "not now", is_retryable=True)
REFUNDED = charged(TOTAL, refund="re")


@pytest.fixture
def story(monkeypatch: pytest.MonkeyPatch) -> OrderStory:
    story = OrderStory()
    for module in (order_store, payment_jobs):
        monkeypatch.setattr(module, "now_ms", lambda: story.now_ms)
    monkeypatch.setattr(payment_jobs, "traceparent", lambda: TRACE)
    monkeypatch.setattr(payment_jobs, "_POLL_ATTEMPTS_MAX", 2)
    monkeypatch.setattr(payment_rules, "PAYMENTS_MAX", 3)
    monkeypatch.setattr(refund_rules, "GRANTS_MAX", 3)
    for name, limit in {"SHIPMENTS_MAX": 3, "RETURNS_MAX": 3, "OPEN_RETURNS_MAX": 2}.items():
        monkeypatch.setattr(goods, name, limit)
    return story


def items(**quantities: int) -> tuple[LineItem, ...]:
    return tuple(LineItem(sku, quantity) for sku, quantity in quantities.items())


def customer_cancels(draft: Draft) -> None:
    cancel(draft, "too slow")


async def test_authorisations(story: OrderStory) -> None:
    do = story.do
    work = story.work
    await story.begin("The customer completes the bank challenge, which clears the action URL")
    await do(pay, "visa", AUTOMATIC, "https://shop.example")
    await do(pay, "visa", AUTOMATIC)
    await work(TIMEOUT)
    await work(None, BUSY)
    await work(PENDING)
    await work(ACTION)
    poll_ms = story.now_ms + payment_rules.ACTION_POLL_INTERVAL_MS
    await work(ACTION, once=True)
    await work(ACTION, due_ms=poll_ms)
    await work(None)
    await work(charged())
    await work(PENDING)
    await work(charged(TOTAL))
    await do(pay, "amex", AUTOMATIC)

    await story.begin("Each failed payment records its reason", "paying")
    await work(ACTION)
    await work(DECLINED)
    await do(pay, "amex", AUTOMATIC)
    await work(REFUSED, None, job="payment 7-2")
    await do(pay, "amex", AUTOMATIC)
    await work(charged(is_voided=True), job="payment 7-3")
    await do(pay, "amex", AUTOMATIC)
    for obsolete_job in ("payment 7-1", "payment 7-9", "payment 8-1", "refund 7-1", "refund 8-1", "expire 8"):
        await work(job=obsolete_job)

    await story.begin("An insufficient hold is voided", "paying")
    await work(charged(authorised=TOTAL - 1))
    await story.begin("An insufficient capture is refunded", "paying")
    await work(charged(5, 5))
    await do(pay, "amex", AUTOMATIC)
    for captured in (5, TOTAL):
        await story.begin("The shop does not capture a charge that was already captured externally")
        await do(pay, "visa", AUTOMATIC)
        await work(charged(captured))

    story.method = CARD
    await story.begin("A one-step charge is rejected as a duplicate of a request that succeeded")
    await do(pay, "visa", AUTOMATIC, "https://shop.example/{order_id}")
    await work(REFUSED, charged(TOTAL))
    await story.begin("Manual capture is honoured even if the provider supports one-step charges", "paying")
    await work(charged())
    await story.begin("A charge that races with a cancellation is refunded")
    await do(pay, "visa", AUTOMATIC)
    await work(customer_cancels, charged(TOTAL))
    await story.begin("A charge is partly refunded before the shop learns its result")
    await do(pay, "visa", AUTOMATIC)
    await work(Succeeded(Charge("ch", "EUR", TOTAL, TOTAL, 5)), once=True)
    story.check("authorisations")


async def test_voids_and_expiry(story: OrderStory) -> None:
    do = story.do
    work = story.work
    await story.begin("Another card waits until the first one is voided", "paying")
    await work(PENDING)
    await do(pay, "amex", AUTOMATIC)
    await work(job="payment 7-2")
    await do(pay, "visa", AUTOMATIC)
    await work(PENDING)
    await work(PENDING)
    await work(REFUSED, PENDING)
    await work(REFUSED, charged())
    await work(REFUSED, charged(is_voided=True))

    await story.begin("The first card was charged after all, so the second one is not", "paying")
    await work(ACTION)
    await do(pay, "amex", AUTOMATIC)
    await work(REFUSED, charged(TOTAL))

    await story.begin("A declined void is not recorded as a successful one", "paying")
    await work(ACTION)
    await do(customer_cancels)
    await work(DECLINED, charged())
    await work(DECLINED, charged(TOTAL))

    await story.begin("The order is cancelled during a provider call", "paying")
    await work(ACTION)
    await work(customer_cancels, charged())
    await work(REFUSED, DECLINED)

    await story.begin("The customer never confirms", "paying")
    await work(ACTION)
    await work(job="expire 7")
    story.now_ms = PAY_BY_MS - 1
    await work(job="expire 7")
    story.now_ms = PAY_BY_MS - 1
    await work(ACTION)
    await work(charged(is_voided=True))
    await do(pay, "amex", AUTOMATIC)
    await work(job="expire 7")

    await story.begin("A payment may have been sent, so the order expires only after its result", "paying")
    story.now_ms = PAY_BY_MS
    await work(job="expire 7")
    await work(DECLINED)
    await work(job="expire 7")

    await story.begin("A queued card is not charged after the payment deadline", "paying")
    await do(pay, "amex", AUTOMATIC)
    story.now_ms = PAY_BY_MS
    await work(None, DECLINED)
    story.now_ms = PAY_BY_MS
    story.store.conflicts = order_store.ATTEMPTS_MAX
    await work(job="expire 7")
    await work(job="expire 7")
    story.check("voids")


async def test_captures(story: OrderStory) -> None:
    do = story.do
    work = story.work
    await story.begin("A partial capture is made at the provider", "authorised")
    await work(charged(TOTAL - 1))
    await do(refund, 1, "sorry")
    await do(capture, 1)
    await do(goods.ship, items(cup=1), "DHL", "1Z")
    await do(cancel_lines, items(pin=1), "not paid")
    await do(goods.ship, items(cup=1), "DHL", "1Z")

    await story.begin("A line is cancelled during the capture", "authorised")
    await do(capture, 1)
    await do(cancel_lines, items(pin=1), "broken")
    await work(charged(TOTAL))
    await story.begin("A cancelled line is not captured", "authorised")
    await do(cancel_lines, items(pin=1), "broken")
    await do(capture, 1)
    await work(REFUSED, charged(TOTAL - 1))
    await do(capture, 1)
    await story.begin("After a rejected capture, a cancelled order's hold is voided", "authorised")
    await do(capture, 1)
    await work(customer_cancels, REFUSED, charged())
    await story.begin("After a rejected capture, the hold is voided if only the sample remains", "authorised")
    await do(capture, 1)
    await do(cancel_lines, items(cup=4, pin=2), "broken")
    await work(DECLINED)
    await story.begin("The hold has lapsed, so the customer may pay again", "authorised")
    await do(capture, 1)
    await work(REFUSED, DECLINED)
    story.check("captures")


async def test_refunds(story: OrderStory) -> None:
    do = story.do
    work = story.work
    await story.begin("Refunds that fail", "captured")
    await do(refund, TOTAL + 1, "sorry")
    await do(refund, TOTAL - 1, "late")
    await work(None, PENDING, job="refund 7-1")
    await work(TIMEOUT, job="refund 7-1", once=True)
    await work(TIMEOUT, job="refund 7-1")
    await work(DECLINED, job="refund 7-1", once=True)
    await do(refund, 1, "again")
    await do(cancel, "too late")
    await do(pay_out, 1, Payout.OUTSIDE, "cash")
    await work(None, charged(TOTAL), REFUSED, None, job="refund 7-2")
    await do(withdraw_grant, 2, "not worth a transfer")

    await story.begin("After a full refund, only the sample is shipped", "captured")
    await do(refund, TOTAL - 1, "sorry")
    await do(refund, None, "the rest")
    await work(None, REFUNDED, job="refund 7-1")
    await work(Succeeded(Charge("ch", "EUR", TOTAL, TOTAL, TOTAL)), REFUNDED, job="refund 7-1")
    await do(goods.ship, items(cup=1), "DHL", "1Z")
    await do(goods.ship, items(tea=1), "DHL", "1Z")

    await story.begin("A webhook reports a refund made at the provider", "captured")
    await work(TIMEOUT, once=True)
    await work(TIMEOUT, once=True, is_regular=True)
    await work(TIMEOUT)
    story.store.conflicts = 2
    await work(PENDING, PENDING)
    await work(Succeeded(Charge("ch", "EUR", TOTAL, TOTAL, 5)))
    await do(goods.ship, items(cup=1), "DHL", "1Z")
    await work(charged(TOTAL))
    await do(pay_out, 1, Payout.OUTSIDE, "cash")
    await do(Draft.add_attention_code, "contended")
    await do(Draft.clear_flags, "refund_failed")
    await do(Draft.clear_flags, "contended")
    story.check("refunds")


async def test_shipments(story: OrderStory) -> None:
    do = story.do
    await story.begin("An unpaid order cannot be fulfilled")
    await do(goods.ship, items(cup=1), "DHL", "1Z")
    await do(cancel_lines, items(cup=1), "broken")
    await do(goods.request_return, items(cup=1), "ugly")
    await do(cancel, "too dear")
    await do(goods.change_address, b"Paris")

    await story.begin("Parcels get lost, are found, and come back", "captured")
    for invalid_items in (items(cup=1, hat=1), items(cup=1, CUP=1), items(cup=5)):
        await do(goods.ship, invalid_items, "DHL", "1Z")
    await do(goods.ship, items(cup=4), "DHL", "1Z")
    await do(cancel, "too slow")
    await do(goods.change_address, b"Paris")
    await do(goods.mark_lost, 1, items(pin=1), "torn")
    await do(goods.mark_lost, 1, items(cup=1), "torn")
    await do(goods.mark_lost, 1, None, "stolen")
    await do(goods.change_address, b"Paris")
    await do(goods.deliver, 1)
    await do(goods.mark_lost, 1, None, "stolen")
    await do(goods.ship, items(cup=1, pin=2), "UPS", "2Z")
    await do(goods.take_back, 2, items(tea=1), "moved")
    await do(goods.take_back, 2, items(pin=1), "moved")
    await do(goods.ship, items(pin=2), "UPS", "3Z")
    await do(goods.ship, items(tea=1), "UPS", "4Z")
    await do(goods.mark_lost, 3, None, "stolen")
    await do(goods.deliver, 3)
    await do(goods.deliver, 4)
    await do(cancel_lines, items(cup=1, tea=1), "sold out")
    await story.work(None, REFUNDED, job="refund 7-1")

    await story.begin("A lost parcel turns up after the cancellation", "captured")
    await do(goods.ship, items(cup=2), "DHL", "1Z")
    await do(goods.mark_lost, 1, None, "stolen")
    await do(cancel_lines, items(pin=1), "broken")
    await do(cancel, "too slow")
    await do(goods.deliver, 1)
    await do(goods.take_back, 1, items(cup=2), "found")

    await story.begin("Lost units are replaced only while stock is on hand", "captured")
    for number in (1, 2):
        await do(goods.ship, items(pin=2), "DHL", "1Z")
        await do(goods.mark_lost, number, None, "stolen")
    await do(goods.ship, items(cup=1, pin=2), "DHL", "1Z")

    await story.begin("An erased customer's address cannot be restored after the deadline", "captured")
    await do(Draft.forget_contact)
    await do(goods.ship, items(cup=1), "DHL", "1Z")
    deadline_ms = story.now_ms + 4
    await do(forget, deadline_ms, deadline_passed=False)
    await do(goods.change_address, b"Paris")
    await do(forget, deadline_ms, deadline_passed=True)
    await do(goods.change_address, b"Paris")
    await do(goods.ship, items(cup=1), "DHL", "1Z")
    story.check("shipments")


async def test_returns(story: OrderStory) -> None:
    do = story.do
    await story.begin("Returns are rejected, closed, and received in parts", "captured")
    await do(goods.ship, items(cup=4, pin=2, tea=1), "DHL", "1Z")
    await do(goods.deliver, 1)
    await do(goods.request_return, items(cup=3), "ugly")
    await do(goods.request_return, items(cup=1), "small")
    await do(goods.request_return, items(pin=1), "blunt")
    await do(goods.reject_return, 2, "used")
    await do(goods.approve_return, 1, "send them")
    await do(goods.receive_return, 1, items(pin=1), (), None, "")
    await do(goods.receive_return, 1, items(cup=1), items(pin=1), None, "")
    await do(goods.receive_return, 1, items(cup=1), items(cup=1), None, "the first")
    await do(goods.receive_return, 1, items(cup=1), items(cup=1), 0, "the second")
    await do(goods.close_return, 1, "the third never came")
    await do(goods.request_return, items(cup=3), "ugly")
    await do(goods.request_return, items(cup=2), "ugly")
    await do(goods.request_return, items(pin=1), "blunt")
    await do(goods.approve_return, 3, "")
    await do(goods.receive_return, 3, None, (), 15, "scratched")
    story.check("returns")
