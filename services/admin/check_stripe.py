"""Checks a Stripe account's key and webhook without moving money, so it is safe with a live key.

Expiring an unpaid Checkout Session makes Stripe send a webhook, which the shop verifies and then ignores. The event's
`pending_webhooks` drops to zero once every webhook has accepted it. It is also zero if there is no webhook, so it
counts only if the account has one for the shop.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import click

from services.orders.providers.contract_tests import ContractBroken
from services.orders.providers.provider import Authorise, Operation, RequiresAction, Void, request_key
from services.orders.providers.stripe import EVENTS, StripeProvider
from services.shared.store.ids import ID_MAX

_WEBHOOK_PATH: Final = "/v1/webhooks/stripe"
# Wait for a minute. A webhook normally arrives within seconds, and Stripe retries a failed one much later.
_POLLS_MAX: Final = 30
_POLL_INTERVAL_S: Final = 2.0

Step = Callable[[], Awaitable[str | None]]
"""Returns None if it passes or a reason if it is skipped, and raises if it fails, as the contract tests do."""


class AccountCheck:
    """One run of the check. `provider` comes from `StripeProvider.for_checks`, and `amount` is in minor units."""

    def __init__(self, provider: StripeProvider, amount: int, currency: str) -> None:
        self._provider = provider
        self._amount = amount
        self._currency = currency
        self._expired_session = ""
        self._has_webhook = False

    def steps(self) -> Iterator[tuple[str, Step]]:
        """Yield each step with its title, in the order in which they must run."""
        yield "create and expire a Checkout Session", self._create_and_expire_session
        for name, read_list in self._provider.list_readers().items():
            yield f"read {name}", partial(_read, read_list)
        yield "webhook is configured", self._find_webhook
        yield "webhook is accepted", self._wait_for_delivery

    async def _create_and_expire_session(self) -> None:
        order_id = 1 + secrets.randbelow(ID_MAX - 1)
        request = Authorise(
            key=request_key(order_id, 1, Operation.AUTHORISE),
            amount=self._amount,
            currency=self._currency,
            reference="Account check",
            return_url="https://example.com/",
            capture=True,
        )
        action = await self._provider.authorise(request)
        if not isinstance(action, RequiresAction):
            raise ContractBroken(f"expected an open session, but found {action!r}")
        await self._provider.void(Void(key=request_key(order_id, 1, Operation.VOID), charge=action.charge_id))
        self._expired_session = action.charge_id

    async def _find_webhook(self) -> None:
        endpoints = [
            endpoint
            for endpoint in await self._provider.webhook_endpoints()
            if endpoint.status == "enabled"
            and endpoint.application is None
            and urlsplit(endpoint.url).path.endswith(_WEBHOOK_PATH)
        ]
        if not endpoints:
            raise ContractBroken(
                f"no enabled webhook ends in {_WEBHOOK_PATH}. Add one with Snapshot events in Stripe's dashboard. "
                "Test mode and live mode each need their own"
            )
        for endpoint in endpoints:
            click.echo(f"         found a webhook for {urlsplit(endpoint.url).hostname}")
        events = {event for endpoint in endpoints for event in endpoint.enabled_events}
        if "*" not in events and (missing := EVENTS.keys() - events):
            raise ContractBroken(f"add these events in Stripe's dashboard: {', '.join(sorted(missing))}")
        self._has_webhook = True

    async def _wait_for_delivery(self) -> str | None:
        if not (self._expired_session and self._has_webhook):
            return "fix the failures above first"
        for _ in range(_POLLS_MAX):
            pending = await self._provider.pending_webhooks(self._expired_session)
            if pending == 0:
                return None
            await asyncio.sleep(_POLL_INTERVAL_S)
        if pending is None:
            raise ContractBroken("Stripe has not listed an event for the expired session. Run the check again")
        raise ContractBroken(
            f"{pending} of the account's webhooks did not accept the event. Stripe's dashboard shows which, and why. "
            "Check that the shop is reachable, and runs with that webhook's secret in STRIPE_WEBHOOK_SECRETS"
        )


async def _read(read_list: Callable[[], Awaitable[object]]) -> None:
    await read_list()
