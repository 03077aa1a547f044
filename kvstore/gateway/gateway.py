"""The gateway: a process that speaks Redis's protocol, and keeps everything in the cluster.

It holds no data. So there can be any number of gateways, beside the programs that use them or beside the nodes, and one
that ends loses nothing but its connections.

It has a client of the cluster with its own access key, and one for each access key that its clients show.
If the cluster refuses one of these, because its key or its secret has ended, the connections that use it end too.

Each access key has a share of the connections, of their memory, and of the sandboxes (`kvstore/shares.py`). Clients
that have not logged in have small pools of their own, with a share for each address.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import time
from collections.abc import Callable, Coroutine

from msgspec.structs import replace

from kvstore.client.client import Client
from kvstore.client.tls import tls_of
from kvstore.client.url import Cluster, Credentials
from kvstore.gateway import blocking, callers, channels, functions, information, scanning, scripts, transactions  # noqa: F401
from kvstore.gateway.blocking import Watches
from kvstore.gateway.channels import Channels
from kvstore.gateway.connection import Connection
from kvstore.gateway.cursors import Cursors
from kvstore.gateway.handlers import HANDLERS
from kvstore.gateway.libraries import Libraries
from kvstore.gateway.sandbox import Sandboxes
from kvstore.gateway.scripts import Texts
from kvstore.gateway.steps import Steps
from kvstore.gateway.store import NO_REVISION, TIMEOUT_S, Store
from kvstore.protocol.addresses import is_loopback, split_address
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import Block
from kvstore.redis.database import REDIS_ROOT
from kvstore.redis.registry import COMMANDS
from kvstore.shares import ADMINS, Usage
from kvstore.system.descriptors import current_limit, shares_of
from kvstore.system.sockets import keep_alive

# Clients of the cluster that are kept for the access keys of clients. Each has a few connections.
_STORES_MAX = 1_000
# How long a key may stay after it has expired. It is hidden in any case.
_CHORES_S = 1.0
_LOG_IN_S = 4.0
# A warning that clients can cause is written at most once in this time.
_QUIET_S = 10.0
# Secrets that are being tried at one time. Each has a client of the cluster meanwhile.
_LOG_INS_MAX = 128
# How long a connection may stay open after its access key has ended. The cluster gives it nothing meanwhile.
_CHECK_KEYS_S = 1.0

_log = logging.getLogger("kvstore")

Connect = Callable[["Credentials | None"], Client]
"""Returns a client of the cluster that shows this access key."""


def connect_to(cluster: Cluster) -> Connect:
    """Return a function that connects to a cluster, with other access keys than the one in its URL."""

    def connect(credentials: Credentials | None) -> Client:
        if credentials is not None and not cluster.ca:
            credentials = replace(credentials, stays_here=True)  # the connections are not encrypted
        return Client(
            cluster.addresses,
            cluster_file=cluster.cluster_file,
            credentials=credentials,
            tls=tls_of(cluster),
            timeout_s=TIMEOUT_S,
        )

    return connect


class Gateway:
    """`replicas` is how many nodes surely have a write besides the leader."""

    def __init__(
        self, connect: Connect, own: Credentials | None, *, needs_auth: bool = False, sandboxes: Sandboxes | None = None
    ) -> None:
        """`own` is the access key of the gateway itself. With `needs_auth`, clients on this machine also have to show
        one."""
        self._connect = connect
        self._needs_auth = needs_auth
        self._chance = random.Random()  # noqa: S311  # for pauses, cursors and the commands that choose a member
        self._client = connect(own)
        self.own = Store(self._client, REDIS_ROOT, self._chance)
        self.has_key = own is not None
        self._stores: dict[Credentials, Store] = {}
        self._steps: dict[Store, Steps] = {}
        self._waits: dict[Store, Watches] = {}
        # Scripts and programs may hold a cursor as a double, which has 53 bits.
        self._cursors = Cursors(lambda: self._chance.getrandbits(53) + 1)
        self._sandboxes = sandboxes or Sandboxes()
        self._logging_in: dict[Credentials, asyncio.Task[Store]] = {}
        self._log_ins = Usage()  # by address
        self.places, self.memory, self.memory_of_strangers = Usage(), Usage(), Usage()
        """Connections that have logged in, their bytes, and the bytes of the others. Each connection counts itself."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._strangers: dict[int, Connection] = {}  # oldest first; some may have logged in since
        self.channels = Channels()
        self.libraries = Libraries(self._client, REDIS_ROOT)
        self.texts = Texts(self._client, REDIS_ROOT)
        self.connections: dict[int, Connection] = {}
        self.settings: dict[str, str] = {}
        self.next_id = itertools.count(1).__next__
        self.plain = _plain_commands()
        self.accepted = 0
        self._quiet_until = 0.0
        self.address = ""
        self.replicas = 0
        self.run_id = f"{self._chance.getrandbits(160):040x}"
        self.started_at = self.now()

    @staticmethod
    def now() -> float:
        return time.monotonic()

    @staticmethod
    def wall_s() -> int:
        return int(time.time())

    # --- life ---------------------------------------------------------------------------------------------------------

    async def start(
        self,
        address: str,
        encrypt: Callable[[Callable[[], asyncio.Protocol]], Callable[[], asyncio.Protocol]] | None = None,
    ) -> None:
        """Listen at `address`. `encrypt` makes connections use TLS (`kvstore.accept_tls`). Raises `OSError`."""
        host, port = split_address(address, port_min=0)
        loop = asyncio.get_running_loop()
        accept = self._accept if encrypt is None else encrypt(self._accept)
        self._server = await loop.create_server(accept, host, port, backlog=1024)
        for listening in self._server.sockets:
            keep_alive(listening)
        bound = self._server.sockets[0].getsockname()
        self.address = f"{host}:{bound[1]}"
        self.begin(self._do_chores())
        self.begin(self._check_keys())

    async def stop(self) -> None:
        """Close all connections. Commands on their way may still take effect."""
        if self._server is not None:
            self._server.close()
        for connection in tuple(self.connections.values()):
            connection.close()
        for task in (*self._tasks, *self._logging_in.values()):
            task.cancel()
        for steps in self._steps.values():
            steps.stop()
        self._sandboxes.close()
        for store in (self.own, *self._stores.values()):
            await store.client.close()
        await asyncio.to_thread(self._sandboxes.threads.shutdown)  # the loop has to answer their last questions

    def begin(self, work: Coroutine[object, object, None]) -> None:
        """Run a coroutine in the background."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- clients ------------------------------------------------------------------------------------------------------

    def _accept(self) -> asyncio.Protocol:
        return Connection(self)

    def opened(self, connection: Connection) -> str:
        """Take a new connection. Returns why there is no room for it, or an empty text."""
        self.accepted += 1
        self.connections[connection.id] = connection
        if len(self.connections) > shares_of(current_limit()).clients and not self._make_room():
            return "ERR max number of clients reached"
        self.greet(connection)
        return ""

    def has_place(self, connection: Connection, store: Store) -> bool:
        """Return whether a client may log in with the access key of this store."""
        is_counted = connection.is_admitted and connection.store.caller == store.caller
        return is_counted or self.places.allows(shares_of(current_limit()).clients, store.caller)

    def _make_room(self) -> bool:
        """End the oldest connection that has not logged in. Returns False if all have."""
        while self._strangers:
            oldest = self._strangers.pop(next(iter(self._strangers)))
            if not oldest.is_admitted:
                oldest.abort()
                return True
        return False

    def greet(self, connection: Connection) -> None:
        """Give a client without an access key the rights that it has."""
        if not self._needs_auth and is_loopback(connection.host):
            connection.admit(self.own, "default")
        else:
            self._strangers[connection.id] = connection

    def evicted(self, connection: Connection) -> None:
        """Note that a connection is closed because it holds too much memory."""
        if self.now() >= self._quiet_until:
            self._quiet_until = self.now() + _QUIET_S
            who = f"the access key {connection.user!r}" if connection.is_admitted else "its address"
            _log.warning("closed the connection of %s: %s has used its share of the memory", connection.peer, who)

    def lost(self, connection: Connection) -> None:
        self.connections.pop(connection.id, None)
        self._strangers.pop(connection.id, None)
        self.unsubscribe(connection)

    def unsubscribe(self, connection: Connection) -> None:
        """Forget all subscriptions of a client."""
        for name in tuple(connection.channels):
            self.channels.unsubscribe(connection, name, is_pattern=False)
        for name in tuple(connection.patterns):
            self.channels.unsubscribe(connection, name, is_pattern=True)

    async def authenticate(self, name: str, secret: str, host: str) -> Store:
        """Return the store for the clients with this access key. `host` is the address of the client. Raises `KvError`
        or `ValueError`."""
        credentials = Credentials(name, secret)
        store = self._stores.get(credentials)
        if store is not None:
            await store.client.status(timeout=_LOG_IN_S)  # raises if the access key has ended since
            return store
        if credentials not in self._logging_in:
            if not self._log_ins.allows(_LOG_INS_MAX, host):
                raise Unavailable("too many clients of this address are logging in", code="overloaded")
            self._log_ins.add(host)
            self._logging_in[credentials] = asyncio.get_running_loop().create_task(self._log_in(credentials, host))
        return await self._logging_in[credentials]

    async def _log_in(self, credentials: Credentials, host: str) -> Store:
        try:
            client = self._connect(credentials)
            try:
                status = await client.status(timeout=_LOG_IN_S)
            except BaseException:
                await client.close()
                raise
            if len(self._stores) >= _STORES_MAX:
                self._forget_store()
            caller = ADMINS if status.node_id else credentials.name  # only an admin key is told the id of a node
            self._stores[credentials] = Store(client, REDIS_ROOT, self._chance, caller)
            return self._stores[credentials]
        finally:
            del self._logging_in[credentials]
            self._log_ins.add(host, -1)

    def _forget_store(self) -> None:
        """Close the oldest client of the cluster that nobody uses."""
        used = {id(connection.store) for connection in self.connections.values() if connection.is_admitted}
        for credentials, store in self._stores.items():
            if id(store) not in used and store not in self.channels.feeds:
                del self._stores[credentials]
                self._steps.pop(store, None)
                self._waits.pop(store, None)
                self.begin(store.client.close())
                return

    async def _check_keys(self) -> None:
        """End the connections whose access key has ended. Otherwise they could still use the gateway itself."""
        while True:
            await asyncio.sleep(_CHECK_KEYS_S)
            used = {one.store for one in self.connections.values() if one.is_admitted} - {self.own}
            ended = {
                store for store, has in zip(used, await asyncio.gather(*map(_has_ended, used)), strict=True) if has
            }
            for connection in tuple(self.connections.values()) if ended else ():
                if connection.is_admitted and connection.store in ended:
                    connection.abort()

    def steps_of(self, store: Store) -> Steps:
        if store not in self._steps:
            self._steps[store] = Steps(store, self._sandboxes, self._cursors, self.libraries)
        return self._steps[store]

    def waits_of(self, store: Store) -> Watches:
        if store not in self._waits:
            self._waits[store] = Watches(store)
        return self._waits[store]

    @property
    def cursors(self) -> Cursors:
        return self._cursors

    # --- chores -------------------------------------------------------------------------------------------------------

    async def _do_chores(self) -> None:
        while True:
            self._sandboxes.trim()
            try:
                status = await self._client.status()
                self.replicas = sum(member.voter for member in status.members) // 2
                if await self.do_due_chores():
                    continue
            except (KvError, ValueError) as failure:
                _log.warning("cannot use the cluster of KVSTORE_URL or --endpoints now: %s", failure)
            # Gateways that were started together do not come together for ever.
            await asyncio.sleep(_CHORES_S * (0.5 + self._chance.random()))

    async def do_due_chores(self) -> int:
        """Delete some of what has expired, and of the members of deleted keys. Returns 0 if there was nothing to do.

        Raises `KvError` or `ValueError` if the store cannot do it now.
        """
        if int((await self._ask(b"_NEXT_CHORE", writes=False))[1:]):
            return 0
        done = int((await self._ask(b"_EXPIRE", writes=True))[1:])
        return done + int((await self._ask(b"_SWEEP", writes=True))[1:])

    async def _ask(self, command: bytes, *, writes: bool) -> bytes:
        until = asyncio.get_running_loop().time() + TIMEOUT_S
        reply, revision = await self.own.ask(Block(0, 3, ((command,),)), writes=writes, until=until)
        if revision == NO_REVISION or reply[:1] != b":":
            raise ValueError(reply.decode(errors="replace").strip())
        return reply


async def _has_ended(store: Store) -> bool:
    """Return whether the cluster refuses the access key of a store. If the cluster is away, nobody knows."""
    try:
        await store.client.status(timeout=_LOG_IN_S)
    except KvError as failure:
        return isinstance(failure, Refused)
    return False


def _plain_commands() -> dict[bytes, bool]:
    """Return the commands that only need the store, by their names in capital and in small letters, and whether they
    write."""
    blocking.register()
    plain = {}
    for name, command in COMMANDS.items():
        if name not in HANDLERS and not name.startswith(b"_"):
            plain[name] = plain[name.lower()] = command.writes
    return plain
