"""State shared by all connections of a gateway: cluster clients, scripts, cursors and channels.

The gateway keeps one cluster client for its own access key, and one for each key that its clients authenticate with.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine

from kvstore.client.client import Client
from kvstore.client.transport.url import Credentials
from kvstore.redis.gateway.cluster.channels import Channels
from kvstore.redis.gateway.cluster.cursors import Cursors
from kvstore.redis.gateway.cluster.store import GatewayBusy, Store
from kvstore.redis.gateway.cluster.watches import Watches
from kvstore.redis.gateway.scripts.libraries import Libraries
from kvstore.redis.gateway.scripts.runner import Runner
from kvstore.redis.gateway.scripts.sandbox import Sandboxes
from kvstore.redis.gateway.scripts.script_cache import ScriptCache
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.shares import TimeShares, Usage

# Limit on cached cluster clients, each of which holds a few connections.
_STORES_MAX = 1_000
LOGIN_TIMEOUT_S = 4.0
# Limit on concurrent login attempts, each of which needs its own cluster client.
_LOGINS_MAX = 128

Connect = Callable[["Credentials | None"], Client]
"""A factory for cluster clients that authenticate with the given access key."""


class Backend:
    """Shared gateway state. `replica_count` is the number of followers guaranteed to hold a committed write."""

    def __init__(
        self,
        connect: Connect,
        credentials: Credentials | None,
        sandboxes: Sandboxes,
        get_active_stores: Callable[[], set[Store]],
    ) -> None:
        """`credentials` is the gateway's own access key. `get_active_stores` returns the stores with connections."""
        self._connect = connect
        self._get_active_stores = get_active_stores
        self.sandboxes = sandboxes
        self.rng = random.Random()  # noqa: S311  # for jitter, cursors and random member selection
        self.time = TimeShares(self.now, lambda *timer: asyncio.get_running_loop().call_later(*timer))
        client = connect(credentials)
        self.default_store = Store(client, REDIS_ROOT, self.rng)
        self.has_key = credentials is not None
        self._stores: dict[Credentials, Store] = {}
        self._runners: dict[Store, Runner] = {}
        self._watches: dict[Store, Watches] = {}
        self.cursors = Cursors(self.random_number)
        self._pending_logins: dict[Credentials, asyncio.Task[Store]] = {}
        self._login_usage = Usage()  # by address
        self._tasks: set[asyncio.Task[None]] = set()
        self.channels = Channels(self.time)
        self.libraries = Libraries(client, REDIS_ROOT)
        self.script_cache = ScriptCache(client, REDIS_ROOT)
        self.address = ""
        self.replica_count = 0
        self.run_id = f"{self.rng.getrandbits(160):040x}"
        self.started_at = self.now()

    @staticmethod
    def now() -> float:
        return time.monotonic()

    @staticmethod
    def unix_time() -> int:
        return int(time.time())

    def random_number(self) -> int:
        """Return a random positive integer that is unlikely to collide, and is exact in Lua and JavaScript."""
        return self.rng.getrandbits(52) + 1

    def spawn(self, coroutine: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        for task in (*self._tasks, *self._pending_logins.values()):
            task.cancel()
        for runner in self._runners.values():
            runner.stop()
        self.sandboxes.close()
        for store in (self.default_store, *self._stores.values()):
            await store.client.close()
        await asyncio.sleep(0)  # let the event loop close the sandbox sockets

    async def authenticate(self, name: str, secret: str, host: str) -> Store:
        """Verify an access key presented by `host` and return its store. Raises `KvError` or `ValueError`."""
        if not name:  # the cluster would identify the client by the gateway's own certificate
            raise ValueError("an access key must have a name")
        credentials = Credentials(name, secret)
        store = self._stores.get(credentials)
        if store is not None:
            await store.verify_key(LOGIN_TIMEOUT_S)
            return store
        if credentials not in self._pending_logins:
            if not self._login_usage.allows(_LOGINS_MAX, host):
                raise GatewayBusy("too many concurrent logins from this address; open fewer connections at a time")
            self._login_usage.add(host)
            self._pending_logins[credentials] = asyncio.get_running_loop().create_task(self._log_in(credentials, host))
        return await self._pending_logins[credentials]

    async def _log_in(self, credentials: Credentials, host: str) -> Store:
        try:
            client = self._connect(credentials)
            store = Store(client, REDIS_ROOT, self.rng, credentials.name, credentials.name)
            try:
                await store.verify_key(LOGIN_TIMEOUT_S)
            except BaseException:
                await client.close()
                raise
            if len(self._stores) >= _STORES_MAX:
                self._evict_store()
            self._stores[credentials] = store
            return store
        finally:
            del self._pending_logins[credentials]
            self._login_usage.add(host, -1)

    def _evict_store(self) -> None:
        active_stores = self._get_active_stores()
        for credentials, store in self._stores.items():
            if store not in active_stores and store not in self.channels.feeds:
                del self._stores[credentials]
                self._runners.pop(store, None)
                self._watches.pop(store, None)
                self.spawn(store.client.close())
                return

    def runner_for(self, store: Store) -> Runner:
        if store not in self._runners:
            self._runners[store] = Runner(store, self.sandboxes, self.cursors, self.libraries, self.time)
        return self._runners[store]

    def watches_for(self, store: Store) -> Watches:
        if store not in self._watches:
            self._watches[store] = Watches(store)
        return self._watches[store]
