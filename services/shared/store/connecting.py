"""The connection of a service to its store."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import kvstore
from services.shared.store.migrations import Migrations


def connect_service(endpoints: str | None, service: str, *, is_command: bool = False) -> kvstore.Client:
    """Return a client that remembers its cluster, and uses no other one unless it was restored from that one.

    Otherwise an empty cluster at the same addresses would become a shop without orders. The cluster's id is in the file
    `data/{service}-cluster-id`. The environment variable `KVSTORE_CLUSTER_FILE` names another file. With `none`,
    nothing is remembered. Raises what `kvstore.connect` raises.

    A person runs a command in any directory, so `is_command` uses the file only if it exists.
    """
    file = os.environ.get("KVSTORE_CLUSTER_FILE") or f"data/{service}-cluster-id"
    is_in_url = "cluster_file=" in (endpoints or os.environ.get("KVSTORE_URL", ""))
    if file == "none" or is_in_url or (is_command and not os.path.exists(file)):
        file = ""
    return kvstore.connect(endpoints, cluster_file=file)


@asynccontextmanager
async def connect_command(endpoints: str | None, migrations: Migrations) -> AsyncIterator[kvstore.Client]:
    """Connect a command to the store of a service. Raises what `Migrations.check` raises."""
    async with connect_service(endpoints, migrations.service, is_command=True) as store:
        await migrations.check(store)
        yield store
