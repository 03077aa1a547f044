"""Per-program access keys for the in-process shop, with the permissions that `python -m services access` grants.

If a program lacks a permission, any test that needs it fails with `access_denied`. The test's own client is
unrestricted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast
from weakref import WeakKeyDictionary

import kvstore
from kvstore.client.transport.url import Credentials
from kvstore.embedded import EmbeddedClient, EmbeddedConnector
from services.admin.permissions import PERMISSIONS

_SECRET = "a secret that only these tests have".replace(" ", "-")
_PROGRAMS = ("users", "orders", "worker", "pages")
_clients: WeakKeyDictionary[kvstore.Client, dict[str, kvstore.Client]] = WeakKeyDictionary()


@asynccontextmanager
async def service_clients(store: kvstore.Client) -> AsyncIterator[kvstore.Client]:
    """Create an access key and a client for each program. Use `client_for` to retrieve a client."""
    clients = {name: _client(cast(EmbeddedClient, store), name) for name in _PROGRAMS}
    await asyncio.gather(  # batched into one log entry
        store.access_add("admin", admin=True),
        *(store.access_add(name, secret=_SECRET, **PERMISSIONS[name].as_arguments()) for name in _PROGRAMS),
    )
    _clients[store] = clients
    try:
        yield store
    finally:
        await asyncio.gather(*(client.close() for client in clients.values()))


def client_for(store: kvstore.Client, name: str) -> kvstore.Client:
    """Return the named program's client, or `store` itself if it has no access keys."""
    return _clients[store][name] if store in _clients else store


def _client(store: EmbeddedClient, name: str) -> kvstore.Client:
    connector = EmbeddedConnector(store._embedded_connector.node)
    return kvstore.Client(("embedded",), connector=connector, credentials=Credentials(name, _SECRET))
