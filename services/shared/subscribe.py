"""The `subscribe` command, shared by both services."""

from collections.abc import Collection
from pathlib import Path

import uvloop

from kvstore.unstable import make_private_directory
from services.shared.events.delivery import Delivery
from services.shared.events.log import EventLog
from services.shared.events.subscriptions import Subscriptions
from services.shared.private_files import replace_file
from services.shared.store.connecting import connect_command
from services.shared.store.migrations import Migrations


def ensure_subscription(
    migrations: Migrations,
    known_types: Collection[str],
    endpoints: str,
    name: str,
    types: tuple[str, ...],
    token_file: Path,
    rotate: bool,
) -> str:
    """Provision a subscription, save its token, and return a message for the operator."""
    make_private_directory(token_file.parent)
    saved_token = token_file.read_text().strip() if token_file.exists() else ""

    async def provision() -> str:
        async with connect_command(endpoints, migrations) as store:
            subscriptions = Subscriptions(store, Delivery(store, EventLog(migrations.service)), known_types)
            return await subscriptions.provision(name, types, saved_token, rotate=rotate)

    if (token := uvloop.run(provision())) == saved_token:
        return f"The subscription {name!r} is up to date."
    replace_file(token_file, f"{token}\n".encode())
    return f"Saved the token for {name!r} to {token_file}."
