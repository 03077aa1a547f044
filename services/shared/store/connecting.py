"""Connects services and commands to their store."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import kvstore
from services.shared.store.migrations import Migrations


def connect_service(endpoints: str | None, service: str, *, is_command: bool = False) -> kvstore.Client:
    """Return a client that is pinned to its cluster, or to one restored from it.

    Pinning stops an empty cluster at the same addresses from passing as a shop with no orders. The cluster id is kept
    in `data/{service}-cluster-id`. Set `KVSTORE_CLUSTER_FILE` to another path, or to `none` to disable pinning.

    With `is_command`, the file is used only if it exists, and is never written. Otherwise, running a command on a
    restored copy would make the services reject their own cluster.
    """
    file = os.environ.get("KVSTORE_CLUSTER_FILE") or f"data/{service}-cluster-id"
    is_in_url = "cluster_file=" in (endpoints or os.environ.get("KVSTORE_URL", ""))
    if file == "none" or is_in_url or (is_command and not os.path.exists(file)):
        file = ""
    return kvstore.connect(endpoints, cluster_file=file, update_cluster_file=not is_command)


@asynccontextmanager
async def connect_command(endpoints: str | None, migrations: Migrations) -> AsyncIterator[kvstore.Client]:
    """Connect a command to a service's store, and verify the data format with `Migrations.check`."""
    async with connect_service(endpoints, migrations.service, is_command=True) as store:
        await migrations.check(store)
        yield store
