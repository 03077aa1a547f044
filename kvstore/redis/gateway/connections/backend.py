"""The parts that all connections of a gateway use: clients of the cluster, scripts, cursors and channels.

The gateway has a client of the cluster with its own access key, and one for each access key that its clients show.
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
from kvstore.redis.gateway.scripts.texts import Texts
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.shares import ADMINS, TimeShares, Usage

# Clients of the cluster that are kept for the access keys of clients. Each has a few connections.
_STORES_MAX = 1_000
LOG_IN_S = 4.0
# Secrets that are being tried at one time. Each has a client of the cluster meanwhile.
_LOG_INS_MAX = 128

Connect = Callable[["Credentials | None"], Client]
"""Returns a client of the cluster that shows this access key."""


class Backend:
    """`replicas` is how many nodes surely have a write besides the leader."""

    def __init__(
        self, connect: Connect, own: Credentials | None, sandboxes: Sandboxes, in_use: Callable[[], set[Store]]
    ) -> None:
        """`own` is the access key of the gateway itself. `in_use` returns the stores that connections use."""
        self._connect = connect
        self._in_use = in_use
        self.sandboxes = sandboxes
        self.chance = random.Random()  # noqa: S311  # for pauses, cursors and the commands that choose a member
        self.time = TimeShares(self.now, lambda *timer: asyncio.get_running_loop().call_later(*timer))
        client = connect(own)
        self.own = Store(client, REDIS_ROOT, self.chance)
        self.has_key = own is not None
        self._stores: dict[Credentials, Store] = {}
        self._runners: dict[Store, Runner] = {}
        self._waits: dict[Store, Watches] = {}
        self.cursors = Cursors(self.random_number)
        self._logging_in: dict[Credentials, asyncio.Task[Store]] = {}
        self._log_ins = Usage()  # by address
        self._tasks: set[asyncio.Task[None]] = set()
        self.channels = Channels(self.time)
        self.libraries = Libraries(client, REDIS_ROOT)
        self.texts = Texts(client, REDIS_ROOT)
        self.address = ""
        self.replicas = 0
        self.run_id = f"{self.chance.getrandbits(160):040x}"
        self.started_at = self.now()

    @staticmethod
    def now() -> float:
        return time.monotonic()

    @staticmethod
    def wall_s() -> int:
        return int(time.time())

    def random_number(self) -> int:
        """Return a number from 1 on that no other gateway is likely to choose. Lua and JavaScript hold it exactly."""
        return self.chance.getrandbits(52) + 1

    def begin(self, work: Coroutine[object, object, None]) -> None:
        """Run a coroutine in the background."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        for task in (*self._tasks, *self._logging_in.values()):
            task.cancel()
        for runner in self._runners.values():
            runner.stop()
        self.sandboxes.close()
        for store in (self.own, *self._stores.values()):
            await store.client.close()
        await asyncio.sleep(0)  # the loop closes the sockets of the sandboxes in its next iteration

    async def authenticate(self, name: str, secret: str, host: str) -> Store:
        """Return the store for the clients with this access key. `host` is the address of the client. Raises `KvError`
        or `ValueError`."""
        credentials = Credentials(name, secret)
        store = self._stores.get(credentials)
        if store is not None:
            await store.client.status(timeout=LOG_IN_S)  # raises if the access key was revoked since
            return store
        if credentials not in self._logging_in:
            if not self._log_ins.allows(_LOG_INS_MAX, host):
                raise GatewayBusy("too many clients of this address are logging in; open fewer connections at a time")
            self._log_ins.add(host)
            self._logging_in[credentials] = asyncio.get_running_loop().create_task(self._log_in(credentials, host))
        return await self._logging_in[credentials]

    async def _log_in(self, credentials: Credentials, host: str) -> Store:
        try:
            client = self._connect(credentials)
            try:
                status = await client.status(timeout=LOG_IN_S)
            except BaseException:
                await client.close()
                raise
            if len(self._stores) >= _STORES_MAX:
                self._forget_store()
            caller = ADMINS if status.node_id else credentials.name  # only an admin key is told the id of a node
            self._stores[credentials] = Store(client, REDIS_ROOT, self.chance, caller, credentials.name)
            return self._stores[credentials]
        finally:
            del self._logging_in[credentials]
            self._log_ins.add(host, -1)

    def _forget_store(self) -> None:
        """Close the oldest client of the cluster that nobody uses."""
        used = self._in_use()
        for credentials, store in self._stores.items():
            if store not in used and store not in self.channels.feeds:
                del self._stores[credentials]
                self._runners.pop(store, None)
                self._waits.pop(store, None)
                self.begin(store.client.close())
                return

    def runner_of(self, store: Store) -> Runner:
        if store not in self._runners:
            self._runners[store] = Runner(store, self.sandboxes, self.cursors, self.libraries, self.time)
        return self._runners[store]

    def waits_of(self, store: Store) -> Watches:
        if store not in self._waits:
            self._waits[store] = Watches(store)
        return self._waits[store]
