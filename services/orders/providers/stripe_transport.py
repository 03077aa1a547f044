"""Sends the Stripe SDK's requests, decodes the responses, and classifies the errors.

| error response to a write | exception |
|---|---|
| 400, 402 or 404 with a Stripe error body | `ProviderRefused`, except for idempotency errors |
| 401, 403 or 429 with a Stripe error body | `ProviderRefused`, retryable |
| anything else, or no response | `ProviderUnknown`, as for every failed read |
"""

from __future__ import annotations

import re
import urllib.request
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeVar

import aiohttp
import msgspec
import stripe
from msgspec import Struct
from yarl import URL

import kvstore
from services.orders.providers.provider import LIST_MAX, AccountFault, ProviderRefused, ProviderUnknown
from services.orders.providers.stripe_objects import ItemT, Page

RESPONSE_BYTES_MAX: Final = 4 * 1024 * 1024  # a page of 100 intents with their charges is under 1 MiB
PAGES_MAX: Final = 1000  # listing this many pages takes a few minutes, and about 30 MB for the keys
_TEST_OBJECT: Final = re.compile(r"a similar object exists in test mode|\bcs_test_")
_ACCOUNT_FAULTS: Final = {401: AccountFault.KEY_REJECTED, 403: AccountFault.PERMISSION_MISSING}
# A visitor chooses a payment's amount, email address and return URL.
_INPUT_ERROR_CODES: Final = ("amount_too_small", "amount_too_large", "email_invalid", "url_invalid")
_INPUT_PARAMETERS: Final = ("line_items[0][price_data][unit_amount]", "customer_email", "success_url", "cancel_url")

T = TypeVar("T")
ListMethod = Callable[[Any], Awaitable[stripe.StripeObject]]


class Transport(stripe.HTTPClient):
    """An HTTP client for the Stripe SDK. Unlike the default one, it ignores redirects and limits the response size."""

    name = "aiohttp"

    def __init__(self, session: aiohttp.ClientSession, api_url: str, timeout_s: float) -> None:
        super().__init__()
        self._session = session
        self._timeout = aiohttp.ClientTimeout(total=timeout_s)
        self._proxy_url = _proxy_for(URL(api_url))

    async def request_async(
        self, method: str, url: str, headers: Mapping[str, str], post_data: Any = None
    ) -> tuple[bytes, int, Mapping[str, str]]:
        body = bytearray()
        try:
            async with self._session.request(
                method,
                url,
                headers=headers,
                data=post_data,
                timeout=self._timeout,
                allow_redirects=False,
                proxy=self._proxy_url,
            ) as response:
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > RESPONSE_BYTES_MAX:
                        raise ProviderUnknown("answer_too_large", f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
        except TimeoutError:
            raise ProviderUnknown("timeout", f"no response within {self._timeout.total:g} s") from None
        except aiohttp.ClientResponseError as error:  # its full text would include the proxy's password
            raise ProviderUnknown("connection_lost", f"{error.status} {error.message}"[:200]) from None
        except (aiohttp.ClientError, OSError) as error:
            raise ProviderUnknown("connection_lost", str(error)[:200] or type(error).__name__) from None
        decode(body, dict)  # the SDK assumes a JSON object
        if not 200 <= response.status < 300:
            raise ApiError(response.status, decode(body, _ErrorBody).error, response.headers)
        return bytes(body), response.status, response.headers


def _proxy_for(url: URL) -> URL | None:
    """Return the proxy that HTTPS_PROXY and NO_PROXY select for `url`, if any. Raises `kvstore.StartupError`.

    aiohttp's `trust_env` would apply to every user of the shared session, and would add credentials from ~/.netrc.
    """
    address = urllib.request.getproxies_environment().get("https")
    if not address or url.scheme != "https" or urllib.request.proxy_bypass(f"{url.host}:{url.port}"):
        return None
    with suppress(ValueError):
        proxy = URL(address if "://" in address else f"http://{address}")
        f"{proxy.user}{proxy.password}".encode("latin-1")  # as aiohttp will
        if proxy.host and proxy.scheme in ("http", "https") and not proxy.fragment and ":" not in (proxy.user or ""):
            return proxy
    raise kvstore.StartupError(
        "HTTPS_PROXY must be the URL of an HTTP proxy, such as http://proxy.example:3128. Percent-encode any "
        "punctuation in its password"
    )


class _Error(Struct, frozen=True):
    type: str
    code: str | None = None
    message: str | None = None
    param: str | None = None

    @property
    def is_about_account(self) -> bool:
        """Whether the account is at fault, as in "Your account cannot currently make live charges".

        Such errors often lack a code. Those about a customer's input have a code or name a parameter.
        """
        if (self.message or "").startswith("No valid payment method types"):  # none is activated for the currency
            return True
        if self.code or self.param:
            return self.code in ("account_invalid", "testmode_charges_only")
        return "account" in (word.rstrip(".,") for word in (self.message or "").lower().split())

    @property
    def is_about_input(self) -> bool:
        """Whether Stripe rejects a value that a visitor chose."""
        if self.code in ("parameter_unknown", "parameter_missing"):  # the adapter chooses the names
            return False
        return self.code in _INPUT_ERROR_CODES or self.param in _INPUT_PARAMETERS


class _ErrorBody(Struct, frozen=True):
    error: _Error


class ApiError(ProviderUnknown):
    """An error response from Stripe. `send_write` converts it to `ProviderRefused` where appropriate."""

    def __init__(self, status: int, error: _Error, headers: Mapping[str, str]) -> None:
        message = re.sub(r"\S+@\S+", "(email)", (error.message or error.type)[:1000])  # redacted for logging
        message = re.sub(r"\b[rs]k_\S+", "(key)", message)
        detail = f"Stripe responded with {status}: {message[:300]}"
        super().__init__("provider_failed", detail, account_fault=_ACCOUNT_FAULTS.get(status))
        self.status = status
        self.error = error
        self.is_replayed = headers.get("Idempotent-Replayed") == "true"

    @property
    def is_missing_test_object(self) -> bool:
        """Whether the key cannot see an object that is in test mode. Stripe has no separate error code for this."""
        return self.error.code == "resource_missing" and _TEST_OBJECT.search(self.error.message or "") is not None


def decode(raw: bytes | bytearray | str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProviderUnknown("answer_invalid", str(error)[:200]) from None


async def send_read(request: Awaitable[stripe.StripeObject], kind: type[T]) -> T:
    """Await a request and decode its response. Raises only `ProviderUnknown`."""
    try:
        response = (await request).last_response
    except stripe.StripeError as error:
        raise ProviderUnknown("answer_invalid", str(error)[:200]) from None
    assert response is not None
    return decode(response.body, kind)


async def send_write(request: Awaitable[stripe.StripeObject], kind: type[T]) -> T:
    """Await a write request and decode its response. Raises `ProviderRefused` or `ProviderUnknown`."""
    try:
        return await send_read(request, kind)
    except ApiError as failure:
        is_retryable = failure.status in (401, 403, 429)
        if is_retryable or (failure.status in (400, 402, 404) and failure.error.type != "idempotency_error"):
            is_inactive = not is_retryable and failure.error.is_about_account
            fault = AccountFault.NOT_ACTIVATED if is_inactive else failure.account_fault
            code = failure.error.code or "refused"
            is_unexpected = not (is_retryable or is_inactive or failure.error.is_about_input)
            raise ProviderRefused(
                code, failure.detail, is_retryable=is_retryable, account_fault=fault, is_unexpected=is_unexpected
            ) from None
        raise


async def fetch_page(list_method: ListMethod, kind: type[Page[ItemT]], after: str, **filters: object) -> Page[ItemT]:
    return await send_read(
        list_method({"limit": LIST_MAX, **filters, **({"starting_after": after} if after else {})}), kind
    )


async def iter_pages(
    list_method: ListMethod, kind: type[Page[ItemT]], after: str = "", **filters: object
) -> AsyncGenerator[list[ItemT], None]:
    """Yield the pages of a list, newest first. Raises `ProviderUnknown`."""
    for _ in range(PAGES_MAX):
        page = await fetch_page(list_method, kind, after, **filters)
        yield page.data
        if not (after := page.after):
            return
    raise ProviderUnknown("list_too_long", f"a Stripe list exceeds {PAGES_MAX} pages")
