"""The subprocesses that run scripts, each started as `python -m kvstore.redis.gateway.scripts.sandbox`.

Lua can interrupt a script only between instructions, but a single `string.find` can take years, and `table.sort`,
`string.rep` or the compiler many seconds. Threads cannot be killed, so the gateway runs all Lua in subprocesses and
kills those that take too long. A crash or memory exhaustion affects only that sandbox's clients. A sandbox never
modifies the store (`runs.py`), so it is always safe to kill.

Sandboxes start on demand and inherit neither the gateway's access key nor its connections. Each access key gets a fair
share of them (`kvstore/shares.py`).
"""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol, TypeVar, cast

from msgspec import DecodeError, Struct, msgpack, structs

from kvstore.redis.gateway.cluster.store import GatewayBusy
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.hints import Hints
from kvstore.redis.gateway.scripts.lua import ScriptEngine
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.gateway.scripts.runs import EVAL_COMMANDS, Failed, MoreParts, Outcome, Query, Run, Task, execute_task
from kvstore.redis.protocol.reply import REPLY_BYTES_MAX, encode_error
from kvstore.shares import ShareOwner, Usage

# A non-admin key can use four. An idle sandbox takes about 40 MiB.
SANDBOXES_MAX = 8
# Lua gets 64 MiB of this. The rest holds the copied records and three representations of the largest reply.
_MEMORY_BYTES_MAX = 1024 * 1024 * 1024
_MESSAGE_BYTES_MAX = REPLY_BYTES_MAX + 16 * 1024 * 1024
# Large enough to read most messages without pausing the transport.
_BUFFER_BYTES = 1024 * 1024
# Startup normally takes half a second, but can be much slower on an overloaded machine.
_START_TIMEOUT_S = 60.0
# CPU limit per task, which makes the OS terminate a runaway sandbox if the gateway has died.
_CPU_LIMIT_S = 10.0
_IDLE_TIMEOUT_S = 60.0
BATCH_TIMEOUT_S = 1.5
"""The time limit for a batch. If the batch is killed, each script still has time to run alone."""
# Size of a sandbox's script cache. Applications have a few dozen scripts, and a large one is 50 kB.
_SOURCES_BYTES_MAX = 8 * 1024 * 1024
_SOURCE_OVERHEAD_BYTES = 128
# Garbage collection thresholds, which shift most collections to the idle time between tasks.
_GC_IDLE_THRESHOLD = 700
_GC_BUSY_THRESHOLD = 20_000
_TIMEOUT_ERROR = encode_error(
    "ERR the script or command ran for too long and was stopped; nothing was changed. Split it into smaller steps"
)
_CRASH_ERROR = encode_error(
    "ERR the script or command needed too much memory or crashed; nothing was changed. Split it into smaller steps"
)

QueryHandler = Callable[[Query], Awaitable[bytes | MoreParts]]
_Work = TypeVar("_Work", bound=Task | MoreParts)


class _TaskMessage(Struct, array_like=True):
    """A task as sent to a sandbox, with each script replaced by its index in the sandbox's script cache.

    The sandbox truncates its cache to `cached_count` entries, then appends `new_sources`.
    """

    task: Task | MoreParts
    cached_count: int
    new_sources: list[bytes]


_decode_task = msgpack.Decoder(_TaskMessage).decode
_decode_report: Callable[[bytes | bytearray], Outcome | Query] = msgpack.Decoder(Outcome | Query).decode


class Sandbox(Protocol):
    """Runs one task at a time, for as long as `is_open` is true."""

    is_open: bool

    async def start(self) -> None:
        """Wait until the sandbox is ready. Raises `OSError`."""

    async def run(self, task: Task, send_query: QueryHandler, limit_s: float) -> Outcome:
        """Run a task. Time spent in `send_query` does not count towards `limit_s`.

        If more parts join, the remaining time is capped at `BATCH_TIMEOUT_S`.
        """

    def close(self) -> None:
        """Terminate the sandbox immediately, even during a task."""


class SandboxProcess:
    def __init__(self) -> None:
        """Spawn the process. Raises `OSError`."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        self._socket, child_socket = socket.socketpair()
        with child_socket:
            try:
                # Use a new session so that Ctrl-C reaches only the gateway.
                self._process = subprocess.Popen(  # noqa: S603  # our own program
                    [sys.executable, "-P", "-m", __name__],
                    stdin=child_socket.fileno(),
                    env=environment,
                    start_new_session=True,
                )
            except OSError:
                self._socket.close()
                raise
        self.is_open = True
        self._writer: asyncio.StreamWriter | None = None
        self._script_indexes: dict[bytes, bytes] = {}  # source -> index in the sandbox's cache
        self._sources_bytes = 0

    async def start(self) -> None:
        self._reader, self._writer = await asyncio.open_unix_connection(sock=self._socket, limit=_BUFFER_BYTES)
        await self._receive(_START_TIMEOUT_S)

    async def run(self, task: Task, send_query: QueryHandler, limit_s: float) -> Outcome:
        assert self._writer is not None, "the sandbox has not been started"
        message = msgpack.encode(self._build_message(task))
        now = asyncio.get_running_loop().time
        while self.is_open and limit_s > 0:
            started_at = now()
            try:
                self._writer.write(_frame(message))
                report = _decode_report(await self._receive(limit_s))
            except TimeoutError:
                break
            except (OSError, DecodeError):
                self.close()
                return Failed(_CRASH_ERROR)
            if not isinstance(report, Query):
                return report
            limit_s -= now() - started_at
            response = await send_query(report)
            if isinstance(response, MoreParts) and response.parts:
                limit_s = min(limit_s, BATCH_TIMEOUT_S)
            message = msgpack.encode(self._build_message(response)) if isinstance(response, MoreParts) else response
        self.close()
        return Failed(_TIMEOUT_ERROR, timed_out=True)

    def close(self) -> None:
        self.is_open = False
        self._process.kill()
        self._process.wait()
        if self._writer is None:
            self._socket.close()
        else:
            self._writer.transport.abort()

    def _build_message(self, task: Task | MoreParts) -> _TaskMessage:
        indexes = self._script_indexes
        new_sources = list[bytes]()
        if self._sources_bytes > _SOURCES_BYTES_MAX:
            indexes.clear()
            self._sources_bytes = 0

        def intern_script(source: bytes) -> bytes:
            if source not in indexes:
                indexes[source] = b"%d" % len(indexes)
                new_sources.append(source)
                self._sources_bytes += len(source) + _SOURCE_OVERHEAD_BYTES
            return indexes[source]

        cached_count = len(indexes)
        return _TaskMessage(_map_scripts(task, intern_script), cached_count, new_sources)

    async def _receive(self, limit_s: float) -> bytes:
        try:
            async with asyncio.timeout(limit_s):
                size_bytes = int.from_bytes(await self._reader.readexactly(4), "big")
                if size_bytes > _MESSAGE_BYTES_MAX:
                    raise ConnectionError(f"a message of {size_bytes} bytes is too large")
                return await self._reader.readexactly(size_bytes)
        except asyncio.IncompleteReadError:
            raise ConnectionError("the sandbox has exited") from None


class Sandboxes:
    """The gateway's pool of sandboxes."""

    def __init__(self, factory: Callable[[], Sandbox] = SandboxProcess, max_size: int = SANDBOXES_MAX) -> None:
        self._factory = factory
        self._max_size = max_size
        self._usage = Usage()
        self._idle: list[tuple[Sandbox, float]] = []  # (sandbox, idle since), newest last
        self._busy: set[Sandbox] = set()
        self._waiting: list[tuple[ShareOwner, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def acquire(self, share_owner: ShareOwner, deadline: float) -> AsyncIterator[Sandbox]:
        """Borrow a sandbox from the pool. Raises `Unavailable` if none is available before `deadline`."""
        loop = asyncio.get_running_loop()
        permit: asyncio.Future[None] = loop.create_future()
        self._waiting.append((share_owner, permit))
        self._grant_permits()
        sandbox = None
        try:
            if not permit.done():
                await asyncio.wait([permit], timeout=deadline - loop.time())
            if not permit.done():
                raise GatewayBusy("the gateway is busy with other scripts; shorten them, or start more gateways")
            try:
                is_new = not self._idle
                sandbox = self._factory() if is_new else self._idle.pop()[0]
                self._busy.add(sandbox)
                if is_new:
                    await sandbox.start()
            except OSError as failure:
                raise GatewayBusy(f"the gateway cannot start a script sandbox: {failure}") from failure
            yield sandbox
            if sandbox.is_open:
                self._busy.remove(sandbox)
                self._idle.append((sandbox, loop.time()))
        finally:
            if sandbox in self._busy:  # it may be in the middle of a task
                self._busy.remove(sandbox)
                sandbox.close()
            if permit.done():
                self._usage.add(share_owner, -1)
                self._grant_permits()
            else:
                self._waiting.remove((share_owner, permit))

    def _grant_permits(self) -> None:
        for share_owner, permit in tuple(self._waiting):
            if self._usage.allows(self._max_size, share_owner):
                self._waiting.remove((share_owner, permit))
                self._usage.add(share_owner)
                permit.set_result(None)

    def trim(self) -> None:
        while len(self._idle) > 1 and self._idle[0][1] < asyncio.get_running_loop().time() - _IDLE_TIMEOUT_S:
            self._idle.pop(0)[0].close()

    def close(self) -> None:
        for sandbox in (*self._busy, *[sandbox for sandbox, _ in self._idle]):
            sandbox.close()
        self._idle.clear()


def _map_scripts(task: _Work, transform: Callable[[bytes], bytes]) -> _Work:

    def map_command(command: Command) -> Command:
        is_script = len(command) > 1 and command[0].upper() in EVAL_COMMANDS
        return [command[0], transform(command[1]), *command[2:]] if is_script else command

    if not isinstance(task, (Run, MoreParts)):
        return task
    parts = [structs.replace(part, commands=list(map(map_command, part.commands))) for part in task.parts]
    return structs.replace(task, parts=parts)


def _frame(message: bytes) -> bytes:
    return len(message).to_bytes(4, "big") + message


# --- subprocess side --------------------------------------------------------------------------------------------------


def _send(sock: socket.socket, message: bytes) -> None:
    sock.sendall(_frame(message))


def _receive(sock: socket.socket) -> bytearray:
    return _read_exactly(sock, int.from_bytes(_read_exactly(sock, 4), "big"))


def _read_exactly(sock: socket.socket, size_bytes: int) -> bytearray:
    data = bytearray(size_bytes)
    unfilled = memoryview(data)
    while unfilled:
        count = sock.recv_into(unfilled)
        if not count:
            raise ConnectionError("the gateway closed the connection")
        unfilled = unfilled[count:]
    return data


def _receive_task(gateway: socket.socket, sources: list[bytes]) -> Task | MoreParts:
    message = _decode_task(_receive(gateway))
    sources[message.cached_count :] = message.new_sources
    return _map_scripts(message.task, lambda index: sources[int(index)])


def _send_query(gateway: socket.socket, sources: list[bytes], query: Query) -> bytes | MoreParts:
    try:
        _send(gateway, msgpack.encode(query))
        return cast(MoreParts, _receive_task(gateway, sources)) if query.kind == "more" else bytes(_receive(gateway))
    except OSError:
        sys.exit()  # the gateway has exited


def _serve() -> None:
    """Run tasks received on standard input until the gateway exits."""
    if sys.platform == "linux":  # other systems do not enforce this limit
        hard_limit = resource.getrlimit(resource.RLIMIT_AS)[1]
        limit = _MEMORY_BYTES_MAX if hard_limit == resource.RLIM_INFINITY else min(hard_limit, _MEMORY_BYTES_MAX)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    scripts = ScriptEngine()
    hints = Hints()
    mirror = Mirror()
    sources: list[bytes] = []
    gc.freeze()  # exclude the imported modules from future collections
    gc.set_threshold(_GC_BUSY_THRESHOLD)
    with socket.socket(fileno=0) as gateway:
        try:
            _send(gateway, b"")
            while True:
                task = cast(Task, _receive_task(gateway, sources))
                signal.setitimer(signal.ITIMER_PROF, _CPU_LIMIT_S)
                _send(
                    gateway,
                    msgpack.encode(execute_task(task, scripts, hints, mirror, partial(_send_query, gateway, sources))),
                )
                if gc.get_count()[0] > _GC_IDLE_THRESHOLD or any(gc.get_count()[1:]):
                    gc.collect()
        except (OSError, MemoryError):
            return  # the gateway has either exited or will report the crash


if __name__ == "__main__":
    _serve()
