"""The parts of a client that belong to one event loop: connections, the session, and the calls and watches under way.

Nothing here may be touched from another loop. So a client has one `LoopState` for each loop that uses it. The first
call on a loop makes it. It is closed with the client, or when its loop ends.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol

from kvstore.client.transport.call import Dispatcher
from kvstore.client.transport.cluster_file import ClusterFile
from kvstore.client.transport.connection import Connector, TcpConnector
from kvstore.client.transport.deadlines import Deadlines
from kvstore.client.transport.pool import Pool
from kvstore.client.transport.session import Sessions
from kvstore.client.transport.tls import ClientTls
from kvstore.client.transport.url import Credentials
from kvstore.protocol.errors import Unavailable

# Enough for a healthy store. If the session cannot be closed in this time, the store ends it later.
CLOSE_TIMEOUT_S = 1.0


class Stream(Protocol):
    """An open watch (`coordination/watch.py`)."""

    def close(self, error: Unavailable, /) -> None: ...
    def on_new_cluster(self) -> None: ...


class LoopState:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        endpoints: Sequence[str],
        *,
        timeout_s: float,
        cluster_id: str,
        cluster_file: ClusterFile | None,
        credentials: Credentials | None,
        connector: Connector | None,
        tls: ClientTls | None,
        chance: random.Random | None,
        joined: Callable[[str], bool],
    ) -> None:
        """Make the parts, without connecting. `joined(cluster_id)` is called when a cluster has been found, and returns
        True if the client used another one before. Without a `connector` the client uses TCP, and closes when the loop
        ends."""
        next_id = itertools.count(1).__next__
        self.loop = loop
        # Each loop has its own: processes that were forked from one parent must not all wait for the same time.
        self.chance = chance if chance is not None else random.Random()  # noqa: S311  # for pauses
        self.deadlines = Deadlines(loop)
        self.pool = Pool(
            loop,
            connector if connector is not None else TcpConnector(loop, next_id, tls),
            endpoints,
            cluster_id,
            cluster_file,
            credentials,
            self.chance,
            next_id,
            self._joined,
        )
        self.dispatcher = Dispatcher(loop, self.pool, self.deadlines, self.chance, next_id)
        self.sessions = Sessions(loop, self.dispatcher, timeout_s)
        self.streams: dict[Stream, None] = {}
        self.closed = False
        self._client_joined = joined
        self._end_of_loop = at_end_of_loop(self._close) if connector is None else None

    async def close(self) -> None:
        """Close the session and all connections. May be called twice.

        A call that still waits for its response ends with `Unavailable` (`closed`), or with `OutcomeUnknown` if a node
        may have received it.
        """
        if self._end_of_loop is not None:
            await self._end_of_loop.aclose()
        else:
            await self._close()

    async def _close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for stream in tuple(self.streams):
            stream.close(Unavailable("this client was closed", code="closed"))
        try:
            await self.sessions.close(CLOSE_TIMEOUT_S)
        finally:
            self.dispatcher.close()
            await self.pool.close()

    def _joined(self, cluster_id: str, is_another: bool) -> None:
        # Either this loop used another cluster before, or another loop of this client did. Calls and watches here may
        # rely on what that cluster said.
        if not self._client_joined(cluster_id) and not is_another:
            return
        self.sessions.forget()
        for call in reversed(self.dispatcher.calls()):  # reversed, because each of them goes to the front of the line
            call.on_new_cluster()
        for stream in tuple(self.streams):
            stream.on_new_cluster()


def at_end_of_loop(work: Callable[[], Awaitable[None]]) -> AsyncGenerator[None, None]:
    """Have the running loop await `work()` when it ends. Returns a generator to keep. Its `aclose()` does the work at
    once.

    A loop that ends closes the async generators that were started on it. `asyncio.run`, `asyncio.Runner`, uvloop, anyio
    and pytest-asyncio all see to that. So a generator that waits at its `yield` learns of the end while calls still
    work.
    """

    async def waiting() -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            await work()

    generator = waiting()
    with suppress(StopIteration):  # it has reached its `yield`
        generator.__anext__().send(None)
    return generator
