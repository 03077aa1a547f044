"""A minimal asyncio event loop in virtual time.

The loop has no queue, and passes every callback to a `post` function. This lets each process have its own loop on a
shared `VirtualTime`, and drop its callbacks when it dies. Threads, sockets, signals and subprocesses raise
NotImplementedError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Cancellable(Protocol):
    def cancel(self) -> object: ...


# Runs a callback after a delay in seconds.
Post = Callable[..., Cancellable]


class VirtualLoop(asyncio.AbstractEventLoop):
    def __init__(self, post: Post, now_s: Callable[[], float], on_error: Callable[[dict[str, Any]], None]) -> None:
        self._post = post
        self._on_error = on_error
        self.time = now_s  # saves a call for every deadline

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        if context is not None:  # each task has its own context variables
            return self._post(0.0, context.run, callback, *args)
        return self._post(0.0, callback, *args)

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Any:
        return self._post(max(0.0, delay), callback, *args)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        return self._post(max(0.0, when - self.time()), (context or copy_context()).run, callback, *args)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        return asyncio.Task(coro, loop=self, name=name)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._on_error(context)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False
