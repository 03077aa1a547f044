"""The payment providers of a process of the order service, and the customer's choice of one of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

import aiohttp
from aiohttp import web

from services.contracts.orders import CaptureMode, PaymentFlow, PaymentMethodBody
from services.orders.payments.loading import OpenProvider, by_name
from services.orders.payments.provider import Ability, Method, Provider
from services.shared.problems import field_problem, unusable_value
from services.shared.web.connections import outgoing


class PaymentMethods:
    """The ways to pay. One per process. `providers` has them by name while the application runs."""

    def __init__(self, to_open: Sequence[OpenProvider]) -> None:
        self._to_open = to_open
        self.providers: dict[str, Provider] = {}
        self.longest_pay_within_ms = 0

    async def running(self, _: web.Application) -> AsyncIterator[None]:
        """Open the providers with an HTTP client, and close the client at the end. For aiohttp's `cleanup_ctx`."""
        async with aiohttp.ClientSession(connector=outgoing(), cookie_jar=aiohttp.DummyCookieJar()) as session:
            self.providers = by_name(open_provider(session) for open_provider in self._to_open)
            self.longest_pay_within_ms = max((one.method.pay_within_ms for one in self.providers.values()), default=0)
            yield

    def offered(self, amount: int, currency: str) -> list[PaymentMethodBody]:
        """Return the ways to pay an amount of minor units, in the order in which the deployment names them."""
        methods = (provider.method for provider in self.providers.values())
        return [
            PaymentMethodBody(one.name, one.title, one.flow, one.pay_within_ms // 1000 or None)
            for one in methods
            if amount in one.amounts(currency)
        ]

    def takes_cards(self, name: str) -> bool:
        """Return whether a payment with the provider of this name, or with the first one, counts as a card."""
        provider = self.providers.get(name) if name else next(iter(self.providers.values()), None)
        return provider is not None and provider.method.flow.takes_cards

    def chosen(self, name: str, token: str, capture: CaptureMode, return_url: str | None, pointer: str = "") -> Method:
        """Return the method of this name, or without a name the first one. `pointer` is the place of the payment in the
        request. Raises `Problem`: `payment_method_unavailable`, `unusable_value`."""
        provider = self.providers.get(name) if name else next(iter(self.providers.values()), None)
        if provider is None:
            code = "payment_method_unavailable"
            raise field_problem(f"{pointer}/provider", code, "The shop does not offer this way to pay", problem=code)
        method = provider.method
        if bool(token) is not (method.flow is PaymentFlow.TOKEN):
            detail = f"A payment with {method.name} {'takes no' if token else 'needs a'} token"
            raise unusable_value(f"{pointer}/token", "invalid_value", detail)
        if capture is CaptureMode.MANUAL and (method.flow.is_by_hand or Ability.CAPTURE_LATER not in method.abilities):
            raise unusable_value(f"{pointer}/capture", "invalid_value", f"{method.name} cannot capture later")
        if method.needs_return_url and not return_url:
            detail = f"A payment with {method.name} needs the address to which the customer comes back"
            raise unusable_value(f"{pointer}/return_url", "invalid_value", detail)
        return method
