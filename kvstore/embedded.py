"""An in-process store: a single node without sockets, accessed through the same `Client` as a cluster.

This module connects the client directly to the server. The server is imported only when a store is opened, so programs
that just connect to a cluster do not load it.

Apart from having no listeners, the node is an ordinary one that forms its own majority: it uses the same state machine
and sessions, and syncs its log before acknowledging a write. Only `get` has a shorter path (`client/direct_reads.py`).

All clients that open the same directory share the node, and the last to close stops it. A client is closed when the
event loop that opened it shuts down. The node runs on its clients' loop while there is only one, and moves to the
thread of the blocking clients for good once there is a second (`system/movable_loop.py`).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import errno
import logging
import os
import re
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, TypeVar

from kvstore.client.bridge.loop_thread import LoopThread, wait_for_dropped_clients
from kvstore.client.checks.forks import register_for_forks
from kvstore.client.direct_reads import DirectReads
from kvstore.client.sync import DualClient, SyncClient
from kvstore.client.transport.cluster_pin import ClusterPin
from kvstore.client.transport.connection import ConnectionEvents
from kvstore.client.transport.loop_state import at_loop_shutdown
from kvstore.client.transport.receivers import Receiver, Receivers
from kvstore.protocol import defaults
from kvstore.protocol.codec import ClientFrame, RawWatchEvents, SentFrame, ServerFrame, WatchEvents, decode_events
from kvstore.protocol.errors import KvError, StartupError, Unavailable
from kvstore.protocol.limits import EMBEDDED_NODE
from kvstore.protocol.model import Member
from kvstore.system.cancellation import clean_up
from kvstore.system.files.paths import absolute_path
from kvstore.system.installed import missing_dependency_error
from kvstore.system.movable_loop import MovableLoop, call_unless_closed

if TYPE_CHECKING:
    from kvstore.server.node import ServerNode
    from kvstore.system.env import Files, LoopScheduler

T = TypeVar("T")

_ADDRESS = "embedded"
# A single node has no peers to wait for, so use short timings. The election timeout must exceed three heartbeats.
_HEARTBEAT_MS = 20
_ELECTION_MIN_MS = 70
_ELECTION_MAX_MS = 80
_COPY_TIMEOUT_S = 60.0  # the first read waits until the node has replayed its log
_MOVE_TIMEOUT_S = 10.0  # a move may wait for a long request, which is limited to a few seconds of work
# Matches paths that were probably not meant as directories: SQLite's `:memory:`, a URL or `host:port`.
_NON_PATH_PATTERN = re.compile(r":memory:|\w+://.*|[^/]+:\d+")

# Keyed by the real path of the data directory.
_open_stores: dict[str, _Store] = {}
_clients_lock = threading.RLock()  # keeps a client from joining a store while that is removed from `_open_stores`
# The id of the process that opened a store, if any. After a fork, this is the parent's.
_opener_pid: list[int] = []


class _Store:
    """A node and the clients that share it. `open` and `release` can be called on any event loop."""

    def __init__(self, path: str, thread: LoopThread) -> None:
        try:
            from kvstore.work import has_paused_job
        except ModuleNotFoundError as missing:
            raise missing_dependency_error(missing) or missing from missing
        self.loop = MovableLoop(has_paused_job)
        self.running: tuple[ServerNode, LoopScheduler] | None = None
        self._path = path
        self._thread = thread
        self._clients: set[object] = set()
        self._lifecycle_lock = asyncio.Lock()  # held while the node starts or stops
        self._quota_bytes = self._lock_inode = 0
        self._move: concurrent.futures.Future[None] | None = None
        register_for_forks(self)

    @classmethod
    def join(cls, path: str, thread: LoopThread, claim: object) -> _Store:
        """Return the store in `path`, with a new client. Keep `thread` acquired until `release(claim)` returns."""
        new_store = cls(path, thread)
        with _clients_lock:
            store = _open_stores.setdefault(path, new_store)
            store._clients.add(claim)
            store._thread = thread
            thread.node_loop = store.loop
        return store

    async def open(self, client: EmbeddedClient) -> ServerNode:
        """Return the node, which is started if necessary. Raises `StartupError`."""
        return await self._run(lambda: self._start_or_share(client))

    async def release(self, claim: object) -> None:
        """Remove a client, and stop the node if it was the last."""
        self._clients.discard(claim)
        if not self._clients:
            await self._run(self._stop_if_unused)
        elif self._move is not None and self.loop.host is asyncio.get_running_loop():
            await self._wait_for_move(self._move)  # this loop may be about to close

    def move_if_shared(self) -> concurrent.futures.Future[None] | None:
        """Start to move the node to its thread, unless it runs on the caller's loop."""
        if self.loop.host is asyncio.get_running_loop():
            return None
        self.loop.finish_paused_jobs()
        self._move = asyncio.run_coroutine_threadsafe(self.loop.move_here(), self._thread.start())
        return self._move

    async def _wait_for_move(self, move: concurrent.futures.Future[None]) -> None:
        done, _ = await asyncio.wait([asyncio.wrap_future(move)], timeout=_MOVE_TIMEOUT_S)
        if not done:
            raise Unavailable(
                f"the store in {self._path} is in the middle of a request on an event loop that is blocked: let that "
                "loop run, or open a blocking client first"
            )

    async def _run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if move := self.move_if_shared():
            await self._wait_for_move(move)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(), self.loop))

    async def _start_or_share(self, client: EmbeddedClient) -> ServerNode:
        async with self._lifecycle_lock:
            if self.running is None:
                self.running = await client._start_node(self.loop)
                self._quota_bytes = client._quota_bytes
                self._lock_inode = _lock_inode(self._path)
            elif conflict := self._sharing_conflict(client._quota_bytes):
                raise StartupError(
                    f"this process has already opened the store in {self._path}: {conflict}", code="data_dir_in_use"
                )
            await self.running[0].expire_overdue_leases()
            return self.running[0]

    def _sharing_conflict(self, quota_bytes: int) -> str:
        """Return why another client cannot share this store, or an empty string if it can."""
        if self._lock_inode != _lock_inode(self._path):
            return "the directory has been deleted or replaced. Close all its clients, or restart the process"
        if quota_bytes != self._quota_bytes:
            return (
                f"it was opened with quota_bytes={self._quota_bytes}. Pass the same value, or close all its clients "
                "first"
            )
        return ""

    async def _stop_if_unused(self) -> None:
        async with self._lifecycle_lock:
            try:
                if self.running is not None and not self._clients:
                    node, scheduler = self.running
                    try:
                        await node.stop()
                    finally:
                        self.running = None
                        scheduler.close()
            finally:
                with _clients_lock:
                    if not (self._clients or self.running) and _open_stores.get(self._path) is self:
                        del _open_stores[self._path]

    def _reset_after_fork(self) -> object:
        """Abandon the store in a forked child, because it still belongs to the parent."""
        if self.running is not None:
            # Closing RocksDB would wait for threads that do not exist in the child. Leak a reference so that it is
            # never closed, even at interpreter exit.
            import ctypes  # already loaded by `_start_node`

            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self.running))
        _open_stores.clear()
        return self


def _lock_inode(path: str) -> int:
    """Return the lock file's inode, or 0 if it is missing. The inode cannot be reused while the store is open."""
    try:
        return os.stat(f"{path}/LOCK").st_ino
    except OSError:
        return 0


class EmbeddedClient(DualClient):
    """A `Client` for an in-process store. The first client opens the store, and the last one closes it."""

    def __init__(self, path: str, *, timeout_s: float, quota_bytes: int, node_name: str = EMBEDDED_NODE) -> None:
        if not isinstance(quota_bytes, (int, float)) or not quota_bytes >= 0:  # negated in order to reject NaN
            raise ValueError(f"quota_bytes must be a number of bytes, or 0 for no limit, not {quota_bytes!r}")
        self._path = path
        self._node_name = node_name
        self._quota_bytes = quota_bytes
        self._real_path = os.path.realpath(path)
        self._embedded_connector = EmbeddedConnector()
        super().__init__((_ADDRESS,), timeout_s=timeout_s, connector=self._embedded_connector)
        self._owner_loop: asyncio.AbstractEventLoop | None = None
        self._shutdown_hook: AsyncGenerator[None, None] | None = None
        self._other_loops: dict[asyncio.AbstractEventLoop, AsyncGenerator[None, None]] = {}  # their shutdown hooks
        self._submitter.directory = self._real_path
        self._submitter.check_loop = self._check_loop
        self._submitter.direct_reads = self._direct_reads = DirectReads()
        register_for_forks(self)

    async def start(self) -> None:
        """Open the store. A store that was closed can be opened again.

        Raises `StartupError`, for example with the code `data_dir_in_use`, `wal_damaged` or `data_format_newer`.
        """
        if self._embedded_connector.node is None:
            self._submitter.closed = False
            # The program may have replaced the directory since it closed the store.
            self._submitter.cluster_pin = ClusterPin()
            self._submitter.revision = 0
            await self._open_store()
        elif self._submitter.closed:
            raise Unavailable(
                "this store is being closed: wait for `close` to finish before reopening it", code="closed"
            )
        await super().start()

    async def close(self) -> None:
        """Cancel all calls and close the store. Safe to call more than once."""
        try:
            await super().close()
        finally:
            if self._shutdown_hook is not None:
                await self._shutdown_hook.aclose()

    def _check_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._embedded_connector.node is None and not self._submitter.closed:
            raise Unavailable(
                "this store is not open in this process: use `async with kvstore.open_embedded(path) as kv`, or write "
                "`kv = await kvstore.open_embedded(path)`",
                code="closed",
            )
        if self._owner_loop not in (None, loop) and loop not in self._other_loops:
            self._other_loops[loop] = at_loop_shutdown(lambda: self._leave_other_loop(loop))

    async def _leave_other_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._other_loops.pop(loop, None)
        await self._submitter.leave_loop()

    def _reset_after_fork(self) -> object:
        inherited = (self._embedded_connector, self._shutdown_hook, self._other_loops)
        self._submitter.connector = self._embedded_connector = EmbeddedConnector()
        self._owner_loop = self._shutdown_hook = None
        self._other_loops = {}
        self._direct_reads.close()
        return inherited

    async def _open_store(self) -> None:
        self._check_not_forked()
        await wait_for_dropped_clients()
        resources = AsyncExitStack()
        try:
            if (thread := LoopThread.current(self._real_path)) is None:  # a blocking client has its own reference
                thread = LoopThread.acquire(self._real_path)
                resources.callback(thread.release)
            claim = object()
            store = _Store.join(self._real_path, thread, claim)
            resources.push_async_callback(store.release, claim)
            node = await store.open(self)
        except BaseException:
            await clean_up(resources.aclose())
            raise
        if self._shutdown_hook is not None:  # another task has started the client in the meantime
            await clean_up(resources.aclose())
            return
        self._shutdown_hook = at_loop_shutdown(lambda: self._close_store(resources))
        self._owner_loop = asyncio.get_running_loop()
        self._direct_reads.open(node.read_key, store.loop)
        self._embedded_connector.node = node

    async def _start_node(self, loop: MovableLoop) -> tuple[ServerNode, LoopScheduler]:
        if not threading.main_thread().is_alive():  # threads cannot start during interpreter shutdown
            raise StartupError(
                "a store cannot be opened during interpreter shutdown, such as in an `atexit` handler: open it earlier"
            )
        import ctypes  # noqa: F401  # preload, because importing in a fork handler is unsafe

        try:
            from kvstore.server.assembly import build_node
            from kvstore.system.descriptors import allocate_shares, current_limit
            from kvstore.system.env import Environment, LoopScheduler, SystemClock, SystemRandomSource
        except ModuleNotFoundError as missing:
            raise missing_dependency_error(missing) or missing from missing
        from kvstore.raft.membership.bootstrap import bootstrap_hash
        from kvstore.server.options import ServerOptions

        _opener_pid[:] = [os.getpid()]
        rng = SystemRandomSource()
        scheduler = LoopScheduler(loop)
        scheduler.call_soon = loop.defer  # type: ignore[assignment]  # a `Scheduler` needs no handle
        files = self._make_files()
        is_new = not files.exists(f"{self._path}/META")
        options = ServerOptions(
            name=self._node_name,
            data_dir=self._path,
            founding_id=bootstrap_hash([EMBEDDED_NODE], "") if is_new else "",
            # A fallback for a log without a configuration, as when the store was closed right after its creation.
            members=(Member(EMBEDDED_NODE, "", "", "", True),),
            heartbeat_ms=_HEARTBEAT_MS,
            election_min_ms=_ELECTION_MIN_MS,
            election_max_ms=_ELECTION_MAX_MS,
            quota_bytes=self._quota_bytes,
            is_embedded=True,
        )
        log = LibraryLog()
        shares = allocate_shares(current_limit())
        env = Environment(
            SystemClock(), rng, scheduler, _NoNetwork(), files, shares, gil_wait_s=sys.getswitchinterval()
        )
        node = build_node(options, env, log)
        node.on_fatal = lambda error: log.error("the embedded store has failed", code=error.code, message=error.message)
        try:
            await node.start()
        except BaseException as error:
            scheduler.close()
            if isinstance(error, StartupError) and error.code == "data_dir_mismatch":
                raise StartupError(
                    f"{self._path} belongs to a cluster node: start the node with `kvstore serve`, and connect to "
                    "it. To use its data in this program, restore a backup with `kvstore restore`, without --name",
                    code=error.code,
                ) from error
            if isinstance(error, StartupError) and error.code == "data_dir_in_use":
                raise StartupError(
                    f"another process has opened the store in {self._path}: close it there first. To share data "
                    "between processes, run a cluster (`kvstore dev --nodes 1` is enough) and connect to it",
                    code=error.code,
                ) from error
            raise
        return node, scheduler

    def _check_not_forked(self) -> None:
        if _opener_pid and _opener_pid[0] != os.getpid():
            raise StartupError(
                "this process was forked from one that had opened an embedded store, and RocksDB does not work after a "
                "fork: fork before you open a store, or start the process with multiprocessing's `spawn` method"
            )

    def _make_files(self) -> Files:
        """Return the store's file system. Tests override this to inject faults."""
        from kvstore.system.env import SystemFiles

        return SystemFiles()

    async def _close_store(self, resources: AsyncExitStack) -> None:
        """Release the store without closing the client, which can then reopen it on any loop."""
        await self._submitter.leave_loop()
        self._embedded_connector.node = self._owner_loop = self._shutdown_hook = None
        self._direct_reads.close()
        self._embedded_connector.disconnect_all()
        await clean_up(resources.aclose())


class _NoListener:
    address = ""

    def close(self) -> None: ...


class _NoNetwork:
    async def listen(self, address: str, factory: Callable[[], asyncio.Protocol]) -> _NoListener:
        return _NoListener()

    def connect(
        self,
        address: str,
        factory: Callable[[], asyncio.Protocol],
        failed: Callable[[OSError], None],
        timeout_s: float,
    ) -> None:
        asyncio.get_running_loop().call_soon(failed, OSError(errno.ENETUNREACH, "an embedded store has no network"))


class EmbeddedConnector:
    """A `connection.Connector` for an in-process node."""

    def __init__(self, node: ServerNode | None = None) -> None:
        self.node = node
        self._channels: set[EmbeddedChannel] = set()

    def connect(self, address: str, events: ConnectionEvents) -> None:
        asyncio.get_running_loop().call_soon(self._connect, events)

    def _connect(self, events: ConnectionEvents) -> None:
        node = self.node
        store = next((store for store in list(_open_stores.values()) if node in (store.running or ())), None)
        if node is None or store is None:
            events.on_failed("the store is closed")
            return
        try:
            store.move_if_shared()
        except KvError as error:
            events.on_failed(error.message)
            return
        channel = EmbeddedChannel(node, store.loop, events, self._channels.discard)
        self._channels.add(channel)
        events.on_open(channel)

    async def close(self) -> None:
        """Close the channels of the running loop."""
        for channel in tuple(self._channels):
            if channel.loop is asyncio.get_running_loop():
                channel.close("closed by this client")

    def disconnect_all(self) -> None:
        for channel in tuple(self._channels):
            call_unless_closed(channel.loop, channel.close, "the store is closed")


class EmbeddedChannel:
    """A `connection.Channel` to an in-process node."""

    def __init__(
        self,
        node: ServerNode,
        node_loop: MovableLoop,
        events: ConnectionEvents,
        on_closed: Callable[[EmbeddedChannel], None],
    ) -> None:
        self._node = node
        self._node_loop = node_loop
        self._events = events
        self._on_closed = on_closed
        self.loop = asyncio.get_running_loop()
        self._receivers = Receivers()
        self._sending = False
        self._closed = False
        self.credential_id = 1  # act as the node itself, which has full access

    def send(self, frame: ClientFrame, receiver: Receiver) -> None:
        if self._closed:
            self.loop.call_soon(receiver.on_lost)
            return
        self._receivers.add(frame, receiver)
        self.send_one_way(frame)

    def send_one_way(self, frame: ClientFrame) -> None:
        if not self._closed:
            self._sending = True
            self._node_loop.submit(self._node.handle, frame, self._reply, self)
            self._sending = False

    def forget(self, frame_id: int) -> None:
        self._receivers.forget(frame_id)

    @property
    def silent(self) -> bool:
        return False  # there is no other node to fail over to

    def close(self, reason: str) -> None:
        """Close the channel in the next loop iteration, as a connection would."""
        if not self._closed:
            self._closed = True
            self.loop.call_soon(self._finish_close, reason)

    def _reply(self, frame: ServerFrame) -> None:
        # Defer a synchronous response, because the sender does not expect it before `send` returns.
        if self._sending or self.loop is not self._node_loop.host:
            self.push(frame)
        else:
            self._node_loop.call_as_host(self._deliver, frame)

    # --- `ClientConnection` -------------------------------------------------------------------------------------------

    certificate = None

    @property
    def congested(self) -> bool:
        return False  # frames arrive as soon as they are sent

    def postpone(self, work: Callable[[], object]) -> None:
        self._node_loop.defer(work)

    def push(self, frame: SentFrame) -> None:
        if isinstance(frame, RawWatchEvents):
            events = decode_events(frame.events)
            frame = WatchEvents(frame.id, frame.revision, events, frame.size_bytes, frame.more, frame.fingerprint)
        if self.loop is self._node_loop.host:
            self.loop.call_soon(self._deliver, frame)
        else:
            call_unless_closed(self.loop, self._deliver, frame)

    def _deliver(self, frame: ServerFrame) -> None:
        if not self._closed:
            self._receivers.deliver(frame)

    def _finish_close(self, reason: str) -> None:
        self._on_closed(self)
        self._node_loop.submit(self._node.connection_closed, self)
        self._events.on_closed(reason, "")
        self._receivers.notify_lost()


class LibraryLog:
    """Forwards the node's log to the standard `kvstore` logger, which the application can configure."""

    def __init__(self) -> None:
        self._logger = logging.getLogger("kvstore")

    def info(self, event: str, /, **fields: Any) -> None:
        self._log(logging.INFO, event, fields)

    def warning(self, event: str, /, **fields: Any) -> None:
        self._log(logging.WARNING, event, fields)

    def error(self, event: str, /, **fields: Any) -> None:
        self._log(logging.ERROR, event, fields)

    def _log(self, level: int, event: str, fields: dict[str, Any]) -> None:
        self._logger.log(level, "%s%s", event, "".join(f" {name}={value!r}" for name, value in fields.items()))


def _resolve_directory(path: str | os.PathLike[str]) -> str:
    """Return the absolute path. Raises `StartupError` for an address or `:memory:`, unless such a directory exists."""
    directory = absolute_path(path)
    if _NON_PATH_PATTERN.fullmatch(os.fsdecode(path)) and not os.path.isdir(directory):
        raise StartupError(  # omit the path, which may be a URL containing a secret
            "an embedded store needs the path of a directory, and has no in-memory mode. To connect to a cluster, "
            "use `kvstore.connect` or `kvstore.connect_sync`"
        )
    return directory


def open_embedded(
    path: str | os.PathLike[str], *, timeout_s: float = defaults.TIMEOUT_S, quota_bytes: int = defaults.QUOTA_BYTES
) -> EmbeddedClient:
    """Return a client for an in-process store, which keeps its data in the directory `path`.

        async with kvstore.open_embedded("shop.data") as kv:
            await kv.put(b"user/1", b"Ada")

        with kvstore.open_embedded("shop.data") as kv:  # without asyncio
            kv.put(b"user/1", b"Ada")

    The store is as durable and transactional as a cluster, but not replicated. A missing directory is created.
    `timeout_s` is the default `timeout` of every call, in seconds. `quota_bytes` limits the size of the store,
    including its history; 0 means no limit. A full store rejects new records (`quota_exceeded`), but still accepts
    deletes and reads.

    Time keeps running while the store is closed, according to the system clock. Opening it deletes the records, leases
    and locks that have expired in the meantime.

    Only one process at a time can open a directory. Opening raises `StartupError` with the code `data_dir_in_use` if
    another one has it open, `wal_damaged` or `state_damaged` if its files are damaged, and `data_format_newer` if a
    newer version wrote them. Within a process, all asyncio and blocking clients share the store, from any thread or
    event loop. It is closed when the last of them closes.
    """
    return EmbeddedClient(_resolve_directory(path), timeout_s=timeout_s, quota_bytes=quota_bytes)


def open_node_copy(path: str | os.PathLike[str], name: str) -> EmbeddedClient:
    """Return a client for a disposable copy of the data directory of `name`, the only member of its cluster.

    It opens no port and needs no access key. Opening it changes the directory, which must never serve as a node again.
    """
    return EmbeddedClient(_resolve_directory(path), timeout_s=_COPY_TIMEOUT_S, quota_bytes=0, node_name=name)


def open_embedded_sync(
    path: str | os.PathLike[str], *, timeout_s: float = defaults.TIMEOUT_S, quota_bytes: int = defaults.QUOTA_BYTES
) -> SyncClient:
    """Return a blocking client for an in-process store. All threads of the process can share it.

        kv = kvstore.open_embedded_sync("shop.data")
        kv.put(b"user/1", b"Ada")
        kv.close()

    The first call opens the store. See `open_embedded` for the arguments and errors.
    """
    directory = _resolve_directory(path)  # resolve now, in case the working directory changes before first use
    return SyncClient(
        lambda: EmbeddedClient(directory, timeout_s=timeout_s, quota_bytes=quota_bytes), os.path.realpath(directory)
    )
