from __future__ import annotations

import itertools
from pathlib import Path

from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts.orders import CaptureMode
from services.contracts.states import PaymentState
from services.orders.payments.declines import DeclineCounter
from services.orders.records.alerts import AlertKind, recent_alerts
from services.orders.records.declined_cards import record_decline
from services.orders.records.orders import Payment
from tests.support.shop.paid_shop import PaidShop

PENDING_PAYMENT = Payment(
    1, 1, 7, PaymentState.AUTHORISING, 100, "EUR", "tok", CaptureMode.AUTOMATIC, "key", 0, 0, "sandbox"
)
FAILED_PAYMENT = replace(PENDING_PAYMENT, state=PaymentState.FAILED)
CAPTURED_PAYMENT = replace(PENDING_PAYMENT, state=PaymentState.CAPTURED, authorised=100)
DECLINE_KEY = record_decline(FAILED_PAYMENT)[1].key
_revisions = itertools.count(1)


def _complete_payment(declines: DeclineCounter, result: Payment) -> None:
    declines.open(b"card", 7, 0)
    revision = next(_revisions)
    if not result.authorised:
        declines.record_decline(DECLINE_KEY, revision)
    declines.observe(b"card", result, revision)


def test_pending_and_declined_cards_count_until_expiry_or_success() -> None:
    now_s = 0.0
    declines = DeclineCounter(2, lambda: now_s)
    for key in (b"1", b"2"):
        declines.open(key, 7, 0)
        declines.observe(key, PENDING_PAYMENT, 1)
    assert declines.wait_s(7, 0)
    now_s += 3600
    for _ in range(2):
        assert not declines.wait_s(7, 0)
        _complete_payment(declines, FAILED_PAYMENT)
    assert declines.wait_s(7, 0)
    _complete_payment(declines, CAPTURED_PAYMENT)
    assert not declines.wait_s(7, 0)
    _complete_payment(declines, FAILED_PAYMENT)
    assert declines.wait_s(7, 0)
    now_s += 1800
    assert not declines.wait_s(7, 0)


def test_decline_counts_once_even_before_the_watch_delivers_it() -> None:
    declines = DeclineCounter(1, lambda: 0.0)
    declines.open(b"card", 7, 0)
    declines.observe(b"card", FAILED_PAYMENT, 5)
    assert declines.wait_s(7, 0) == 3600
    declines.record_decline(DECLINE_KEY, 5)
    declines.observe(b"card", FAILED_PAYMENT, 5)
    assert (declines.wait_s(7, 0), declines.open_payments(7, 0)) == (3600, [])


def test_alternating_valid_and_stolen_cards_only_doubles_the_limit() -> None:
    declines = DeclineCounter(10, lambda: 0.0)
    declined_count = 0
    for result in (FAILED_PAYMENT, CAPTURED_PAYMENT) * 100:
        if declines.wait_s(7, 0):
            break
        _complete_payment(declines, result)
        declined_count += result is FAILED_PAYMENT
    assert declined_count == 20


def test_each_process_allows_one_burst_then_backs_off_for_the_total() -> None:
    processes = [DeclineCounter(10, lambda: 0.0) for _ in range(4)]
    for declines in processes:
        for number in range(10):
            assert not declines.wait_s(7, 0)
            declines.open(b"%d" % number, 7, 0)
        assert declines.wait_s(7, 0)
    for declines in processes:
        for revision in range(1, 41):
            declines.record_decline(DECLINE_KEY, revision)
        for key in declines.open_payments(7, 0):
            declines.observe(key, FAILED_PAYMENT, 40)
        assert declines.wait_s(7, 0) == 3 * 3600 + 360


async def test_declines_from_many_addresses_raise_an_alert(store: kvstore.Client, tmp_path: Path) -> None:
    async def has_alert() -> bool:
        return AlertKind.DECLINED_CARDS in await recent_alerts(store)

    async with PaidShop(store, tmp_path, declined_cards=1) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        body = {"lines": [{"sku": "cup", "quantity": 1}], "payment": {"token": "tok_declined"}}
        for number in range(5):
            assert not await has_alert()
            headers = (await paid_shop.shop.customer()).command_headers() | {"X-Forwarded-For": f"203.0.113.{number}"}
            assert (await paid_shop.shop.orders.post("/v1/orders?wait=10", json=body, headers=headers)).status == 201
        await until(has_alert, PATIENCE_S, "the alert", poll_s=0.02)
