"""The sandbox's record types. Each journal entry contains whole records rather than diffs.

Charge status transitions:

| status | next |
|---|---|
| requires_action | authorised or declined, when the customer decides; voided |
| pending | authorised or declined, after a short delay; voided |
| authorised | captured, in full or in part; voided; expired |
| partially_captured (written only by version 1.0.0) | captured |
| voided | captured, if a late payment is simulated |
| captured, declined, expired | none |

A charge with immediate capture skips `authorised` and goes straight to `captured`.

Refunds and chargebacks change the `refunded` and `charged_back` amounts, but not the status.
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
    """How the customer pays: with a card token, on the sandbox's payment page, or by a QR code for that page."""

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


# These records are held in memory in large numbers, so `gc=False` hides them from the garbage collector.


class Charge(Struct, frozen=True, omit_defaults=True, gc=False):
    """A payment, with amounts in minor units.

    `refunded` includes pending refunds, and `charged_back` covers both open and `lost` chargebacks. `version` increases
    with each change. `action` is the secret part of the approval page's URL.
    """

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
    """An executed or rejected request, stored permanently. `body` is the response to replay for duplicates."""

    key: str
    fingerprint: str
    kind: OperationKind
    http_status: int
    body: Raw
    charge: str = ""
    refund: str = ""


class Event(Struct, frozen=True, omit_defaults=True):
    """An event sent to the merchant as a webhook.

    `key` identifies the operation that caused it, and `charge_key` the operation that created the charge. `in_answer`
    is true if the operation's response already reported the same result.
    """

    id: str
    type: str
    key: str
    charge: str
    created_ms: int
    refund: str = ""
    charge_key: str = ""
    in_answer: bool = False


class Change(Struct, frozen=True, omit_defaults=True):
    """One journal line, whose records are stored atomically.

    `event_done` is the id of a delivered or abandoned event. `barred` is the key of a payment that was voided before it
    arrived.
    """

    charge: Charge | None = None
    refund: Refund | None = None
    operation: Operation | None = None
    event: Event | None = None
    event_done: str = ""
    barred: str = ""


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
    """The response to an operation or its lookup.

    A lookup returns the original `http_status`, but the current `charge` and `refund`.
    """

    key: str
    kind: OperationKind
    http_status: int
    charge: ChargeBody | None
    refund: Refund | None


def charge_body(charge: Charge, actions_url: str) -> ChargeBody:
    needs_action = charge.status is ChargeStatus.REQUIRES_ACTION
    return body_of(ChargeBody, charge, action_url=f"{actions_url}/{charge.action}" if needs_action else "")


encode: Final = msgspec.json.Encoder().encode
decode_change: Final = msgspec.json.Decoder(Change).decode
