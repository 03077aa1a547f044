"""Finds out who listens at a peer address, without disturbing that node or its cluster.

A probe is a handshake that a node addresses to its own name. Every release rejects it in `Transport.check_peer`, before
it records an address or replaces a connection, and the code of the rejection identifies the listener.
"""

from __future__ import annotations

import asyncio

from kvstore.protocol.errors import KvError, StartupError, Unavailable
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.connection import HANDSHAKE_BYTES_MAX, Connection, Hello, Identity, Purpose
from kvstore.system.env import Environment, connect

SAME_MEMBER = "node_identity_changed"
OTHER_MEMBER = "member_unknown"
# Covers name resolution, TLS and a busy listener. Only an address that hangs delays the caller for this long.
PROBE_TIMEOUT_S = 5.0


async def probe(env: Environment, own: Identity, address: str, *, is_plain: bool = False) -> str:
    """Return `SAME_MEMBER` or `OTHER_MEMBER` if a node of our cluster listens at `address`, or another error code."""
    owner = _Probe()
    connection = Connection(
        owner,
        lambda _peer: own,
        queue_bytes_max=4 * HANDSHAKE_BYTES_MAX,
        frame_bytes_max=HANDSHAKE_BYTES_MAX,
        dial=(own.name, Purpose.MESSAGES),
    )
    timeout = Unavailable(f"{address} did not respond", code="timeout")
    timer = env.scheduler.call_later(PROBE_TIMEOUT_S, owner.finish, timeout)
    connect(env, address, lambda: connection, owner.finish, PROBE_TIMEOUT_S, is_plain=is_plain)
    try:
        code = await owner.code
    finally:
        timer.cancel()
        connection.abort(timeout)
    if code == "tls_not_offered" and not is_plain and env.tls is not None and env.tls.accepts_plain:
        return await probe(env, own, address, is_plain=True)  # the transport would fall back to plaintext too
    return code


async def check_not_a_copy(env: Environment, own: Identity, members: Configuration) -> None:
    """Raise `StartupError` if this node's address has changed, but the same member still answers at the recorded one.

    Call this before listening or dialling, because the peers would accept a copy in place of the original.
    """
    recorded = members.get(own.name)
    if recorded is None or recorded.node_id != own.node_id or recorded.peer_address == own.peer_address:
        return
    if await probe(env, own, recorded.peer_address) == SAME_MEMBER:
        raise StartupError(
            f"{own.name} is already running at {recorded.peer_address}, and starting a copy of it could make its "
            "cluster lose writes. To move the node, stop it there and use its current directory. To rehearse, restore "
            "a backup instead",
            code="duplicate_node",
        )


class _Probe:
    """The owner of a probe's connection. `code` is the error code with which the attempt ended."""

    def __init__(self) -> None:
        self.code: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def finish(self, error: OSError | KvError) -> None:
        if not self.code.done():
            self.code.set_result(error.code if isinstance(error, KvError) else "unavailable")

    def check_peer(self, connection: Connection, hello: Hello) -> tuple[str, str]:
        return "invalid_request", "this connection is only a probe"

    def opened(self, connection: Connection) -> None:
        """Do nothing, because `check_peer` rejects every peer."""

    drained = opened

    def closed(self, connection: Connection, error: KvError) -> None:
        self.finish(error)
