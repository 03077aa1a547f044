"""The shop's HTTP adapter for the sandbox provider, and a model for other adapters.

    python -m services orders --provider demo.sandbox.adapter:open_sandbox

The shop and the sandbox share SANDBOX_PSP_API_KEY and SANDBOX_PSP_WEBHOOK_SECRETS (a space-separated list). See
`services/shared/private_files.py` for how they are loaded.

| response | meaning |
|---|---|
| 2xx with a valid body | a result |
| 4xx with the provider's own error body | `ProviderRefused`: no effect. 401, 403 and 429 are retryable |
| 408, or 4xx without such a body | `ProviderUnknown`: the response may come from a proxy |
| anything else, or no response | `ProviderUnknown`. For simplicity, this includes failure to connect |

The adapter never retries. aiohttp itself resends a GET if a pooled connection turns out to be dead, but never a POST.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import quote

import aiohttp
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from demo.sandbox import SANDBOX_URL
from services.contracts.orders import HoldReason, PaymentFlow
from services.orders.providers.provider import (
    LIST_MAX,
    Ability,
    AccountFault,
    Authorise,
    Capture,
    Charge,
    ChargeEntry,
    DeclineCode,
    Declined,
    InvalidWebhook,
    Lookup,
    Method,
    News,
    Pending,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    RefundEntry,
    RequiresAction,
    Result,
    Succeeded,
    Void,
    Webhook,
    WebhookEvent,
    is_request_key,
    payment_key,
)
from services.shared.events import signatures
from services.shared.private_files import Reloadable, current_value, reloading_secret
from services.shared.strict_json import decode_strictly

# A bank takes one or two seconds to authorise, and rarely five. After ten seconds most customers have given up.
TIMEOUT_S: Final = 10.0
CONNECT_TIMEOUT_S: Final = 3.0  # allows for one lost SYN packet, which is retransmitted after a second
RESPONSE_BYTES_MAX: Final = 256 * 1024  # a full page of results is about 40 KiB

_AMBIGUOUS_STATUS: Final = 408  # "request timeout" may come from a proxy
# 429 is rate limiting. After 401 or 403, the same request succeeds once the operator fixes the API key.
_RETRYABLE_STATUSES: Final = (401, 403, 429)
_ACCOUNT_FAULTS: Final = {401: AccountFault.KEY_REJECTED}
# Events that resolve a pending charge or refund.
_RESULT_EVENTS: Final = ("charge.authorised", "charge.captured", "charge.declined", "refund.succeeded", "refund.failed")

CARD: Final = Method(
    name="sandbox",
    title="Test card",
    flow=PaymentFlow.TOKEN,
    abilities=frozenset(Ability),
    keys_kept_ms=24 * 3_600_000,
    same_books=frozenset({"sandbox", "sandbox_page", "sandbox_qr"}),
    is_test=True,
)
# Like most real providers, these two have a minimum amount. QR payments do not support deferred capture.
PAGE: Final = replace(
    CARD,
    name="sandbox_page",
    title="Test payment page",
    flow=PaymentFlow.REDIRECT,
    least={"": 50},
)
QR_CODE: Final = replace(
    PAGE,
    name="sandbox_qr",
    title="Test QR code",
    flow=PaymentFlow.QR,
    abilities=PAGE.abilities - {Ability.CAPTURE_LATER},
)
_MODES: Final = {PaymentFlow.REDIRECT: "page", PaymentFlow.QR: "qr"}


class _Charge(Struct, frozen=True):
    """The fields of the provider's charge that the adapter uses."""

    id: str
    key: str
    status: str
    currency: str
    authorised: int
    captured: int
    refunded: int
    decline_code: str
    action_url: str
    charged_back: int = 0
    lost: int = 0
    mode: str = "token"


class _Refund(Struct, frozen=True):
    id: str
    key: str
    charge: str
    amount: int
    currency: str
    status: str


class _Operation(Struct, frozen=True):
    kind: str
    http_status: int
    charge: _Charge | None
    refund: _Refund | None


class _ErrorDetail(Struct, frozen=True):
    code: str
    message: str


class _Error(Struct, frozen=True):
    error: _ErrorDetail


class _Charges(Struct, frozen=True):
    data: list[_Charge]


class _Refunds(Struct, frozen=True):
    data: list[_Refund]


class _Event(Struct, frozen=True):
    id: str
    type: str
    key: str
    charge: str
    created_ms: int
    charge_key: str = ""
    in_answer: bool = False


_event_decoder = msgspec.json.Decoder(_Event)
T = TypeVar("T")


class SandboxProvider:
    """Implements `Provider` and `Books`. The caller is responsible for closing the session."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        url: str,
        api_key: Reloadable[str],
        webhook_secrets: Reloadable[Sequence[str]],
        *,
        timeout_s: float = TIMEOUT_S,
        method: Method = CARD,
    ) -> None:
        """`url` is the provider's base URL. Raises ValueError if the webhook secrets are missing or malformed."""
        if not [signatures.decode_secret(secret) for secret in current_value(webhook_secrets)]:
            raise ValueError("at least one webhook secret is required")
        self.method = method
        self._session = session
        self._url = url.rstrip("/")
        self._api_key = api_key
        self._secrets = webhook_secrets
        self._timeout = aiohttp.ClientTimeout(total=timeout_s, connect=min(timeout_s, CONNECT_TIMEOUT_S))

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        body = {
            "amount": request.amount,
            "currency": request.currency,
            "token": request.token,
            "reference": request.reference,
            "return_url": request.return_url,
            "capture": request.capture,
        }
        if self.method.flow in _MODES:
            body["mode"] = _MODES[self.method.flow]
        return await self._post_operation("/v1/charges", request.key, body, traceparent)

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result:
        body = {"amount": request.amount, "currency": request.currency}
        return await self._post_operation(_path(request.charge, "captures"), request.key, body, traceparent)

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result:
        if not request.charge:
            return await self._post_operation(
                "/v1/voids", request.key, {"payment": payment_key(request.key)}, traceparent
            )
        return await self._post_operation(_path(request.charge, "void"), request.key, {}, traceparent)

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result:
        body = {"amount": request.amount, "currency": request.currency}
        return await self._post_operation(_path(request.charge, "refunds"), request.key, body, traceparent)

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        status, raw = await self._send("GET", "/v1/operations", traceparent, parameters={"key": lookup.key})
        if status == 404 and _decode_error(raw) is not None:
            return None
        if status != 200:
            raise ProviderUnknown(
                "lookup_failed", f"the lookup failed with status {status}", account_fault=_ACCOUNT_FAULTS.get(status)
            )
        operation = _decode(raw, _Operation)
        if operation.http_status >= 400:
            return None
        return _to_result(operation)

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        try:
            signatures.verify(headers, current_value(self._secrets), body, now_s)
            event = decode_strictly(_event_decoder, body)
        except signatures.BadSignature as error:
            raise InvalidWebhook(error.code, str(error)) from None
        except msgspec.DecodeError as error:
            raise InvalidWebhook("body_invalid", str(error)[:200]) from None
        # Operations made manually at the provider have a key that is not ours, so fall back to the charge's key. If
        # that is not ours either, the charge belongs to another application using the same account.
        key = event.key if is_request_key(event.key) else event.charge_key
        if not is_request_key(key):
            return Webhook()
        event_kind = News.CHANGE
        if key == event.key and (event.in_answer or event.type in _RESULT_EVENTS):
            event_kind = News.ANSWER if event.in_answer else News.RESULT
        warning = HoldReason.FRAUD_WARNING if event.type == "charge.fraud_warning" else None
        return Webhook((WebhookEvent(event.id, event.type, key, event.charge, event.created_ms, event_kind, warning),))

    async def charges(self, after: str = "") -> list[ChargeEntry]:
        page = await self._list("/v1/charges", after, _Charges)
        return [ChargeEntry(charge.key, _to_charge(charge)) for charge in page.data]

    async def refunds(self, after: str = "") -> list[RefundEntry]:
        page = await self._list("/v1/refunds", after, _Refunds)
        return [
            RefundEntry(refund.id, refund.key, refund.charge, refund.amount, refund.currency, refund.status)
            for refund in page.data
        ]

    async def _post_operation(self, path: str, key: str, body: dict[str, Any], traceparent: str | None) -> Result:
        status, raw = await self._send("POST", path, traceparent, key=key, body=msgspec.json.encode(body))
        if 200 <= status < 300:
            return _to_result(_decode(raw, _Operation))
        error = _decode_error(raw)
        if 400 <= status < 500 and status != _AMBIGUOUS_STATUS and error is not None:
            raise ProviderRefused(
                error.code,
                error.message,
                is_retryable=status in _RETRYABLE_STATUSES,
                account_fault=_ACCOUNT_FAULTS.get(status),
            )
        raise ProviderUnknown("provider_failed", f"the provider responded with {status}")

    async def _list(self, path: str, after: str, body_type: type[T]) -> T:
        parameters = {"limit": str(LIST_MAX), "starting_after": after}
        status, raw = await self._send("GET", path, None, parameters=parameters)
        if status != 200:
            raise ProviderUnknown("lookup_failed", f"the list request failed with status {status}")
        return _decode(raw, body_type)

    async def _send(
        self,
        method: str,
        path: str,
        traceparent: str | None,
        *,
        parameters: dict[str, str] | None = None,
        key: str = "",
        body: bytes | None = None,
    ) -> tuple[int, bytes]:
        headers = {"Authorization": f"Bearer {current_value(self._api_key)}", "Accept-Encoding": "identity"}
        if key:
            headers |= {"Idempotency-Key": key, "Content-Type": "application/json"}
        if traceparent is not None:
            headers["traceparent"] = traceparent
        try:
            async with self._session.request(
                method,
                self._url + path,
                params=parameters,
                data=body,
                headers=headers,
                timeout=self._timeout,
                allow_redirects=False,  # a redirect could leak the API key
            ) as response:
                return response.status, await _read_limited(response)
        except TimeoutError:
            raise ProviderUnknown("timeout", f"no response within {self._timeout.total:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            raise ProviderUnknown("connection_lost", str(error)[:200] or type(error).__name__) from None


async def _read_limited(response: aiohttp.ClientResponse) -> bytes:
    chunks = []
    size = 0
    async for chunk in response.content.iter_any():
        chunks.append(chunk)
        size += len(chunk)
        if size > RESPONSE_BYTES_MAX:
            raise ProviderUnknown("answer_too_large", f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
    return b"".join(chunks)


def _path(charge: str, operation: str) -> str:
    return f"/v1/charges/{quote(charge, safe='')}/{operation}"


def _decode(raw: bytes, body_type: type[T]) -> T:
    """Decode a response body. Raises `ProviderUnknown` if it is malformed, since the outcome is then unknown."""
    try:
        return msgspec.json.decode(raw, type=body_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProviderUnknown("answer_invalid", str(error)[:200]) from None


def _decode_error(raw: bytes) -> _ErrorDetail | None:
    try:
        return msgspec.json.decode(raw, type=_Error).error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def _to_charge(charge: _Charge) -> Charge:
    try:
        return Charge(
            charge.id,
            charge.currency,
            charge.authorised,
            charge.captured,
            charge.refunded,
            charge.status in ("voided", "expired"),
            charge.charged_back,
            charge.lost,
        )
    except ValueError as error:
        raise ProviderUnknown("answer_invalid", str(error)) from None


def _to_result(operation: _Operation) -> Result:
    charge = operation.charge
    refund = operation.refund
    if charge is None and operation.kind == "void":  # the void arrived before its payment
        return Succeeded(Charge("", "", 0, 0, 0, is_voided=True))
    if charge is None or (operation.kind == "refund") != (refund is not None):
        raise ProviderUnknown("answer_invalid", f"the {operation.kind} response lacks its charge or refund")
    if refund is not None:
        return _refund_result(charge, refund)
    if operation.kind == "authorise":
        return _authorisation_result(charge)
    return Succeeded(_to_charge(charge))  # captures and voids are never pending in the sandbox


def _authorisation_result(charge: _Charge) -> Result:
    if charge.authorised > 0:  # even if it has since been captured or voided
        return Succeeded(_to_charge(charge))
    if charge.status == "declined":
        return Declined(_decline_code(charge.decline_code), charge.decline_code, charge.id)
    if charge.status == "voided":
        return Declined(DeclineCode.VOIDED, charge.status, charge.id)
    if charge.status == "requires_action" and charge.action_url:
        if charge.mode == "qr":
            return RequiresAction(charge.id, qr=charge.action_url)
        return RequiresAction(charge.id, charge.action_url)
    if charge.status == "pending":
        return Pending(charge.id)
    raise ProviderUnknown("answer_invalid", f"unknown charge status: {charge.status[:50]}")


def _refund_result(charge: _Charge, refund: _Refund) -> Result:
    if refund.status == "succeeded":
        return Succeeded(_to_charge(charge), refund.id, refund.amount)
    if refund.status == "pending":
        return Pending(charge.id, refund.id, refund.amount)
    if refund.status == "failed":
        return Declined(DeclineCode.REFUND_FAILED, refund.status, charge.id)
    raise ProviderUnknown("answer_invalid", f"unknown refund status: {refund.status[:50]}")


def _decline_code(code: str) -> DeclineCode:
    try:
        return DeclineCode(code)
    except ValueError:
        return DeclineCode.OTHER


class SandboxSecrets(NamedTuple):
    """Getters that return each secret's current value."""

    api_key: Callable[[], str]
    webhook_secrets: Callable[[], list[str]]


def sandbox_secrets() -> SandboxSecrets:
    """Return the secrets that the shop and the sandbox share. Raises `kvstore.StartupError`."""
    return SandboxSecrets(
        reloading_secret("SANDBOX_PSP_API_KEY", str), signatures.configured_secrets("SANDBOX_PSP_WEBHOOK_SECRETS")
    )


def open_sandbox(session: aiohttp.ClientSession, url: str = "", method: Method = CARD) -> SandboxProvider:
    """Return an adapter for the sandbox at `url` (default: SANDBOX_PSP_URL). Raises `kvstore.StartupError`."""
    url = url or os.environ.get("SANDBOX_PSP_URL") or SANDBOX_URL
    return SandboxProvider(session, url, *sandbox_secrets(), method=method)


open_sandbox_page: Final = partial(open_sandbox, method=PAGE)
open_sandbox_qr: Final = partial(open_sandbox, method=QR_CODE)
