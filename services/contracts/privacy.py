"""What the order service retains after an erasure."""

from __future__ import annotations

from msgspec import Struct


class RetainedOrderBody(Struct, frozen=True):
    """An order, which is kept for accounting with its `documents`, the number of invoices and credit notes.

    If `is_open`, goods or a refund are still due, so an erasure removes the contact details only later. `gets_emails`
    is false if the shop cannot email the customer about this order.
    """

    id: int
    number: str
    documents: int
    is_open: bool
    gets_emails: bool
