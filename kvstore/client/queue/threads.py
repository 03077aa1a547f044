"""The thread pool for blocking handlers.

`ThreadPoolExecutor` is unsuitable for two reasons. It rejects work once the main thread has exited, even if a worker is
still running in another thread, and it delays process exit for handlers whose results will never be stored.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue


class HandlerThreads:
    """A pool of `count` threads, which are reused because frameworks such as Django keep one connection per thread."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._calls: SimpleQueue[tuple[Callable[[], None], Future[None]] | None] = SimpleQueue()

    def __enter__(self) -> HandlerThreads:
        try:
            for _ in range(self._count):
                threading.Thread(target=self._serve, name="kvstore-handler", daemon=True).start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for _number in range(self._count):
            self._calls.put(None)

    async def call(self, work: Callable[[], None]) -> None:
        """Run `work` in the next free thread. Cancellation does not interrupt work that has already started."""
        future: Future[None] = Future()
        self._calls.put((partial(copy_context().run, work), future))
        await asyncio.wrap_future(future)

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            work, future = call
            if not future.set_running_or_notify_cancel():
                continue
            try:
                work()
            except BaseException as error:
                # A future cannot carry StopIteration, and SystemExit would stop the client's loop.
                if isinstance(error, StopIteration) or not isinstance(error, Exception):
                    failure = RuntimeError(f"the handler raised {error!r}")
                    failure.__cause__ = error
                    future.set_exception(failure)
                else:
                    future.set_exception(error)
            else:
                future.set_result(None)
