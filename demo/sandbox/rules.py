"""Charge state transitions, as pure functions that return the updated charge or raise `Refusal`."""

from __future__ import annotations

from typing import Any, Final

from msgspec import structs

from demo.sandbox.records import Charge, ChargeStatus, ErrorBody, ErrorDetail, Mode, Refund, RefundStatus, encode

_WAITING_STATUSES: Final = (ChargeStatus.REQUIRES_ACTION, ChargeStatus.PENDING)
_CAPTURED_STATUSES: Final = (ChargeStatus.CAPTURED, ChargeStatus.PARTIALLY_CAPTURED)


class Refusal(Exception):
    """The request was rejected and had no effect. `code` is a stable identifier."""

    def __init__(self, http_status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.http_status = http_status
        self.code = code
        self.message = message

    @property
    def body(self) -> bytes:
        return encode(ErrorBody(ErrorDetail(self.code, self.message)))


def set_initial_status(charge: Charge, status: ChargeStatus, decline_code: str) -> Charge:
    if status is ChargeStatus.AUTHORISED:
        return _approve(charge)
    assert status in (*_WAITING_STATUSES, ChargeStatus.DECLINED), status
    return structs.replace(charge, status=status, decline_code=decline_code if status is ChargeStatus.DECLINED else "")


def decide(charge: Charge, decline_code: str) -> Charge:
    assert charge.status in _WAITING_STATUSES, charge
    if decline_code:
        return _next_version(charge, status=ChargeStatus.DECLINED, decline_code=decline_code)
    return _next_version(_approve(charge))


def _approve(charge: Charge) -> Charge:
    if charge.captures_at_once:
        return structs.replace(charge, status=ChargeStatus.CAPTURED, authorised=charge.amount, captured=charge.amount)
    return structs.replace(charge, status=ChargeStatus.AUTHORISED, authorised=charge.amount)


def capture(charge: Charge, amount: int, currency: str) -> Charge:
    if charge.status not in (ChargeStatus.AUTHORISED, ChargeStatus.PARTIALLY_CAPTURED):
        raise _wrong_state(charge, "captured")
    _check_currency(charge, currency)
    if amount > charge.authorised - charge.captured:
        raise Refusal(409, "amount_too_large", f"Only {charge.authorised - charge.captured} left to capture")
    return _next_version(charge, status=ChargeStatus.CAPTURED, captured=charge.captured + amount)


def void(charge: Charge) -> Charge:
    if charge.status not in (ChargeStatus.AUTHORISED, *_WAITING_STATUSES):
        raise _wrong_state(charge, "voided")
    return _next_version(charge, status=ChargeStatus.VOIDED)


def refund(charge: Charge, refund: Refund) -> Charge:
    """Add a refund to the charge's refunded amount, even if it is still pending."""
    if charge.status not in _CAPTURED_STATUSES:
        raise _wrong_state(charge, "refunded")
    _check_currency(charge, refund.currency)
    _check_amount(refund.amount, _balance(charge), "refund")
    return _next_version(charge, refunded=charge.refunded + refund.amount)


def settle_refund(charge: Charge, refund: Refund, fails: bool) -> tuple[Charge, Refund]:
    """Settle a pending refund. If it fails, its amount becomes refundable again."""
    assert refund.status is RefundStatus.PENDING, refund
    if not fails:
        return charge, structs.replace(refund, status=RefundStatus.SUCCEEDED)
    reverted = _next_version(charge, refunded=charge.refunded - refund.amount)
    return reverted, structs.replace(refund, status=RefundStatus.FAILED)


def fail_refund(charge: Charge, refund: Refund) -> tuple[Charge, Refund]:
    """Reverse a successful refund, as when the customer's bank returns the money."""
    if refund.status is not RefundStatus.SUCCEEDED:
        raise Refusal(409, "refund_state", f"A {refund.status} refund cannot be reversed")
    return settle_refund(charge, structs.replace(refund, status=RefundStatus.PENDING), fails=True)


def expire_authorisation(charge: Charge) -> Charge:
    if charge.status is not ChargeStatus.AUTHORISED:
        raise _wrong_state(charge, "expired")
    return _next_version(charge, status=ChargeStatus.EXPIRED)


def pay_late(charge: Charge) -> Charge:
    """Capture a payment that the customer had already started when the charge was voided."""
    if charge.status is not ChargeStatus.VOIDED or charge.authorised or charge.mode is Mode.TOKEN:
        raise _wrong_state(charge, "paid late")
    return _next_version(charge, status=ChargeStatus.CAPTURED, authorised=charge.amount, captured=charge.amount)


def charge_back(charge: Charge, amount: int | None) -> Charge:
    """Open a chargeback for `amount`, or for the remaining balance if None.

    `amount` may include refunded money, because the bank may be unaware of refunds.
    """
    if charge.status not in _CAPTURED_STATUSES:
        raise _wrong_state(charge, "charged back")
    amount = _balance(charge) if amount is None else amount
    _check_amount(amount, charge.captured - charge.charged_back, "charge back")
    return _next_version(charge, charged_back=charge.charged_back + amount)


def end_chargebacks(charge: Charge, *, is_won: bool) -> Charge:
    """Resolve a charge's open chargebacks, returning the money if the merchant won."""
    if charge.charged_back == charge.lost:
        raise Refusal(409, "no_chargeback", "This charge has no open chargeback")
    return (
        _next_version(charge, charged_back=charge.lost) if is_won else _next_version(charge, lost=charge.charged_back)
    )


def _balance(charge: Charge) -> int:
    return max(0, charge.captured - charge.refunded - charge.charged_back)


def _check_amount(amount: int, available: int, action: str) -> None:
    if not 0 < amount <= available:
        raise Refusal(409, "amount_too_large", f"Only {available} left to {action}")


def _next_version(charge: Charge, **changes: Any) -> Charge:
    return structs.replace(charge, version=charge.version + 1, **changes)


def _check_currency(charge: Charge, currency: str) -> None:
    if currency != charge.currency:
        raise Refusal(409, "currency_mismatch", f"The charge is in {charge.currency}, not {currency}")


def _wrong_state(charge: Charge, action: str) -> Refusal:
    return Refusal(409, "charge_state", f"A charge that is {charge.status} cannot be {action}")
