"""An in-process Redis gateway and client that communicate without sockets.

This is the real gateway, and it works with any store client: simulated, networked or embedded. It deletes expired keys
only on request.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache
from random import Random
from typing import Any

import hiredis
from greenlet import getcurrent, greenlet

from kvstore.client.client import Client
from kvstore.redis.gateway.connections.connection import Connection
from kvstore.redis.gateway.gateway import Gateway
from kvstore.redis.gateway.scripts.hints import Hints
from kvstore.redis.gateway.scripts.lua import ScriptEngine
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.gateway.scripts.runs import Outcome, Query, Task, execute_task
from kvstore.redis.gateway.scripts.sandbox import QueryHandler, Sandboxes

# A simulated second can take many real seconds, which must not make scripts time out.
_SCRIPT_TIME_LIMIT_S = 3600.0

Command = tuple[bytes, ...]


class InProcessSandbox:
    """A `Sandbox` that starts immediately and is never killed."""

    is_open = True

    def __init__(self, time_limit_s: float = _SCRIPT_TIME_LIMIT_S) -> None:
        self._engine = ScriptEngine(time_limit_s=time_limit_s)
        self._hints = Hints()
        self._mirror = Mirror()

    async def start(self) -> None: ...

    async def run(self, task: Task, handle_query: QueryHandler, limit_s: float) -> Outcome:
        runner = greenlet(execute_task)
        try:
            report: Outcome | Query = runner.switch(task, self._engine, self._hints, self._mirror, getcurrent().switch)
            while isinstance(report, Query):
                report = runner.switch(await handle_query(report))
            return report
        finally:
            if not runner.dead:
                runner.throw()

    def close(self) -> None: ...


class InProcessGateway(Gateway):
    def __init__(self, client: Client, rng: Random, sandbox: Callable[[], InProcessSandbox] = InProcessSandbox) -> None:
        """Wrap `client`, which the caller remains responsible for closing."""
        super().__init__(lambda _: client, None, sandboxes=Sandboxes(sandbox, 1))
        loop = cache(asyncio.get_running_loop)
        self.backend.time.now = lambda: loop().time()  # a simulation must not depend on the real clock
        self.backend.rng.seed(rng.getrandbits(64))

    @contextmanager
    def connected(self) -> Generator[RedisClient, None, None]:
        client = RedisClient(self)
        try:
            yield client
        finally:
            client.close()


class RedisClient(asyncio.Transport):
    """A client that doubles as the gateway's transport. `run` reconnects if the gateway closed the connection."""

    def __init__(self, gateway: InProcessGateway) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 6379)})
        self._reader = hiredis.Reader()
        self._pending_replies: deque[asyncio.Future[Any]] = deque()
        self._gateway = gateway
        self._connect()

    def _connect(self) -> None:
        self._connection = Connection(self._gateway.connections)
        self._connection.connection_made(self)

    async def run(self, *commands: Command) -> list[Any]:
        """Pipeline `commands` and return their replies. Errors are returned as `hiredis.ReplyError`, not raised."""
        if self._connection.is_closing:
            self._connect()
        loop = asyncio.get_running_loop()
        replies = [loop.create_future() for _ in commands]
        self._pending_replies.extend(replies)
        self._connection.data_received(b"".join(map(_encode, commands)))
        return [await reply for reply in replies]

    async def next_push(self) -> Any:
        self._pending_replies.append(message := asyncio.get_running_loop().create_future())
        return await message

    def write(self, data: bytes | bytearray | memoryview[int]) -> None:
        self._reader.feed(bytes(data))
        while (reply := self._reader.gets()) is not False:
            waiter = self._pending_replies.popleft()
            if not waiter.done():  # the caller may have been cancelled
                waiter.set_result(reply)

    def close(self) -> None:
        self._connection.connection_lost(None)

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


def _encode(command: Command) -> bytes:
    return b"*%d\r\n%b" % (len(command), b"".join([b"$%d\r\n%b\r\n" % (len(part), part) for part in command]))
