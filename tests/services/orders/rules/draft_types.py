"""Static type assertions for `tests/support/mypy_plugin.py`, checked by `make lint` and never executed.

Each `type: ignore` marks an error that mypy must detect, since `--strict` reports unused ignores.
"""

from __future__ import annotations

from typing import assert_type

from msgspec.structs import replace

from services.contracts.states import GrantState, PaymentEvent
from services.orders.records.orders import Order, Payment
from services.orders.rules.draft import Draft


def change_order(draft: Draft) -> None:
    draft.set(captured=5, reservation=None)
    draft.set(captuerd=5)  # type: ignore[call-arg]
    draft.set(owed=5)  # type: ignore[call-arg]  # a property, not a field
    draft.set(captured="5")  # type: ignore[arg-type]


def change_part(draft: Draft, payment: Payment) -> None:
    assert_type(draft.put(payment, captured=5), Payment)
    draft.put(payment, carrier="DHL")  # type: ignore[call-arg]
    draft.put(payment, state=GrantState.OPEN)  # type: ignore[arg-type]
    draft.transition_part(payment, PaymentEvent.DECLINE, reason="")  # type: ignore[call-arg]
    draft.transition_part(payment, PaymentEvent.DECLINE, failure=None)  # type: ignore[arg-type]


def replace_fields(order: Order) -> None:
    assert_type(replace(order, total=5), Order)
    replace(order, totl=5)  # type: ignore[call-arg]
    replace(order, lines=list(order.lines))  # type: ignore[arg-type]
