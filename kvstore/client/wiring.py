"""The parts of a client that belong to one event loop: connections, the session, and the calls and watches under way.

Nothing here may be touched from another loop. So a client has one `Wiring` for each loop that uses it. The first call
on a loop makes it. It is closed with the client, or when its loop ends.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from asyncio import get_running_loop
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress

from kvstore.client.call import Dispatcher
from kvstore.client.cluster_file import ClusterFile
from kvstore.client.connection import Connector, TcpConnector
from kvstore.client.deadlines import Deadlines
from kvstore.client.forks import tell_of_forks
from kvstore.client.pool import Pool
from kvstore.client.seconds import checked_timeout
from kvstore.client.session import Sessions
from kvstore.client.tls import ClientTls
from kvstore.client.url import Credentials
from kvstore.client.watch import Stream
from kvstore.protocol.errors import Unavailable
from kvstore.system.paths import absolute_path

# Enough for a healthy store. If the session cannot be closed in this time, the store ends it later.
CLOSE_TIMEOUT_S = 1.0

_log = logging.getLogger("kvstore")


class Wiring:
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

        A call that still waits for its answer ends with `Unavailable` (`closed`), or with `OutcomeUnknown` if a node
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


class Wired:
    """Base of `Client`: keeps a `Wiring` for each event loop, and the state that all loops share."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_s: float = 5.0,
        cluster_id: str = "",
        cluster_file: str = "",
        credentials: Credentials | None = None,
        connector: Connector | None = None,
        tls: ClientTls | None = None,
        chance: random.Random | None = None,
    ) -> None:
        """Make a client, without connecting. `credentials` are its access key. With `tls`, its connections are
        encrypted. `connector` and `chance` (for random waits) are for embedded stores and tests."""
        self._endpoints = tuple(endpoints)
        self._timeout_s = checked_timeout(timeout_s)
        self._cluster_id = cluster_id
        self._cluster_file = ClusterFile(absolute_path(cluster_file)) if cluster_file else None
        self._credentials = credentials
        self._connector = connector
        self._tls = tls
        self._chance = chance
        self._cluster_met = ""  # the id of the cluster that answered last
        self._revision = 0
        self._closed = False
        self._wiring: Wiring | None = None  # of the loop that called last
        self._wirings: dict[asyncio.AbstractEventLoop, Wiring] = {}
        tell_of_forks(self)

    async def start(self) -> None:
        """Begin to connect, without waiting for it.

        You rarely need this: the first call also does it. After `close`, a client can be used again only if it is
        started again. `async with` and `with` do that.
        """
        self._closed = False
        self._wired().pool.seek()

    async def close(self) -> None:
        """Close the session and all connections. May be called twice.

        A call that still waits for its answer raises `Unavailable` with the code `closed`, or `OutcomeUnknown` if it is
        a write that a node may have received.
        """
        if self._closed:
            return
        self._closed = True
        wirings, self._wirings, self._wiring = self._wirings, {}, None
        here = wirings.pop(asyncio.get_running_loop(), None)
        elsewhere = [
            asyncio.wrap_future(asyncio.run_coroutine_threadsafe(wiring.close(), loop))
            for loop, wiring in wirings.items()
            if loop.is_running()
        ]
        if here is not None:
            await here.close()
        if elsewhere:  # a loop that is ending may never do it
            await asyncio.wait(elsewhere, timeout=2 * CLOSE_TIMEOUT_S)

    @property
    def revision(self) -> int:
        """The newest revision that this client has seen in an answer. `local` reads never return an older state."""
        return self._revision

    def _wired(self) -> Wiring:
        """Return the parts that belong to the running loop. Raises `Unavailable` (`closed`)."""
        wiring = self._wiring
        if wiring is not None and wiring.loop is get_running_loop() and not wiring.closed:
            return wiring
        return self._wire(get_running_loop())

    def _wire(self, loop: asyncio.AbstractEventLoop) -> Wiring:
        """Find or make the parts for `loop`, which is not the loop of the last call."""
        if self._closed:
            raise client_closed()
        for ended in [other for other, wiring in tuple(self._wirings.items()) if wiring.closed or other.is_closed()]:
            self._wirings.pop(ended, None)
        wiring = self._wirings.get(loop)
        if wiring is None:
            wiring = self._wirings[loop] = Wiring(
                loop,
                self._endpoints,
                timeout_s=self._timeout_s,
                cluster_id=self._cluster_id,
                cluster_file=self._cluster_file,
                credentials=self._credentials,
                connector=self._connector,
                tls=self._tls,
                chance=self._chance,
                joined=self._joined,
            )
        self._wiring = wiring
        return wiring

    def _joined(self, cluster_id: str) -> bool:
        """Note which cluster has answered. Returns True if it is not the one that answered before. Then the revisions
        that the old cluster returned mean nothing any more."""
        before, self._cluster_met = self._cluster_met, cluster_id
        if not before or before == cluster_id:
            return False
        self._revision = 0
        _log.warning(
            "cluster %s has taken the place of cluster %s, and this client now uses it%s",
            cluster_id,
            before,
            "" if self._cluster_file else "; to refuse other clusters, pass cluster_id or cluster_file",
        )
        return True

    def _forked(self) -> object:
        """Forget the parts that belong to the parent process. Returns them."""
        wirings, self._wirings, self._wiring = self._wirings, {}, None
        return wirings


def client_closed() -> Unavailable:
    """Return the error for a call on a client that is closed."""
    return Unavailable("this client is closed; to open it again, use `async with` or `with`", code="closed")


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
