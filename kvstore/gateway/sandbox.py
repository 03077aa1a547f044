"""The processes in which scripts run. `python -m kvstore.gateway.sandbox` is such a process.

Lua can stop a script only between two of its instructions. One call of `string.find` can take years, and `table.sort`,
`string.rep` or the compiler many seconds. A thread cannot be ended from outside, but a process can. So the gateway runs
no Lua itself. If a sandbox takes too long, the gateway kills it. If it crashes or has no memory left, only its own
clients get an error. A sandbox changes nothing (`runs.py`), so it may end at any moment.

A sandbox starts when it is needed, and has neither the access key nor the connections of the gateway. Each access key
has a share of the sandboxes (`kvstore/shares.py`).
"""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol

from msgspec import DecodeError, msgpack

from kvstore.gateway.lua import Scripts
from kvstore.gateway.runs import Ask, Failed, Outcome, Question, Task, carry_out
from kvstore.protocol.errors import Unavailable
from kvstore.redis.reply import REPLY_BYTES_MAX, error
from kvstore.shares import Caller, Usage

# One key gets four. An idle one takes about 40 MiB.
SANDBOXES_MAX = 8
# Lua has 64 MiB of this. The rest is for the copy of the records, and for the largest reply in its three forms.
_MEMORY_BYTES_MAX = 1024 * 1024 * 1024
_MESSAGE_BYTES_MAX = REPLY_BYTES_MAX + 16 * 1024 * 1024
# A start takes half a second. This limit is for a machine that is very busy.
_START_S = 60.0
# If the gateway was killed, the system ends a sandbox after this much processor time for one task.
_ORPHAN_S = 10.0
_IDLE_S = 60.0
_TOO_LONG = error("ERR the script or command ran for too long, and was stopped; nothing was changed")
_CRASHED = error("ERR the script or command needed too much memory, or crashed; nothing was changed")

_decode_task: Callable[[bytes | bytearray], Task] = msgpack.Decoder(Task).decode
_decode_report: Callable[[bytes | bytearray], Outcome | Question] = msgpack.Decoder(Outcome | Question).decode


class Sandbox(Protocol):
    """Does one task at a time. If `is_open` is false, it takes no more."""

    is_open: bool

    async def start(self, threads: ThreadPoolExecutor) -> None:
        """Return when it is ready. Raises `OSError`."""

    def run(self, task: Task, ask: Ask, limit_s: float) -> Outcome:
        """Do a task, in a thread. The time that `ask` takes does not count for `limit_s`."""

    def close(self) -> None:
        """End it at once, even in the middle of a task."""


class SandboxProcess:
    """A `Sandbox` in a process of its own."""

    def __init__(self) -> None:
        """Raises `OSError`."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                # In a session of its own, Ctrl-C reaches only the gateway.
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

    async def start(self, threads: ThreadPoolExecutor) -> None:
        self._socket.settimeout(_START_S)
        await asyncio.get_running_loop().run_in_executor(threads, _receive, self._socket)

    def run(self, task: Task, ask: Ask, limit_s: float) -> Outcome:
        message = msgpack.encode(task)
        while True:
            began = time.monotonic()
            try:
                self._socket.settimeout(max(limit_s, 0.001))
                _send(self._socket, message)
                report = _decode_report(_receive(self._socket))
            except (OSError, DecodeError) as failure:
                self.close()
                return Failed(_TOO_LONG, is_late=True) if isinstance(failure, TimeoutError) else Failed(_CRASHED)
            if not isinstance(report, Question):
                return report
            limit_s -= time.monotonic() - began
            if limit_s <= 0:
                self.close()
                return Failed(_TOO_LONG, is_late=True)
            message = ask(report)

    def close(self) -> None:
        self.is_open = False
        self._process.kill()
        self._process.wait()
        self._socket.close()


class Sandboxes:
    """All sandboxes of a gateway."""

    def __init__(self, make: Callable[[], Sandbox] = SandboxProcess, most: int = SANDBOXES_MAX) -> None:
        self._make = make
        self._most = most
        self.threads = ThreadPoolExecutor(most, "sandbox")
        """Each waits for one sandbox."""
        self._usage = Usage()
        self._idle: list[tuple[Sandbox, float]] = []  # with the time since when; the newest one is last
        self._busy: set[Sandbox] = set()
        self._waiting: list[tuple[Caller, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def lent(self, caller: Caller, until: float) -> AsyncIterator[Sandbox]:
        """Lend a sandbox for a block. Raises `Unavailable` if the caller gets none before the time `until`."""
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[None] = loop.create_future()
        self._waiting.append((caller, turn))
        self._hand_out()
        sandbox = None
        try:
            if not turn.done():
                await asyncio.wait([turn], timeout=until - loop.time())
            if not turn.done():
                raise Unavailable("the gateway is busy with other scripts", code="overloaded")
            try:
                is_new = not self._idle
                sandbox = self._make() if is_new else self._idle.pop()[0]
                self._busy.add(sandbox)
                if is_new:
                    await sandbox.start(self.threads)
            except OSError as failure:
                raise Unavailable(f"the gateway cannot start a process for scripts: {failure}") from failure
            yield sandbox
            if sandbox.is_open:
                self._busy.remove(sandbox)
                self._idle.append((sandbox, loop.time()))
        finally:
            if sandbox in self._busy:  # it may be in the middle of a task
                self._busy.remove(sandbox)
                sandbox.close()
            if turn.done():
                self._usage.add(caller, -1)
                self._hand_out()
            else:
                self._waiting.remove((caller, turn))

    def _hand_out(self) -> None:
        for caller, turn in tuple(self._waiting):
            if self._usage.allows(self._most, caller):
                self._waiting.remove((caller, turn))
                self._usage.add(caller)
                turn.set_result(None)

    def trim(self) -> None:
        """End the sandboxes that were not needed lately. One stays."""
        while len(self._idle) > 1 and self._idle[0][1] < asyncio.get_running_loop().time() - _IDLE_S:
            self._idle.pop(0)[0].close()

    def close(self) -> None:
        """End all sandboxes. Their threads end as soon as the gateway has answered their last question."""
        for sandbox in (*self._busy, *[sandbox for sandbox, _ in self._idle]):
            sandbox.close()
        self._idle.clear()


def _send(to: socket.socket, message: bytes) -> None:
    to.sendall(len(message).to_bytes(4, "big") + message)


def _receive(source: socket.socket) -> bytearray:
    """Return the next message. Raises `OSError`."""
    size_bytes = int.from_bytes(_read(source, 4), "big")
    if size_bytes > _MESSAGE_BYTES_MAX:
        raise ConnectionError(f"a message of {size_bytes} bytes is too large")
    return _read(source, size_bytes)


def _read(source: socket.socket, size_bytes: int) -> bytearray:
    data = bytearray(size_bytes)
    missing = memoryview(data)
    while missing:
        count = source.recv_into(missing)
        if not count:
            raise ConnectionError("the other process has ended")
        missing = missing[count:]
    return data


def _ask(gateway: socket.socket, question: Question) -> bytes:
    try:
        _send(gateway, msgpack.encode(question))
        return bytes(_receive(gateway))
    except OSError:
        sys.exit()  # the gateway has ended


def _serve() -> None:
    """Do the tasks that come on the standard input, until the gateway ends."""
    if sys.platform == "linux":  # other systems do not keep this limit
        hard = resource.getrlimit(resource.RLIMIT_AS)[1]
        most = _MEMORY_BYTES_MAX if hard == resource.RLIM_INFINITY else min(hard, _MEMORY_BYTES_MAX)
        resource.setrlimit(resource.RLIMIT_AS, (most, most))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    scripts = Scripts()
    with socket.socket(fileno=0) as gateway:
        try:
            _send(gateway, b"")
            while True:
                task = _decode_task(_receive(gateway))
                signal.setitimer(signal.ITIMER_PROF, _ORPHAN_S)
                _send(gateway, msgpack.encode(carry_out(task, scripts, partial(_ask, gateway))))
        except (OSError, MemoryError):
            return  # the gateway has ended, or tells the client


if __name__ == "__main__":
    _serve()
