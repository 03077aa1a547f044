"""The responses about withdrawals from a contract. `services/orders/rules/withdrawal_rules.py` has their rules."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from services.shared.store.ids import Timestamp


class WithdrawalState(StrEnum):
    """The consequence of a withdrawal. Its receipt is final in every state.

    - `unconfirmed`: it came without the order's link or a sign-in, and waits for the customer or for staff.
    - `open`: it comes from the customer, and staff have to decide.
    - `applied`: the unshipped units are cancelled, and the return of the shipped ones is approved.
    - `closed`: the customer has disowned it, or staff have explained why it has no effect.
    """

    UNCONFIRMED = "unconfirmed"
    OPEN = "open"
    APPLIED = "applied"
    CLOSED = "closed"

    @property
    def is_pending(self) -> bool:
        return self in (WithdrawalState.UNCONFIRMED, WithdrawalState.OPEN)


class WithdrawalSource(StrEnum):
    """What the sender has shown: the order's link or a sign-in, its number and email, or only its number."""

    CUSTOMER = "customer"
    NUMBER_AND_EMAIL = "number_and_email"
    NUMBER = "number"


class WithdrawalReceipt(Struct, frozen=True):
    """The time at which the shop received a withdrawal. It does not reveal whether the order exists."""

    received_at: Timestamp


class UnmatchedWithdrawalBody(Struct, frozen=True):
    """A withdrawal that the shop could not add to an order, as it was typed."""

    id: int
    order: str
    name: str
    email: str
    items: str
    received_at: Timestamp
