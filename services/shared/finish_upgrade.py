"""The `finish-upgrade` command of both services."""

from __future__ import annotations

from functools import partial

import click

from services.shared.store.connecting import connect_command
from services.shared.store.migrations import Migrations


async def finish_upgrade(endpoints: str, migrations: Migrations) -> str:
    """Finish a service's upgrade, showing progress on standard error, and return a summary for the operator."""
    async with connect_command(endpoints, migrations) as store:
        skipped = await migrations.finish(store, partial(click.echo, err=True))
    summary = f"The upgrade of the {migrations.service} service is finished."
    if skipped:
        summary += f" Damaged records that were skipped: {skipped}. Run `python -m services audit` to list them."
    return summary
