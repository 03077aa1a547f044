"""The records of the sandbox. Its journal contains changes, and each change consists of whole records.

The status of a charge:

| status | next |
|---|---|
| requires_action | authorised or declined, when the customer decides; voided |
| pending | authorised or declined, after a short time; voided |
| authorised | captured, also for a smaller amount; voided; expired, if nobody captures it |
| partially_captured, which only version 1.0.0 wrote | captured |
| voided | captured, if a tester lets the customer pay late |
| captured, declined, expired | none |

A charge that captures at once is never `authorised`: it is `captured` instead.

Refunds and chargebacks change the amounts `refunded` and `charged_back`, not the status. A refund is pending, succeeded
or failed.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec
from msgspec import Raw, Struct

from services.shared.store.records import body_of


class ChargeStatus(StrEnum):
    REQUIRES_ACTION = "requires_action"
    PENDING = "pending"
    AUTHORISED = "authorised"
    PARTIALLY_CAPTURED = "partially_captured"
    CAPTURED = "captured"
    DECLINED = "declined"
    VOIDED = "voided"
    EXPIRED = "expired"


class Mode(StrEnum):
    """Where the customer pays: with a token from the shop's page, on the sandbox's page, or by a QR code of it."""

    TOKEN = "token"  # noqa: S105  # a name, not a secret
    PAGE = "page"
    QR = "qr"


class RefundStatus(StrEnum):
    PENDING = "pending"
    SUCCEEDED = "succeeded"
    FAILED = "failed"


class OperationKind(StrEnum):
    AUTHORISE = "authorise"
    CAPTURE = "capture"
    VOID = "void"
    REFUND = "refund"


# The books keep very many charges, refunds and operations. With `gc=False` the garbage collector does not visit them.


class Charge(Struct, frozen=True, omit_defaults=True, gc=False):
    """A payment. Amounts are in the smallest unit of the currency. `refunded` includes pending refunds. `charged_back`
    is the sum of chargebacks that are open or `lost`. `version` grows with each change. `action` is the secret part of
    the address where the customer approves the payment; responses contain the whole address."""

    id: str
    key: str
    status: ChargeStatus
    amount: int
    currency: str
    token: str
    reference: str
    created_ms: int
    version: int = 1
    authorised: int = 0
    captured: int = 0
    refunded: int = 0
    decline_code: str = ""
    action: str = ""
    return_url: str = ""
    charged_back: int = 0
    lost: int = 0
    captures_at_once: bool = False
    mode: Mode = Mode.TOKEN

    def check(self) -> None:
        """Check the invariants, which hold for every charge at any time."""
        assert min(self.refunded, self.charged_back) >= 0, self
        assert max(self.refunded, self.charged_back) <= self.captured <= self.authorised <= self.amount, self
        assert self.status not in (ChargeStatus.VOIDED, ChargeStatus.EXPIRED) or self.captured == 0, self
        assert (self.status is ChargeStatus.DECLINED) == (self.decline_code != ""), self


class Refund(Struct, frozen=True, omit_defaults=True, gc=False):
    id: str
    key: str
    charge: str
    amount: int
    currency: str
    status: RefundStatus
    created_ms: int


class Operation(Struct, frozen=True, omit_defaults=True, gc=False):
    """A request that was carried out or refused. It is kept for ever under its key. `body` is its response. If the
    request comes again, it gets the same one."""

    key: str
    fingerprint: str
    kind: OperationKind
    http_status: int
    body: Raw
    charge: str = ""
    refund: str = ""


class Event(Struct, frozen=True, omit_defaults=True):
    """An event for the merchant, which is sent as a webhook. `key` is that of the operation that caused it, and
    `charge_key` is that of the operation that created the charge. `in_answer`: the response to the operation says the
    same as the event."""

    id: str
    type: str
    key: str
    charge: str
    created_ms: int
    refund: str = ""
    charge_key: str = ""
    in_answer: bool = False


class Change(Struct, frozen=True, omit_defaults=True):
    """One line of the journal: records that are stored together or not at all. `event_done` is the id of an event that
    was delivered or given up. `barred` is the key of a payment that was voided before it arrived."""

    charge: Charge | None = None
    refund: Refund | None = None
    operation: Operation | None = None
    event: Event | None = None
    event_done: str = ""
    barred: str = ""


# --- bodies of responses
# ------------------------------------------------------------------------------------------------


class ChargeBody(Struct, frozen=True):
    id: str
    key: str
    status: ChargeStatus
    amount: int
    currency: str
    reference: str
    created_ms: int
    version: int
    authorised: int
    captured: int
    refunded: int
    decline_code: str
    action_url: str
    charged_back: int
    lost: int
    mode: Mode


class ErrorDetail(Struct, frozen=True):
    code: str
    message: str


class ErrorBody(Struct, frozen=True):
    error: ErrorDetail


class OperationBody(Struct, frozen=True):
    """The response to a request that moves money, and to its look-up. `http_status` is the status of the first
    response. A look-up has the present `charge` and `refund`."""

    key: str
    kind: OperationKind
    http_status: int
    charge: ChargeBody | None
    refund: Refund | None


def charge_body(charge: Charge, actions_url: str) -> ChargeBody:
    is_open = charge.status is ChargeStatus.REQUIRES_ACTION
    return body_of(ChargeBody, charge, action_url=f"{actions_url}/{charge.action}" if is_open else "")


encode: Final = msgspec.json.Encoder().encode
decode_change: Final = msgspec.json.Decoder(Change).decode
