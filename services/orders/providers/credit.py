"""Store credit as a payment method, with the user service as the provider (`services/users/credit.py`).

A payment places a hold on the credit, which is captured when the order is confirmed, or released if the order ends
first. The user service retains idempotency keys forever, so every request can be retried.

| variable | meaning |
|---|---|
| STORE_CREDIT_URL | the URL of the user service |
| STORE_CREDIT_SECRET | the shared secret that signs requests and responses |

A response is trusted only if it is signed for this exact request. Anything else raises `ProviderUnknown`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from secrets import token_hex
from typing import Final

import aiohttp
import msgspec

from services.contracts.credit import (
    PROVIDER,
    REQUESTS_PATH,
    SECRET_VARIABLE,
    CreditOperation,
    CreditRefusal,
    CreditRequest,
    CreditResult,
    response_id,
)
from services.contracts.orders import PaymentFlow
from services.orders.providers.provider import (
    Ability,
    Authorise,
    Capture,
    Charge,
    DeclineCode,
    Declined,
    InvalidWebhook,
    Lookup,
    Method,
    Operation,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    Result,
    Succeeded,
    Void,
    Webhook,
    parts_of_key,
    payment_key,
)
from services.shared.events.signatures import BadSignature, configured_secrets, sign, verify
from services.shared.http.retries import retry_repeatable
from services.shared.local_shop import USERS_URL
from services.shared.serving.serve import check_service_url
from services.shared.store.ids import ID_MAX
from services.shared.store.records import encode

METHOD: Final = Method(
    name=PROVIDER,
    title="Store credit",
    flow=PaymentFlow.ACCOUNT,
    abilities=frozenset({Ability.CAPTURE_LATER, Ability.VOID_UNSEEN}),
    keys_kept_ms=ID_MAX,  # forever
)
_TIMEOUT_S: Final = 10.0  # longer than an election in the user service's store
_RESPONSE_BYTES_MAX: Final = 4096  # a typical response is about 200 bytes
_DECLINES: Final = {
    CreditRefusal.NOT_ENOUGH: (DeclineCode.INSUFFICIENT_CREDIT, "The store credit does not cover the whole amount"),
    CreditRefusal.RELEASED: (DeclineCode.VOIDED, "The payment was withdrawn"),
    CreditRefusal.NO_ACCOUNT: (DeclineCode.OTHER, "Store credit needs an account"),
    CreditRefusal.ACCOUNT_BLOCKED: (DeclineCode.OTHER, "The account is blocked"),
}


class StoreCredit:
    """A `Provider` that can also grant credit. The caller closes the session."""

    method = METHOD

    def __init__(self, session: aiohttp.ClientSession, url: str, secrets: Callable[[], Sequence[str]]) -> None:
        self._session = session
        self._url = url.rstrip("/") + REQUESTS_PATH
        self._secrets = secrets

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        hold = CreditRequest(request.key, CreditOperation.HOLD, request.amount, request.currency, request.user_id)
        return await self._execute(hold, traceparent)

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result:
        capture = CreditRequest(request.key, CreditOperation.CAPTURE, request.amount, request.currency)
        return await self._execute(capture, traceparent)

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result:
        return await self._execute(CreditRequest(request.key, CreditOperation.RELEASE), traceparent)

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result:
        refund = CreditRequest(request.key, CreditOperation.REFUND, request.amount, request.currency)
        return await self._execute(refund, traceparent)

    async def grant(self, user_id: int, request: Refund, *, traceparent: str | None = None) -> Result:
        """Grant a user store credit instead of refunding the original payment. Raises the same errors as `refund`."""
        grant = CreditRequest(request.key, CreditOperation.GRANT, request.amount, request.currency, user_id)
        return await self._execute(grant, traceparent)

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        return _to_result(lookup.key, await self._send(CreditRequest(lookup.key), traceparent))

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        raise InvalidWebhook("no_webhooks", "This payment method has no webhooks")

    async def _execute(self, request: CreditRequest, traceparent: str | None) -> Result:
        response = await self._send(request, traceparent)
        result = _to_result(request.key, response)
        if result is None:
            raise ProviderRefused(
                response.refusal or "refused", f"The user service rejected the {request.operation} request"
            )
        return result

    async def _send(self, request: CreditRequest, traceparent: str | None) -> CreditResult:
        request_id = token_hex(16)
        body = encode(request)
        secrets = self._secrets()
        headers = {"Content-Type": "application/json", **sign(secrets, request_id, body, time.time())}
        if traceparent:
            headers["traceparent"] = traceparent
        try:
            async with self._session.post(
                self._url,
                data=body,
                headers=headers,
                allow_redirects=False,
                middlewares=[retry_repeatable],
                timeout=aiohttp.ClientTimeout(_TIMEOUT_S),
            ) as response:
                if response.status != 200 or not 0 < (response.content_length or 0) <= _RESPONSE_BYTES_MAX:
                    advice = f"check its --store-credit and {SECRET_VARIABLE}. After a restore, run reconcile-credit"
                    raise ProviderUnknown("bad_status", f"The user service returned {response.status}: {advice}")
                content = await response.read()
            if verify(response.headers, secrets, content, time.time()) != response_id(request_id):
                raise ProviderUnknown("bad_answer", "The response belongs to another request")
            return msgspec.json.decode(content, type=CreditResult)
        except (aiohttp.ClientError, OSError) as error:
            raise ProviderUnknown("no_answer", f"The user service did not respond: {error!r}") from error
        except (BadSignature, msgspec.DecodeError) as error:
            raise ProviderUnknown("bad_answer", f"The response is not from the user service: {error}") from error


def _to_result(key: str, response: CreditResult) -> Result | None:
    """Convert a response to a `Result`, or return None if the request was rejected or never received.

    A charge's id is the key of its hold, and a refund's id is its own key.
    """
    charge_id = payment_key(key)
    operation = parts_of_key(key)[2]
    hold = response.hold
    if not response.is_done:
        is_declined = operation is Operation.AUTHORISE and response.refusal in _DECLINES
        return Declined(*_DECLINES[response.refusal], charge_id) if response.refusal and is_declined else None
    if hold is None:  # a grant, or the release of a hold that has not arrived
        charge = Charge(charge_id, "", 0, 0, 0, is_voided=operation is Operation.VOID)
    else:
        charge = Charge(charge_id, hold.currency, hold.amount, hold.captured, hold.refunded, hold.is_released)
    return Succeeded(charge, key, response.amount) if operation is Operation.REFUND else Succeeded(charge)


def open_store_credit(session: aiohttp.ClientSession) -> StoreCredit:
    """Create the adapter from environment variables. Raises `CannotServe` or `kvstore.StartupError`."""
    url = os.environ.get("STORE_CREDIT_URL") or USERS_URL
    check_service_url("STORE_CREDIT_URL", url, insecure=True)  # messages are signed, and contain only ids and amounts
    return StoreCredit(session, url, configured_secrets(SECRET_VARIABLE))
