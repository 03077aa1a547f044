"""The count of declined cards, without a store."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from services.contracts.orders import CaptureMode
from services.contracts.states import PaymentState
from services.orders.payments.declines import Declines
from services.orders.records.declined_cards import record_decline
from services.orders.records.orders import Payment
from services.shared.problems import Problem

SENT = Payment(1, 1, 7, PaymentState.AUTHORISING, 100, "EUR", "tok", CaptureMode.AUTOMATIC, "key", 0, 0, "sandbox")


def _end(declines: Declines, key: bytes, result: Payment) -> None:
    declines.learn(key, result)
    if not result.authorised:
        declines.declined(record_decline(result)[1].key)


def test_cards_count_while_they_are_open_and_until_time_or_a_payment_takes_them_off() -> None:
    now_s = 0.0
    declines = Declines(2, lambda: now_s)

    def ends(key: bytes, **result: Any) -> None:
        declines.learn(key, SENT)
        _end(declines, key, replace(SENT, **result))

    def is_refused() -> None:
        with pytest.raises(Problem) as refused:
            declines.enter(7, 0)
        assert refused.value.code == "too_many_declines"

    def is_allowed() -> None:
        declines.enter(7, 0)
        declines.leave(7, 0)

    declines.enter(7, 0)
    declines.learn(b"of another process", SENT)
    is_refused()
    declines.leave(7, 0)
    declines.forget_open()
    for key in (b"1", b"2"):
        is_allowed()
        ends(key, state=PaymentState.FAILED)
    is_refused()
    ends(b"3", state=PaymentState.CAPTURED, authorised=100)
    is_allowed()
    ends(b"4", state=PaymentState.FAILED)
    is_refused()
    now_s = 1800.0
    is_allowed()


def test_a_good_card_between_the_stolen_ones_only_doubles_the_limit() -> None:
    declines, tested = Declines(10, lambda: 0.0), 0
    with pytest.raises(Problem, match="Wait"):  # noqa: PT012
        for tested in range(100):
            for result in (
                replace(SENT, state=PaymentState.FAILED),
                replace(SENT, state=PaymentState.CAPTURED, authorised=1),
            ):
                declines.enter(7, 0)
                declines.learn(b"%d" % tested, SENT)
                declines.leave(7, 0)
                _end(declines, b"%d" % tested, result)
    assert tested + 1 == 20
