"""Finishes upgrades for shops on one machine, which restart all of their processes together."""

from __future__ import annotations

import sys

import kvstore
from services.orders.migrations import MIGRATIONS as ORDER_MIGRATIONS
from services.shared.local_shop import LocalStore
from services.users.migrations import MIGRATIONS as USER_MIGRATIONS


async def approve_upgrades(orders_store: LocalStore, users_store: LocalStore) -> None:
    """Let both services finish any upgrade in the background. Call it once they are healthy.

    A failure, for example in a full store, only causes a warning, because the shop can sell without it.
    """
    for migrations, store in (ORDER_MIGRATIONS, orders_store), (USER_MIGRATIONS, users_store):
        try:
            async with kvstore.connect(store.url(migrations.service)) as client:
                await migrations.approve(client)
        except kvstore.KvError as error:
            print(
                f"Warning: cannot finish the {migrations.service} service's upgrade: {error}. The next start retries.",
                file=sys.stderr,
            )
