"""A node's environment: clock, randomness, files, sockets and threads.

`raft`, `server` and `state` depend only on these protocols, whose real implementations follow below. Tests substitute
fakes to run the same code in virtual time, on disks that lose unsynced data. A test bans modules such as `time`,
`random`, `os`, `socket` and `threading` from those three packages.

A node runs on one event loop. Methods are not thread-safe unless documented otherwise.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import mmap
import os
import random
import shutil
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec import Struct

from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import KvError, StartupError
from kvstore.system.descriptors import DEFAULT_SHARES, Shares, allocate_shares, current_limit
from kvstore.system.dialling import Dialler
from kvstore.system.files import disk
from kvstore.system.files.private import make_private_directory, regular_file_opener
from kvstore.system.sockets import enable_keepalive
from kvstore.system.threads import DaemonThreads
from kvstore.system.tls.transport import Acceptor, HandshakeLimit, PeerCheck, RejectionCallback, Tls, TlsStream
from kvstore.system.tls.x509 import Purpose


class Clock(Protocol):
    def monotonic(self) -> float:
        """Return the seconds since an arbitrary fixed point. Never decreases."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds. May jump in either direction."""

    def cpu_wait_s(self) -> float:
        """Return the total seconds that the calling thread has waited for a CPU, or 0.0 if unknown."""


class RandomSource(Protocol):
    def random(self) -> float:
        """Return a float in [0, 1)."""

    def getrandbits(self, bits: int, /) -> int:
        """Return an integer with `bits` random bits, which is unpredictable outside of tests."""


class Timer(Protocol):
    def cancel(self) -> None: ...


class Scheduler(Protocol):
    """The part of the event loop that a node needs. Callbacks run one at a time."""

    def call_soon(self, callback: Callable[..., object], *args: Any) -> object: ...

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> Timer: ...

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        """Run `work` in a thread, then call `done(result, error)` on the loop."""


class Listener(Protocol):
    @property
    def address(self) -> str:
        """The bound `host:port`, with the assigned port if port 0 was requested."""

    def close(self) -> None: ...


class Network(Protocol):
    """Byte streams between nodes, as asyncio protocols and transports. `tls/transport.py` encrypts them."""

    async def listen(self, address: str, factory: Callable[[], asyncio.Protocol]) -> Listener:
        """Accept connections on `host:port`. Raises OSError, with EADDRINUSE if the port is taken."""

    def connect(
        self,
        address: str,
        factory: Callable[[], asyncio.Protocol],
        failed: Callable[[OSError], None],
        timeout_s: float,
    ) -> None:
        """Open a connection. Either the protocol from `factory` receives `connection_made`, or `failed` is called.

        `timeout_s` applies to each of the host's addresses, and excludes name resolution.
        """


class File(Protocol):
    """An open file with a single writer. Offsets and sizes are in bytes."""

    def write_at(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write all buffers consecutively at `offset`, without syncing. Raises OSError (ENOSPC, EIO)."""

    def sync(self) -> None:
        """Make all previous writes durable (`disk.sync_data`). May be called from another thread."""

    def truncate(self, size_bytes: int) -> None: ...

    def allocate(self, size_bytes: int) -> None:
        """Extend the file to `size_bytes` with zeroes, and reserve the space. Raises OSError (ENOSPC)."""

    def size(self) -> int: ...

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Return `size_bytes` bytes, or fewer at the end of the file."""

    def close(self) -> None: ...


class Files(Protocol):
    """The file system of a node's data directory. All errors are OSError, and new files are private to their owner."""

    def open(self, path: str, create: bool = False) -> File:
        """Open a file for reading and writing. It must not exist if `create` is true, and must exist otherwise."""

    def read(self, path: str) -> bytes: ...

    def read_uncached(self, path: str) -> bytes:
        """Read a file from disk, bypassing the page cache."""

    def replace(self, path: str, data: bytes) -> None:
        """Write a small file atomically and durably, by syncing a temporary file and renaming it."""

    def rename(self, old: str, new: str) -> None: ...

    def remove(self, path: str) -> None: ...

    def remove_tree(self, path: str) -> None:
        """Remove a directory recursively, if it exists."""

    def make_dirs(self, path: str) -> None: ...

    def list_dir(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""

    def exists(self, path: str) -> bool: ...

    def space(self, path: str) -> tuple[int, int]:
        """Return the free and total bytes of the file system that contains `path`, which must exist."""

    def is_dir(self, path: str) -> bool: ...

    def size(self, path: str) -> int: ...

    def sync_dir(self, path: str) -> None:
        """Make the creation, renaming and removal of files in a directory durable."""

    def lock(self, path: str) -> Callable[[], None] | None:
        """Lock a file and return a function that unlocks it, or None if it is already locked. Exiting unlocks it."""


class Log(Protocol):
    def info(self, event: str, /, **fields: Any) -> Any: ...

    def warning(self, event: str, /, **fields: Any) -> Any: ...

    def error(self, event: str, /, **fields: Any) -> Any: ...


class Environment(Struct):
    """Everything that a node needs from the operating system.

    - `shares`: how many files and connections each component may have open.
    - `tls`: the node's TLS configuration, or None if connections are unencrypted.
    - `resident_bytes`: returns the process's resident memory, or None if unknown.
    - `gil_wait_s`: how long an embedding program's threads may keep the GIL after one of the node's system calls.
    """

    clock: Clock
    rng: RandomSource
    scheduler: Scheduler
    network: Network
    files: Files
    shares: Shares = DEFAULT_SHARES
    tls: Tls | None = None
    resident_bytes: Callable[[], int | None] = lambda: None
    gil_wait_s: float = 0.0


# --- connections with optional TLS ------------------------------------------------------------------------------------


class _TlsListener:
    def __init__(self, listener: Listener, acceptor: Acceptor) -> None:
        self._listener = listener
        self._acceptor = acceptor

    @property
    def address(self) -> str:
        return self._listener.address

    def close(self) -> None:
        self._listener.close()
        self._acceptor.close()


async def listen(
    env: Environment,
    address: str,
    factory: Callable[[], asyncio.Protocol],
    on_rejected: RejectionCallback,
    plain_response: bytes | None,
    handshake_limit: HandshakeLimit,
    purpose: Purpose | None = None,
    encode_error: Callable[[KvError], bytes] | None = None,
) -> Listener:
    """Listen like `Network.listen`, using TLS if the node has certificates.

    - `on_rejected(peer, error)` is called for each failed handshake.
    - `plain_response` is sent to plaintext clients before disconnecting them. If it is None, they are accepted.
    - `handshake_limit()` returns the maximum number of concurrent handshakes, at least 1.
    - `purpose` and `encode_error` are passed to `PeerCheck`.
    """
    tls = env.tls
    if tls is None:
        return await env.network.listen(address, factory)
    acceptor = Acceptor(
        lambda: tls.contexts.get().accepting,
        tls.files,
        factory,
        env.scheduler.call_later,
        on_rejected,
        None if tls.accepts_plain else plain_response,
        handshake_limit,
        PeerCheck(tls.trust, purpose, encode_error),
    )
    return _TlsListener(await env.network.listen(address, acceptor.accept), acceptor)


def connect(
    env: Environment,
    address: str,
    factory: Callable[[], asyncio.Protocol],
    failed: Callable[[OSError | KvError], None],
    timeout_s: float,
    *,
    is_plain: bool = False,
) -> None:
    """Connect like `Network.connect`, using TLS if the node has certificates and `is_plain` is false.

    The peer must present a node certificate, but its name is not checked here.
    """
    tls = env.tls
    if tls is None or is_plain:
        env.network.connect(address, factory, failed, timeout_s)
        return

    def on_handshake(error: KvError | None) -> None:
        if error is not None:
            failed(error)

    def tls_factory() -> asyncio.Protocol:
        context = tls.contexts.get().dialling
        check = PeerCheck(tls.trust, "node")
        return TlsStream(context, tls.files, factory, on_handshake, env.scheduler.call_later, check=check)

    env.network.connect(address, tls_factory, failed, timeout_s)


# --- real implementations ---------------------------------------------------------------------------------------------


class SystemClock:
    monotonic = staticmethod(time.monotonic)

    @staticmethod
    def wall_ms() -> int:
        return time.time_ns() // 1_000_000

    @staticmethod
    def cpu_wait_s() -> float:
        # Linux only. This takes about 20 us, so avoid calling it on every sync.
        try:
            with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
                return int(file.read(64).split()[1]) / 1e9
        except (OSError, IndexError, ValueError):
            return 0.0


_THREAD_COUNT = 4


class LoopScheduler:
    """A `Scheduler` backed by an asyncio or uvloop event loop and a small thread pool."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Raises `StartupError` if the threads cannot be started."""
        self._loop = loop
        self.call_soon = loop.call_soon
        self.call_later = loop.call_later
        # There is a thread each for syncs, flushes and checkpoints, so none waits for another. Start them all now, so
        # that the node can still sync its log if the system runs out of threads later.
        try:
            self._threads = DaemonThreads(_THREAD_COUNT, "kvstore")
        except RuntimeError as error:
            raise StartupError(
                f"cannot start the {_THREAD_COUNT} threads that a node needs ({error}): raise the process limit "
                "(ulimit -u), or stop other processes"
            ) from error
        self._threads.join_at_exit()

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        def on_done(future: asyncio.Future[Any]) -> None:
            error = future.exception()
            done(None if error else future.result(), error)

        asyncio.wrap_future(self._threads.submit(work), loop=self._loop).add_done_callback(on_done)

    def close(self) -> None:
        self._threads.close()
        self._threads.join()


class _TcpListener:
    def __init__(self, servers: Sequence[asyncio.Server]) -> None:
        self._servers = servers
        host, port = servers[0].sockets[0].getsockname()[:2]
        self._address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    @property
    def address(self) -> str:
        return self._address

    def close(self) -> None:
        for server in self._servers:
            server.close()


class TcpNetwork:
    def __init__(self, loop: asyncio.AbstractEventLoop, dialler: Dialler | None = None) -> None:
        self._loop = loop
        self._dialler = dialler or Dialler(loop)
        self._connect_tasks: set[asyncio.Task[None]] = set()

    async def listen(self, address: str, factory: Callable[[], asyncio.Protocol]) -> Listener:
        """Listen on the host's addresses, skipping unavailable ones such as ::1 when IPv6 is disabled."""
        host, port = split_address(address, port_min=0)
        servers: list[asyncio.Server] = []
        bind_error: OSError | None = None
        for ip in dict.fromkeys(str(info[4][0]) for info in await self._dialler.addresses(host, port)):
            try:
                # Use a large backlog, because many clients connect simultaneously after a leader change.
                servers.append(await self._loop.create_server(factory, ip, port, backlog=1024))
            except OSError as error:
                if error.errno is None:  # since Python 3.12, asyncio reports an unavailable address without a number
                    error = OSError(errno.EADDRNOTAVAIL, str(error))
                if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    for server in servers:
                        server.close()
                    raise
                bind_error = error
            else:
                port = servers[0].sockets[0].getsockname()[1]  # reuse an assigned port for the other addresses
        if not servers:
            raise bind_error or OSError(errno.EADDRNOTAVAIL, f"no address found for {host}")
        for server in servers:
            for sock in server.sockets:
                enable_keepalive(sock)
        return _TcpListener(servers)

    def connect(
        self,
        address: str,
        factory: Callable[[], asyncio.Protocol],
        failed: Callable[[OSError], None],
        timeout_s: float,
    ) -> None:
        async def open_stream() -> None:
            try:
                host, port = split_address(address)
                await self._dialler.connect(factory, host, port, timeout_s)
            except OSError as error:
                failed(error)
            except Exception as error:  # report every failure, or the caller would never retry
                failed(OSError(errno.EINVAL, str(error) or type(error).__name__))

        task = self._loop.create_task(open_stream())
        self._connect_tasks.add(task)
        task.add_done_callback(self._connect_tasks.discard)


class SystemFile:
    def __init__(self, path: str, create: bool) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        self._fd = os.open(path, flags, 0o600)

    def write_at(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        # Join the buffers, because pwritev accepts at most 1,024 of them and may write only part.
        data: bytes | memoryview
        data = buffers[0] if len(buffers) == 1 and isinstance(buffers[0], bytes) else b"".join(buffers)
        written = os.pwrite(self._fd, data, offset)
        while written < len(data):
            count = os.pwrite(self._fd, memoryview(data)[written:], offset + written)
            if count == 0:
                raise OSError(errno.EIO, "a write made no progress")
            written += count

    def sync(self) -> None:
        disk.sync_data(self._fd)

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._fd, size_bytes)

    def allocate(self, size_bytes: int) -> None:
        disk.allocate(self._fd, size_bytes)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        parts: list[bytes] = []
        while size_bytes > 0:
            part = os.pread(self._fd, size_bytes, offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            size_bytes -= len(part)
        return b"".join(parts)

    def close(self) -> None:
        os.close(self._fd)


class SystemFiles:
    def open(self, path: str, create: bool = False) -> File:
        return SystemFile(path, create)

    def read(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def read_uncached(self, path: str) -> bytes:
        disk.evict(path)
        return self.read(path)

    def replace(self, path: str, data: bytes) -> None:
        temp_path = path + ".tmp"
        fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            view = memoryview(data)
            while view:
                view = view[os.write(fd, view) :]
            disk.sync(fd)
        finally:
            os.close(fd)
        os.replace(temp_path, path)
        self.sync_dir(os.path.dirname(path))

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def remove(self, path: str) -> None:
        os.remove(path)

    def remove_tree(self, path: str) -> None:
        try:
            shutil.rmtree(path)
        except FileNotFoundError:
            return

    def make_dirs(self, path: str) -> None:
        make_private_directory(path)

    def list_dir(self, path: str) -> list[str]:
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def space(self, path: str) -> tuple[int, int]:
        usage = shutil.disk_usage(path)
        return usage.free, usage.total

    def is_dir(self, path: str) -> bool:
        return os.path.isdir(path)

    def size(self, path: str) -> int:
        return os.path.getsize(path)

    def sync_dir(self, path: str) -> None:
        disk.sync_directory(path)

    def lock(self, path: str, dir_fd: int | None = None) -> Callable[[], None] | None:
        fd = regular_file_opener(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, dir_fd)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            return None
        _locks.add(fd)

        def release() -> None:
            if fd in _locks:
                _locks.remove(fd)
                # Unlock explicitly. Closing is not enough while a newly forked child still holds the descriptor.
                fcntl.flock(fd, fcntl.LOCK_UN)
                os.close(fd)

        return release


_locks: set[int] = set()


def _close_locks_after_fork() -> None:
    """Close inherited lock descriptors, so that a forked child does not keep its parent's locks alive."""
    while _locks:
        os.close(_locks.pop())


os.register_at_fork(after_in_child=_close_locks_after_fork)


class SystemRandomSource:
    """Uses a fast generator for jitter, and a secure one, which is 25 times slower, for ids."""

    def __init__(self) -> None:
        self._system = random.SystemRandom()
        self.random = random.Random(self._system.getrandbits(64)).random  # noqa: S311  # only for jitter
        self.getrandbits = self._system.getrandbits


def _resident_bytes() -> int | None:
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:  # Linux only
            return int(file.read().split()[1]) * mmap.PAGESIZE
    except OSError:
        return None


def system_environment(loop: asyncio.AbstractEventLoop) -> Environment:
    return Environment(
        SystemClock(),
        SystemRandomSource(),
        LoopScheduler(loop),
        TcpNetwork(loop),
        SystemFiles(),
        allocate_shares(current_limit()),
        resident_bytes=_resident_bytes,
    )
