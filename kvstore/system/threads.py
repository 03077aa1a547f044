"""Threads that keep working after the main thread has returned, for other threads and `atexit` handlers.

From that moment, `ThreadPoolExecutor` and `asyncio.to_thread` reject all work. Python 3.12 and later may also refuse to
start a thread.
"""

from __future__ import annotations

import asyncio
import atexit
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")


class DaemonThreads:
    """A fixed pool of threads, which do not keep the process from exiting."""

    def __init__(self, count: int, name: str) -> None:
        """Start all `count` threads. Raises RuntimeError if that is not possible."""
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads = [threading.Thread(target=self._serve, name=name, daemon=True) for _ in range(count)]
        try:
            for thread in self._threads:
                thread.start()
        except BaseException:
            self.close()
            raise

    def submit(self, work: Callable[[], T]) -> Future[T]:
        """Run `work` in the next free thread. Work that is submitted after `close` never runs."""
        future: Future[T] = Future()
        self._calls.put(partial(_run, work, future))
        return future

    def close(self) -> None:
        """Let the threads exit once the submitted work is done, without waiting for them."""
        for _ in self._threads:
            self._calls.put(None)

    def join(self) -> None:
        for thread in self._threads:
            thread.join()

    def join_at_exit(self) -> None:
        """Finish the submitted work at exit, because killing a thread inside RocksDB aborts the process."""
        _joined_at_exit.add(self)

    def _serve(self) -> None:
        while call := self._calls.get():
            call()
            del call  # an idle thread must not keep the work or its result alive


class _AfterExitHandlers:
    """Joins pools after the last `atexit` handler, which is when Python releases the handlers' arguments.

    A handler of our own would run before those that were registered earlier, and they may still use a store.
    """

    def __del__(self) -> None:
        for pool in list(_joined_at_exit):
            pool.close()
            pool.join()


_joined_at_exit: weakref.WeakSet[DaemonThreads] = weakref.WeakSet()
atexit.register(lambda _: None, _AfterExitHandlers())


def _run(work: Callable[[], T], future: Future[T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)


async def to_thread(func: Callable[..., T], *args: Any) -> T:
    """Return `func(*args)`, computed in a new thread, or on the event loop if no thread can be started."""
    try:
        threads = DaemonThreads(1, "kvstore-io")
    except RuntimeError:
        return func(*args)
    try:
        return await asyncio.wrap_future(threads.submit(partial(func, *args)))
    finally:
        threads.close()
