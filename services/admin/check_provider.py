"""Runs `services/orders/providers/contract_tests.py` against a provider adapter and prints the results."""

from __future__ import annotations

from typing import Any, Final

import aiohttp
import click

from services.orders.providers.contract_tests import CHECKS, ContractBroken, Rig
from services.orders.providers.loading import ProviderFactory
from services.orders.providers.provider import ProviderRefused, ProviderUnknown, RequiresAction
from services.shared.http.connections import create_connector

_TIMEOUT_S: Final = 600.0  # long enough to enter card details by hand


class _InteractiveRig(Rig):
    async def pay(self, action: RequiresAction) -> None:
        click.echo(f"         pay here: {action.url or action.qr}")


async def run_checks(open_provider: ProviderFactory, **options: Any) -> bool:
    """Run all checks, and return True if none failed. `options` are passed to `Rig`."""
    passed = True
    async with aiohttp.ClientSession(connector=create_connector()) as session:
        rig = _InteractiveRig(open_provider(session), reopen=open_provider, patience_s=_TIMEOUT_S, **options)
        for check in CHECKS:
            title = check.__name__.replace("_", " ")
            try:
                skip_reason = await check(rig)
            except (ContractBroken, ProviderRefused, ProviderUnknown, ValueError) as error:
                passed = False
                click.echo(f"FAILED   {title}: {error}")
            else:
                click.echo(f"skipped  {title}: {skip_reason}" if skip_reason else f"ok       {title}")
    return passed
