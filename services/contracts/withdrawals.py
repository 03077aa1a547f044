"""Response bodies for contract withdrawals. The rules are in `services/orders/rules/withdrawal_rules.py`."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from services.shared.store.ids import Timestamp


class WithdrawalState(StrEnum):
    """The state of a withdrawal. It counts as received in every state.

    - `unconfirmed`: submitted without the order link or a sign-in, and awaiting confirmation by the customer or staff.
    - `open`: known to come from the customer, and awaiting a decision by staff.
    - `applied`: unshipped units have been cancelled, and a return approved for the shipped ones.
    - `closed`: the customer denied sending it, or staff have explained why it has no effect.
    """

    UNCONFIRMED = "unconfirmed"
    OPEN = "open"
    APPLIED = "applied"
    CLOSED = "closed"

    @property
    def is_pending(self) -> bool:
        return self in (WithdrawalState.UNCONFIRMED, WithdrawalState.OPEN)


class WithdrawalSource(StrEnum):
    """How the sender identified the order: by its link or a sign-in, by number and email, or by number alone."""

    CUSTOMER = "customer"
    NUMBER_AND_EMAIL = "number_and_email"
    NUMBER = "number"


class WithdrawalReceipt(Struct, frozen=True):
    """The time at which the shop received a withdrawal. It does not reveal whether the order exists."""

    received_at: Timestamp


class UnmatchedWithdrawalBody(Struct, frozen=True):
    """A withdrawal that could not be attached to an order, exactly as it was submitted."""

    id: int
    order: str
    name: str
    email: str
    items: str
    received_at: Timestamp
