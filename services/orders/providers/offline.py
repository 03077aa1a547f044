"""Offline payment methods: bank transfer and cash on delivery. Staff record the payments manually.

These adapters are stateless, and make no external calls. The shop's own records are the source of truth: staff mark a
payment as paid (`payment_rules.mark_paid`), and a grant stays open until they have sent the money
(`refund_rules.pay_out`).

| variable | meaning |
|---|---|
| BANK_TRANSFER_INSTRUCTIONS | the shop's bank account, as shown to customers. Required |
| BANK_TRANSFER_DAYS | how many days a customer has to pay |
| BANK_TRANSFER_MAX, CASH_ON_DELIVERY_MAX | the maximum order total, in minor units of the shop's currency |
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

import aiohttp

from services.contracts.currencies import MINOR_DIGITS
from services.contracts.orders import PaymentFlow
from services.orders.providers.provider import (
    AMOUNT_MAX,
    Ability,
    Authorise,
    Capture,
    Charge,
    InvalidWebhook,
    Lookup,
    Method,
    Pending,
    ProviderRefused,
    Refund,
    RequiresAction,
    Result,
    Succeeded,
    Void,
    Webhook,
    payment_key,
    plain_key,
)
from services.shared.serving.serve import CannotServe

TRANSFER_DAYS: Final = 7  # up to three working days for the transfer, plus time for staff to record it
_TRANSFER_DAYS_MAX: Final = 60  # limited because the stock stays reserved meanwhile
# Cash-on-delivery orders ship unpaid, so their total is capped. These defaults, in major units, were very roughly 500
# euros in 2025. A test checks that every currency is listed.
_CURRENCIES_BY_CASH_LIMIT: Final = {
    15: "CLF",
    200: "BHD KWD OMR",
    500: "AUD BMD BSD CAD CHE CHF CHW CUC EUR FKP GBP GIP JOD KYD NZD PAB SGD SHP USD USN XAD",
    1000: "ANG AWG AZN BAM BBD BGN BND BZD FJD XCG",
    1500: "BOV BYN GEL MXV TMT TND TOP WST XCD",
    2500: "AED BRL CNY DKK HKD ILS LYD MYR PEN PGK PLN QAR RON SAR",
    5000: "BOB COU GHS GTQ HRK MAD MOP NOK SBD SEK SVC TJS TTD UYI",
    10_000: "BWP CZK ERN LSL MDL MVR MXN NAD SCR SZL ZAR",
    15_000: "CUP HNL SLE STN UYW ZMW ZWG",
    25_000: "DOP EGP MKD MRU MUR NIO PHP SRD THB TRY TWD UAH UYU",
    50_000: "AFN ALL BDT BTN CVE DZD ETB GMD HTG INR ISK JMD JPY KES KGS MZN NPR RSD RUB VUV XPF",
    100_000: "DJF GYD LRD VED VES YER",
    250_000: "AMD CRC HUF KMF KZT LKR PKR SOS XAF XOF",
    500_000: "AOA ARS CLP IQD KPW KRW NGN RWF SDG",
    1_000_000: "BIF CDF MMK MWK",
    2_500_000: "COP KHR MGA MNT PYG SSP TZS UGX",
    5_000_000: "GNF SYP",
    10_000_000: "IDR LAK SLL UZS VND ZWL",
    50_000_000: "LBP",
    250_000_000: "IRR",
}
_DEFAULT_CASH_LIMITS: Final = {
    code: limit * 10 ** MINOR_DIGITS[code]
    for limit, codes in _CURRENCIES_BY_CASH_LIMIT.items()
    for code in codes.split()
}
_INSTRUCTIONS_CHARS_MAX: Final = 1000  # the text is copied into every pending payment
_DAY_MS: Final = 24 * 3_600_000


class _OfflineProvider:
    """Base class for offline providers. Responses depend only on the request, so every operation is idempotent."""

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result:
        raise ProviderRefused("by_hand", "This payment must be marked as paid by staff")

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result:
        return Succeeded(Charge(request.charge, "", 0, 0, 0, is_voided=True))

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result:
        return Pending(request.charge)

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        return None

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        raise InvalidWebhook("no_webhooks", "This payment method has no webhooks")


class BankTransfer(_OfflineProvider):
    """Shows `instructions` to the customer, who has `days` days to pay. `amount_max` is in minor units."""

    def __init__(self, instructions: str, days: int = TRANSFER_DAYS, amount_max: int = AMOUNT_MAX) -> None:
        self._instructions = instructions
        self.method = Method(
            name="bank_transfer",
            title="Bank transfer",
            flow=PaymentFlow.TRANSFER,
            abilities=frozenset({Ability.CAPTURE_AT_ONCE}),
            most={"": amount_max},
            keys_kept_ms=days * _DAY_MS,
            pay_within_ms=days * _DAY_MS,
        )

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        return RequiresAction(plain_key(request.key), instructions=self._instructions)

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        is_waiting = lookup.charge and lookup.key == payment_key(lookup.key)
        return RequiresAction(lookup.charge, instructions=self._instructions) if is_waiting else None


class RemovedManualMethod(BankTransfer):
    """Stands in for any manual method that is no longer configured, so that its payments can be paid or voided.

    As with a transfer, a payment that awaits the customer keeps waiting, and a void always succeeds. A payment that has
    not started is rejected, so that the customer can choose another method.
    """

    def __init__(self) -> None:
        super().__init__(instructions="")  # a waiting payment has its own copy

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        raise ProviderRefused("method_removed", "This payment method is not configured on this worker")


class CashOnDelivery(_OfflineProvider):
    """Treats the customer's promise to pay the carrier as an authorisation.

    `amount_max` is in minor units, and 0 selects the default for each currency.
    """

    def __init__(self, amount_max: int = 0) -> None:
        self.method = Method(
            name="cash_on_delivery",
            title="Cash on delivery",
            flow=PaymentFlow.ON_DELIVERY,
            abilities=frozenset({Ability.CAPTURE_LATER}),
            most={"": amount_max} if amount_max else _DEFAULT_CASH_LIMITS,
            keys_kept_ms=_DAY_MS,
        )

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        return Succeeded(Charge(plain_key(request.key), request.currency, request.amount, 0, 0))


def open_bank_transfer(_: aiohttp.ClientSession) -> BankTransfer:
    """Create the adapter from environment variables. Raises `CannotServe`."""
    instructions = os.environ.get("BANK_TRANSFER_INSTRUCTIONS", "").strip()
    if not 0 < len(instructions) <= _INSTRUCTIONS_CHARS_MAX:
        raise CannotServe(
            "invalid_setting",
            f"Set BANK_TRANSFER_INSTRUCTIONS to your bank details (at most {_INSTRUCTIONS_CHARS_MAX} characters)",
        )
    days = _int_from_env("BANK_TRANSFER_DAYS", TRANSFER_DAYS, _TRANSFER_DAYS_MAX)
    return BankTransfer(instructions, days, _int_from_env("BANK_TRANSFER_MAX", AMOUNT_MAX, AMOUNT_MAX))


def open_cash_on_delivery(_: aiohttp.ClientSession) -> CashOnDelivery:
    """Create the adapter from environment variables. Raises `CannotServe`."""
    return CashOnDelivery(_int_from_env("CASH_ON_DELIVERY_MAX", 0, AMOUNT_MAX))


def _int_from_env(variable: str, default: int, maximum: int) -> int:
    if not (text := os.environ.get(variable)):
        return default
    if not (text.isdecimal() and 1 <= int(text) <= maximum):
        raise CannotServe("invalid_setting", f"{variable} must be a whole number from 1 to {maximum}")
    return int(text)
