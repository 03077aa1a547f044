"""A client's per-loop state: its connections, session, and pending calls and watches.

None of this may be used from another loop, so a client keeps one `LoopState` per event loop. It is created on first
use, and closed with the client or when the loop shuts down.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol

from kvstore.client.transport.call import Dispatcher
from kvstore.client.transport.cluster_pin import ClusterPin
from kvstore.client.transport.connection import Connector, TcpConnector
from kvstore.client.transport.deadlines import Deadlines
from kvstore.client.transport.pool import Pool
from kvstore.client.transport.session import Sessions
from kvstore.client.transport.tls import ClientTls
from kvstore.client.transport.url import Credentials
from kvstore.protocol.errors import Unavailable

# Enough for a healthy store. A session that is not closed in time expires on its own.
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
        cluster_pin: ClusterPin,
        credentials: Credentials | None,
        connector: Connector | None,
        tls: ClientTls | None,
        rng: random.Random | None,
        on_cluster_found: Callable[[str], bool],
    ) -> None:
        """Create the state without connecting.

        `on_cluster_found(cluster_id)` must return True if the client previously used a different cluster. Without a
        `connector`, the state uses TCP and closes itself when the loop shuts down.
        """
        next_id = itertools.count(1).__next__
        self.loop = loop
        # Seed a generator per loop, so that forked processes do not back off in lockstep.
        self.rng = rng if rng is not None else random.Random()  # noqa: S311  # jitter only
        self.deadlines = Deadlines(loop)
        self.pool = Pool(
            loop,
            connector if connector is not None else TcpConnector(loop, next_id, tls),
            endpoints,
            cluster_id,
            cluster_pin,
            credentials,
            self.rng,
            next_id,
            self._on_cluster_found,
        )
        self.dispatcher = Dispatcher(loop, self.pool, self.deadlines, self.rng, next_id)
        self.sessions = Sessions(loop, self.dispatcher, timeout_s)
        self.streams: dict[Stream, None] = {}
        self.closed = False
        self._notify_client = on_cluster_found
        self._shutdown_hook = at_loop_shutdown(self._close) if connector is None else None

    async def close(self) -> None:
        """Close the session and all connections, and fail the pending calls. Safe to call twice."""
        if self._shutdown_hook is not None:
            await self._shutdown_hook.aclose()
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

    def _on_cluster_found(self, cluster_id: str, is_replacement: bool) -> None:
        # If this loop or any other loop of the client used a different cluster before, pending calls and watches may
        # depend on that cluster's state.
        if not self._notify_client(cluster_id) and not is_replacement:
            return
        self.sessions.forget()
        for call in reversed(self.dispatcher.calls()):  # preserves order, as each is requeued at the front
            call.on_new_cluster()
        for stream in tuple(self.streams):
            stream.on_new_cluster()


def at_loop_shutdown(work: Callable[[], Awaitable[None]]) -> AsyncGenerator[None, None]:
    """Await `work()` when the running loop shuts down.

    Keep a reference to the returned generator, whose `aclose()` runs the work early.

    This relies on `asyncio.run`, `asyncio.Runner`, uvloop, AnyIO and pytest-asyncio all closing suspended async
    generators at shutdown, while the loop is still usable.
    """

    async def wait_for_shutdown() -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            await work()

    generator = wait_for_shutdown()
    with suppress(StopIteration):  # advance to the `yield`
        generator.__anext__().send(None)
    return generator
