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
from kvstore.redis.gateway.scripts.lua import Scripts
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.gateway.scripts.runs import EVAL, Failed, More, Outcome, Question, Run, Task, carry_out
from kvstore.redis.protocol.reply import REPLY_BYTES_MAX, error
from kvstore.shares import Caller, Usage

# One access key can use four. An idle sandbox takes about 40 MiB.
SANDBOXES_MAX = 8
# Lua gets 64 MiB of this. The rest holds the copied records and three representations of the largest reply.
_MEMORY_BYTES_MAX = 1024 * 1024 * 1024
_MESSAGE_BYTES_MAX = REPLY_BYTES_MAX + 16 * 1024 * 1024
# Large enough to read most messages without pausing the transport.
_BUFFER_BYTES = 1024 * 1024
# Startup normally takes half a second, but can be much slower on an overloaded machine.
_START_S = 60.0
# CPU limit per task, which makes the OS terminate a runaway sandbox if the gateway has died.
_ORPHAN_S = 10.0
_IDLE_S = 60.0
TOGETHER_S = 1.5
"""The time limit for a batch. If the batch is killed, each script still has time to run alone."""
# Size of a sandbox's script cache. Applications have a few dozen scripts, and a large one is 50 kB.
_TEXTS_BYTES_MAX = 8 * 1024 * 1024
_TEXT_OVERHEAD_BYTES = 128
# Garbage collection thresholds, which shift most collections to the idle time between tasks.
_GARBAGE_MAX, _GARBAGE_IN_TASK_MAX = 700, 20_000
_TOO_LONG = error(
    "ERR the script or command ran for too long and was stopped; nothing was changed. Split it into smaller steps"
)
_CRASHED = error(
    "ERR the script or command needed too much memory or crashed; nothing was changed. Split it into smaller steps"
)

AskGateway = Callable[[Question], Awaitable[bytes | More]]
_Work = TypeVar("_Work", bound=Task | More)


class _Order(Struct, array_like=True):
    """A task as sent to a sandbox, with each script replaced by its index in the sandbox's script cache.

    The sandbox truncates its cache to `kept` entries, then appends `texts`.
    """

    task: Task | More
    kept: int
    texts: list[bytes]


_decode_order = msgpack.Decoder(_Order).decode
_decode_report: Callable[[bytes | bytearray], Outcome | Question] = msgpack.Decoder(Outcome | Question).decode


class Sandbox(Protocol):
    """Runs one task at a time, for as long as `is_open` is true."""

    is_open: bool

    async def start(self) -> None:
        """Wait until the sandbox is ready. Raises `OSError`."""

    async def run(self, task: Task, ask: AskGateway, limit_s: float) -> Outcome:
        """Run a task. Time spent in `send_query` does not count towards `limit_s`.

        If more parts join, the remaining time is capped at `BATCH_TIMEOUT_S`.
        """

    def close(self) -> None:
        """Terminate the sandbox immediately, even during a task."""


class SandboxProcess:
    """A `Sandbox` that runs in a subprocess."""

    def __init__(self) -> None:
        """Spawn the process. Raises `OSError`."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                # Use a new session so that Ctrl-C reaches only the gateway.
                self._process = subprocess.Popen(  # noqa: S603  # our own program
                    [sys.executable, "-P", "-m", __name__],
                    stdin=theirs.fileno(),
                    env=environment,
                    start_new_session=True,
                )
            except OSError:
                self._socket.close()
                raise
        self.is_open = True
        self._writer: asyncio.StreamWriter | None = None
        self._numbers: dict[bytes, bytes] = {}  # source -> index in the sandbox's cache
        self._texts_bytes = 0

    async def start(self) -> None:
        self._reader, self._writer = await asyncio.open_unix_connection(sock=self._socket, limit=_BUFFER_BYTES)
        await self._receive(_START_S)

    async def run(self, task: Task, ask: AskGateway, limit_s: float) -> Outcome:
        assert self._writer is not None, "the sandbox has not been started"
        message, now = msgpack.encode(self._order(task)), asyncio.get_running_loop().time
        while self.is_open and limit_s > 0:
            began = now()
            try:
                self._writer.write(_framed(message))
                report = _decode_report(await self._receive(limit_s))
            except TimeoutError:
                break
            except (OSError, DecodeError):
                self.close()
                return Failed(_CRASHED)
            if not isinstance(report, Question):
                return report
            limit_s -= now() - began
            found = await ask(report)
            if isinstance(found, More) and found.parts:
                limit_s = min(limit_s, TOGETHER_S)
            message = msgpack.encode(self._order(found)) if isinstance(found, More) else found
        self.close()
        return Failed(_TOO_LONG, is_late=True)

    def close(self) -> None:
        self.is_open = False
        self._process.kill()
        self._process.wait()
        if self._writer is None:
            self._socket.close()
        else:
            self._writer.transport.abort()

    def _order(self, task: Task | More) -> _Order:
        numbers, texts = self._numbers, list[bytes]()
        if self._texts_bytes > _TEXTS_BYTES_MAX:
            numbers.clear()
            self._texts_bytes = 0

        def number_of(text: bytes) -> bytes:
            if text not in numbers:
                numbers[text] = b"%d" % len(numbers)
                texts.append(text)
                self._texts_bytes += len(text) + _TEXT_OVERHEAD_BYTES
            return numbers[text]

        kept = len(numbers)
        return _Order(_with_scripts(task, number_of), kept, texts)

    async def _receive(self, limit_s: float) -> bytes:
        """Return the next message. Raises `TimeoutError` after `limit_s`, or another `OSError` on failure."""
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

    def __init__(self, make: Callable[[], Sandbox] = SandboxProcess, most: int = SANDBOXES_MAX) -> None:
        self._make = make
        self._most = most
        self._usage = Usage()
        self._idle: list[tuple[Sandbox, float]] = []  # (sandbox, idle since), newest last
        self._busy: set[Sandbox] = set()
        self._waiting: list[tuple[Caller, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def lent(self, caller: Caller, until: float) -> AsyncIterator[Sandbox]:
        """Borrow a sandbox from the pool. Raises `Unavailable` if none is available before the deadline `until`."""
        loop = asyncio.get_running_loop()
        intent: asyncio.Future[None] = loop.create_future()
        self._waiting.append((caller, intent))
        self._hand_out()
        sandbox = None
        try:
            if not intent.done():
                await asyncio.wait([intent], timeout=until - loop.time())
            if not intent.done():
                raise GatewayBusy("the gateway is busy with other scripts; shorten them, or start more gateways")
            try:
                is_new = not self._idle
                sandbox = self._make() if is_new else self._idle.pop()[0]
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
            if intent.done():
                self._usage.add(caller, -1)
                self._hand_out()
            else:
                self._waiting.remove((caller, intent))

    def _hand_out(self) -> None:
        for caller, intent in tuple(self._waiting):
            if self._usage.allows(self._most, caller):
                self._waiting.remove((caller, intent))
                self._usage.add(caller)
                intent.set_result(None)

    def trim(self) -> None:
        """Close sandboxes that have been idle for `_IDLE_S`, always keeping one."""
        while len(self._idle) > 1 and self._idle[0][1] < asyncio.get_running_loop().time() - _IDLE_S:
            self._idle.pop(0)[0].close()

    def close(self) -> None:
        for sandbox in (*self._busy, *[sandbox for sandbox, _ in self._idle]):
            sandbox.close()
        self._idle.clear()


def _with_scripts(task: _Work, change: Callable[[bytes], bytes]) -> _Work:
    """Return the task with `transform` applied to each script."""

    def changed(command: Command) -> Command:
        is_script = len(command) > 1 and command[0].upper() in EVAL
        return [command[0], change(command[1]), *command[2:]] if is_script else command

    if not isinstance(task, (Run, More)):
        return task
    parts = [structs.replace(part, commands=list(map(changed, part.commands))) for part in task.parts]
    return structs.replace(task, parts=parts)


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(4, "big") + message


# --- subprocess side --------------------------------------------------------------------------------------------------


def _send(to: socket.socket, message: bytes) -> None:
    to.sendall(_framed(message))


def _receive(source: socket.socket) -> bytearray:
    """Return the next message. Raises `OSError`."""
    return _read(source, int.from_bytes(_read(source, 4), "big"))


def _read(source: socket.socket, size_bytes: int) -> bytearray:
    data = bytearray(size_bytes)
    missing = memoryview(data)
    while missing:
        count = source.recv_into(missing)
        if not count:
            raise ConnectionError("the gateway closed the connection")
        missing = missing[count:]
    return data


def _receive_order(gateway: socket.socket, texts: list[bytes]) -> Task | More:
    """Receive the next task and restore its script sources. Raises `OSError`."""
    order = _decode_order(_receive(gateway))
    texts[order.kept :] = order.texts
    return _with_scripts(order.task, lambda number: texts[int(number)])


def _ask(gateway: socket.socket, texts: list[bytes], question: Question) -> bytes | More:
    try:
        _send(gateway, msgpack.encode(question))
        return cast(More, _receive_order(gateway, texts)) if question.kind == "more" else bytes(_receive(gateway))
    except OSError:
        sys.exit()  # the gateway has exited


def _serve() -> None:
    """Run tasks received on standard input until the gateway exits."""
    if sys.platform == "linux":  # other systems do not enforce this limit
        hard = resource.getrlimit(resource.RLIMIT_AS)[1]
        most = _MEMORY_BYTES_MAX if hard == resource.RLIM_INFINITY else min(hard, _MEMORY_BYTES_MAX)
        resource.setrlimit(resource.RLIMIT_AS, (most, most))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    scripts, hints, mirror = Scripts(), Hints(), Mirror()
    texts: list[bytes] = []
    gc.freeze()  # exclude the imported modules from future collections
    gc.set_threshold(_GARBAGE_IN_TASK_MAX)
    with socket.socket(fileno=0) as gateway:
        try:
            _send(gateway, b"")
            while True:
                task = cast(Task, _receive_order(gateway, texts))
                signal.setitimer(signal.ITIMER_PROF, _ORPHAN_S)
                _send(gateway, msgpack.encode(carry_out(task, scripts, hints, mirror, partial(_ask, gateway, texts))))
                if gc.get_count()[0] > _GARBAGE_MAX or any(gc.get_count()[1:]):
                    gc.collect()
        except (OSError, MemoryError):
            return  # the gateway has either exited or will report the crash


if __name__ == "__main__":
    _serve()
