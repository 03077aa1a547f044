"""The thread pool for blocking handlers.

`ThreadPoolExecutor` is unsuitable for two reasons. It rejects work once the main thread has exited, even if a worker is
still running in another thread, and it delays process exit for handlers whose results will never be stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial

from kvstore.system.threads import DaemonThreads


class HandlerThreads:
    """A pool of `count` threads, which are reused because frameworks such as Django keep one connection per thread."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __enter__(self) -> HandlerThreads:
        self._threads = DaemonThreads(self._count, "kvstore-handler")
        return self

    def __exit__(self, *_: object) -> None:
        self._threads.close()

    async def call(self, work: Callable[[], None]) -> None:
        """Run `work` in the next free thread. Cancellation does not interrupt work that has already started."""
        await asyncio.wrap_future(self._threads.submit(partial(copy_context().run, _run_handler, work)))


def _run_handler(work: Callable[[], None]) -> None:
    try:
        work()
    except BaseException as error:
        # A future cannot carry StopIteration, and SystemExit would stop the client's loop.
        if isinstance(error, StopIteration) or not isinstance(error, Exception):
            raise RuntimeError(f"the handler raised {error!r}") from error
        raise
