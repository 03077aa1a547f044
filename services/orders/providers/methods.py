"""The configured payment methods, and validation of the customer's choice."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Sequence
from typing import Final

import aiohttp
from aiohttp import web

from services.contracts import credit
from services.contracts.orders import CaptureMode, PaymentFlow, PaymentMethodBody
from services.orders.providers.loading import ProviderFactory, by_name
from services.orders.providers.provider import Ability, Method, Provider
from services.shared.http.connections import create_connector
from services.shared.problems import Problem, field_problem, unusable_value

_LOCALHOST: Final = re.compile(r"https?://(localhost|127\.0\.0\.1|\[::1\])(:[0-9]+)?")


def _origin(url: str) -> str:
    """Return a URL's scheme, host and port, treating all localhost origins as the same.

    User info is kept, so that `https://shop.example@evil.example` does not match the origin that it imitates.
    """
    origin = re.split(r"(?<![:/])[/?#]", url, maxsplit=1)[0].lower()
    default_port = ":443" if origin.startswith("https:") else ":80"
    return "http://localhost" if _LOCALHOST.fullmatch(origin) else origin.removesuffix(default_port)


class PaymentMethods:
    """The payment methods of one process. `providers` is populated when the application starts.

    A `return_url` must share its origin with one of `shop_urls`. Otherwise an attacker could redirect customers from
    the real payment page to a phishing site.
    """

    def __init__(self, factories: Sequence[ProviderFactory], shop_urls: Sequence[str]) -> None:
        self._factories = factories
        self._origins = frozenset(map(_origin, shop_urls))
        self.providers: dict[str, Provider] = {}
        self.longest_pay_within_ms = 0

    async def running(self, _: web.Application) -> AsyncIterator[None]:
        """Create the providers and manage their shared HTTP client. This is an aiohttp `cleanup_ctx` handler."""
        async with aiohttp.ClientSession(connector=create_connector(), cookie_jar=aiohttp.DummyCookieJar()) as session:
            self.providers = by_name(factory(session) for factory in self._factories)
            self.longest_pay_within_ms = max(
                (provider.method.pay_within_ms for provider in self.providers.values()), default=0
            )
            yield

    def offered(self, amount: int | None = None, currency: str = "") -> list[PaymentMethodBody]:
        """Return the methods that accept `amount` minor units, or all methods if it is None, in configuration order."""
        methods = (provider.method for provider in self.providers.values())
        return [
            PaymentMethodBody(method.name, method.title, method.flow, method.pay_within_ms // 1000 or None)
            for method in methods
            if amount is None or amount in method.amounts(currency)
        ]

    def get_flow(self, name: str) -> PaymentFlow | None:
        """Return the named provider's flow, or None if there is no such provider. An empty name selects the first."""
        provider = self.providers.get(name) if name else next(iter(self.providers.values()), None)
        return None if provider is None else provider.method.flow

    def check_credit(self, *, is_needed: bool) -> None:
        """Raise `Problem` `payment_method_unavailable` if a refund needs store credit and it is disabled."""
        if is_needed and credit.PROVIDER not in self.providers:
            raise Problem("payment_method_unavailable", "Store credit is not enabled: refund the payment instead")

    def select(self, name: str, token: str, capture: CaptureMode, return_url: str | None, pointer: str = "") -> Method:
        """Validate the payment options and return the named method. An empty name selects the first.

        `pointer` is the JSON pointer to the payment in the request body. Raises `Problem`:
        `payment_method_unavailable`, `unusable_value`.
        """
        provider = self.providers.get(name) if name else next(iter(self.providers.values()), None)
        if provider is None:
            code = "payment_method_unavailable"
            raise field_problem(
                f"{pointer}/provider", code, "The shop does not offer this payment method", problem=code
            )
        method = provider.method
        if bool(token) is not (method.flow is PaymentFlow.TOKEN):
            detail = f"A payment with {method.name} {'does not accept a' if token else 'requires a'} token"
            raise unusable_value(f"{pointer}/token", "invalid_value", detail)
        if capture is CaptureMode.MANUAL and (method.flow.is_manual or Ability.CAPTURE_LATER not in method.abilities):
            raise unusable_value(
                f"{pointer}/capture", "invalid_value", f"{method.name} does not support manual capture"
            )
        if method.needs_return_url and not return_url:
            detail = f"A payment with {method.name} requires a return URL"
            raise unusable_value(f"{pointer}/return_url", "invalid_value", detail)
        if return_url and _origin(return_url) not in self._origins:
            detail = "This URL does not belong to the shop. The owner can allow it with SHOP_URL or --return-origin"
            raise unusable_value(f"{pointer}/return_url", "invalid_value", detail)
        return method
