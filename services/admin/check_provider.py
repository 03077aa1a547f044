"""Runs the contract tests of a provider adapter, or the check of a Stripe account, and prints the results."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Final

import aiohttp
import click

from services.admin.check_stripe import AccountCheck, Step
from services.orders.providers.contract_tests import CHECKS, ContractBroken, Rig
from services.orders.providers.loading import ProviderFactory
from services.orders.providers.provider import ProviderRefused, ProviderUnknown, RequiresAction
from services.orders.providers.stripe import StripeProvider
from services.shared.http.connections import create_connector

_TIMEOUT_S: Final = 600.0  # long enough to enter card details by hand


class _InteractiveRig(Rig):
    async def pay(self, action: RequiresAction) -> None:
        click.echo(f"         pay here: {action.url or action.qr}")


async def run_checks(open_provider: ProviderFactory, *, pay: bool = False, **options: Any) -> bool:
    """Run the checks, and return True if none failed. `options` are passed to `Rig`.

    For Stripe, the contract tests run only with `pay`, which raises `click.UsageError` unless the key is a test key.
    """
    async with aiohttp.ClientSession(connector=create_connector()) as session:
        provider = open_provider(session)
        if isinstance(provider, StripeProvider):
            provider = provider.for_checks(session)
            open_provider = provider.for_checks
            if not pay:
                return await _run_steps(AccountCheck(provider, options["amount"], options["currency"]).steps())
            if not provider.method.is_test:
                raise click.UsageError("--pay would move real money. Set STRIPE_API_KEY to a test key, or omit --pay")
        rig = _InteractiveRig(provider, reopen=open_provider, patience_s=_TIMEOUT_S, **options)
        return await _run_steps((check.__name__.replace("_", " "), partial(check, rig)) for check in CHECKS)


async def _run_steps(steps: Iterable[tuple[str, Step]]) -> bool:
    passed = True
    for title, step in steps:
        try:
            skip_reason = await step()
        except (ContractBroken, ProviderRefused, ProviderUnknown, ValueError) as error:
            passed = False
            click.echo(f"FAILED   {title}: {error}")
        else:
            click.echo(f"skipped  {title}: {skip_reason}" if skip_reason else f"ok       {title}")
    return passed
