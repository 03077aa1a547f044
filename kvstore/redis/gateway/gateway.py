"""The gateway: a process that speaks the Redis protocol and stores all data in the cluster.

Stopping a gateway loses only its connections and cursors. The usual setup is one active gateway and one standby.
Running several active gateways is safe, but their scripts contend with each other.

Connections are closed when their access key is revoked, its secret expires, or its admin status changes.

Each access key gets a fair share of connections, memory, sandboxes and CPU time (`kvstore/shares.py`). Unauthenticated
clients use separate small pools, divided by IP address.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack

from msgspec.structs import replace

from kvstore.client.client import Client
from kvstore.client.transport.cluster_pin import create_pin
from kvstore.client.transport.tls import create_client_tls
from kvstore.client.transport.url import Cluster, Credentials
from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.model import Block
from kvstore.redis.gateway.cluster.store import NO_REVISION, TIMEOUT_S, Store
from kvstore.redis.gateway.commands import (  # noqa: F401
    blocking,
    client,
    functions,
    information,
    pubsub,
    scanning,
    scripts,
    transactions,
)
from kvstore.redis.gateway.connections.backend import LOGIN_TIMEOUT_S, Backend, Connect
from kvstore.redis.gateway.connections.connection import Connection, Connections
from kvstore.redis.gateway.scripts.sandbox import Sandboxes
from kvstore.system.sockets import enable_keepalive

# Interval between deletions of expired keys, which are invisible to clients in the meantime.
_CLEANUP_INTERVAL_S = 1.0
# Sweeps repeat while they delete many records, but only a few times so that expiry is not starved.
_SWEEPS_MAX = 8
_SWEEP_REPEAT_THRESHOLD = 1000
# Interval between checks for revoked access keys. The cluster already denies their requests in the meantime.
_KEY_CHECK_INTERVAL_S = 1.0
# The gateway stays ready for this long after a cluster reply, so that an election does not take every gateway out of
# service.
_READINESS_GRACE_S = 15.0
# Shutdown grace period for commands from closed connections. systemd and Docker wait at least 10 s.
_DRAIN_TIMEOUT_S = 5.0
_DRAIN_POLL_INTERVAL_S = 0.01

_log = logging.getLogger("kvstore")


def connect_to(cluster: Cluster, members: Iterable[str] = ()) -> Connect:
    """Return a client factory for `cluster` that overrides the access key in its URL.

    A new client also tries the addresses that are then in `members`, because the configured nodes may have left.
    """
    cluster_pin = create_pin(cluster.cluster_file)  # shared, so that a new login cannot reach an unrelated cluster

    def connect(credentials: Credentials | None) -> Client:
        if credentials is not None and not cluster.ca:
            credentials = replace(credentials, loopback_only=True)  # the connections are not encrypted
        return Client(
            list(dict.fromkeys([*cluster.addresses, *members])),
            cluster_pin=cluster_pin,
            credentials=credentials,
            tls=create_client_tls(cluster),
            timeout_s=TIMEOUT_S,
        )

    return connect


class Gateway:
    def __init__(
        self,
        connect: Connect,
        credentials: Credentials | None,
        *,
        needs_auth: bool = False,
        sandboxes: Sandboxes | None = None,
        members: list[str] | None = None,
    ) -> None:
        """`credentials` is the gateway's own access key. With `needs_auth`, even local clients must authenticate.

        The gateway keeps the nodes' latest client addresses in `members`, for `connect_to`.
        """
        self.backend = Backend(connect, credentials, sandboxes or Sandboxes(), lambda: self.connections.stores())
        self.connections: Connections = Connections(self.backend, needs_auth=needs_auth)
        self._members = [] if members is None else members
        self._server: asyncio.Server | None = None
        self._probes = AsyncExitStack()
        self._replied_at = -math.inf

    @property
    def address(self) -> str:
        return self.backend.address

    async def start(
        self,
        address: str,
        encrypt: Callable[[Callable[[], asyncio.Protocol]], Callable[[], asyncio.Protocol]] | None = None,
    ) -> None:
        """Listen on `address`. Pass `encrypt` to enable TLS (see `accept_tls`). Raises `OSError`."""
        host, port = split_address(address, port_min=0)
        loop = asyncio.get_running_loop()
        accept = self._accept if encrypt is None else encrypt(self._accept)
        self._server = await loop.create_server(accept, host, port, backlog=1024)
        for sock in self._server.sockets:
            enable_keepalive(sock)
        bound_address = self._server.sockets[0].getsockname()
        self.backend.address = f"{host}:{bound_address[1]}"
        self.backend.spawn(self._clean_up())
        self.backend.spawn(self._check_keys())

    async def serve_probes(self, address: str) -> int:
        """Serve health probes and `/metrics` on `address`, and return the port. Raises `OSError` or `ValueError`."""
        from kvstore.redis.gateway.probes import create_probe_server  # aiohttp is slow to import

        host, port = split_address(address, port_min=0)
        server = create_probe_server(
            lambda: self.backend.now() - self._replied_at < _READINESS_GRACE_S, self.backend.time
        )
        listener = await asyncio.get_running_loop().create_server(server.accept, host, port)
        self._probes.push_async_callback(server.stop)
        self._probes.callback(listener.close)
        return int(listener.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        """Close all connections. Commands in flight may still take effect."""
        if self._server is not None:
            self._server.close()
        await self._probes.aclose()
        connections = tuple(self.connections.by_id.values())
        # Drain closed connections, because their clients would neither notice nor retry dropped commands.
        for _ in range(round(_DRAIN_TIMEOUT_S / _DRAIN_POLL_INTERVAL_S)):
            for connection in connections:
                if not (connection.is_closing or connection.may_have_closed):
                    connection.close()
            if all(connection.is_closing for connection in connections):
                break
            await asyncio.sleep(_DRAIN_POLL_INTERVAL_S)
        for connection in [connection for connection in connections if not connection.is_closing]:
            self.connections.warn(f"shutting down: dropping pending commands from {connection.peer}")
            connection.close()
        await self.backend.close()

    def _accept(self) -> asyncio.Protocol:
        return Connection(self.connections)

    async def _check_keys(self) -> None:
        """Close connections whose access key was revoked, since they could otherwise still run local commands.

        A change of admin status also closes them, because their resources are charged to the wrong share.
        """
        while True:
            await asyncio.sleep(_KEY_CHECK_INTERVAL_S)
            stores = self.connections.stores() - {self.backend.default_store}
            results = await asyncio.gather(*map(_is_revoked, stores))
            revoked = {store for store, is_revoked in zip(stores, results, strict=True) if is_revoked}
            for connection in tuple(self.connections.by_id.values()):
                if connection.is_authenticated and (
                    connection.store in revoked or connection.share_owner != connection.store.share_owner
                ):
                    connection.abort()

    async def _clean_up(self) -> None:
        while True:
            self.backend.sandboxes.trim()
            try:
                status = await self.backend.default_store.client.status()
                self.backend.replica_count = sum(member.voter for member in status.members) // 2
                self._members[:] = [member.client_address for member in status.members if member.client_address]
                if await self.delete_expired():
                    continue
            except (KvError, ValueError) as failure:
                _log.warning("cannot use the cluster specified by KVSTORE_URL or --endpoints: %s", failure)
            # Jitter keeps gateways that started together from running in lockstep.
            await asyncio.sleep(_CLEANUP_INTERVAL_S * (0.5 + self.backend.rng.random()))

    async def delete_expired(self) -> int:
        """Delete a batch of expired keys and orphaned members. Return 0 if there was nothing to do.

        Raises `KvError` or `ValueError` if a request to the store fails.
        """
        if int((await self._execute(b"_NEXT_CHORE", writes=False))[1:]):
            return 0
        total = int((await self._execute(b"_EXPIRE", writes=True))[1:])
        for _ in range(_SWEEPS_MAX):
            swept_count = int((await self._execute(b"_SWEEP", writes=True))[1:])
            total += swept_count
            if swept_count < _SWEEP_REPEAT_THRESHOLD:
                break
        return total

    async def _execute(self, command: bytes, *, writes: bool) -> bytes:
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        reply, revision = await self.backend.default_store.execute(
            Block(0, 3, ((command,),)), writes=writes, deadline=deadline
        )
        if revision == NO_REVISION or reply[:1] != b":":
            raise ValueError(reply.decode(errors="replace").strip())
        self._replied_at = self.backend.now()
        return reply


async def _is_revoked(store: Store) -> bool:
    try:
        await store.verify_key(LOGIN_TIMEOUT_S)
    except KvError as failure:
        return isinstance(failure, Refused)
    return False
