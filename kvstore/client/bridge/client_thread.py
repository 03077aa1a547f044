"""Runs the calls of a blocking client on its event loop, and hands their results back to the calling threads."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from _queue import Empty, SimpleQueue  # gevent replaces `queue.SimpleQueue` with one that other threads cannot wake
from asyncio import _get_running_loop
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from typing import Any, TypeVar

from kvstore.client.blocks import call_as_caller, is_inside_block
from kvstore.client.bridge.loop_thread import LoopThread, cancel_tasks
from kvstore.client.checks.forks import register_for_forks
from kvstore.client.client import Client
from kvstore.client.direct_reads import NeedsLoop
from kvstore.client.tracing import Tracing
from kvstore.protocol.errors import InternalError, Unavailable

T = TypeVar("T")

# The longest delay before Ctrl-C takes effect. Waking up this often costs next to nothing.
SIGNAL_POLL_INTERVAL_S = 1.0


class ClientThread:
    """An asyncio client running on a `LoopThread`. It is closed when `owner` is garbage collected."""

    def __init__(self, owner: object, make_client: Callable[[], Client], directory: str, tracing: Tracing) -> None:
        """Start the client. Raises its startup errors, or `Unavailable` if out of threads or file descriptors."""
        self.owner = weakref.ref(owner)
        self._pid = os.getpid()
        self.is_stopping = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self.workers: set[asyncio.Task[Any]] = set()  # tasks running `TypedQueue.work`
        # Prevents work from being submitted to a stopped loop, where it would hang. The lock is reentrant because the
        # garbage collector may run while it is held.
        self._submit_lock = threading.RLock()
        thread = loop = None
        try:  # a single block, so that Ctrl-C cannot fall between two
            thread = self._thread = LoopThread.acquire(directory)
            loop = self._loop = thread.start()
            if self._thread.node_loop is not None:
                self._thread.node_loop.finish_paused_jobs()
            self.client = self.run(lambda: _start_client(make_client))
            self.client._tracing = tracing
            self._reads_directly = self.client._submitter.direct_reads is not None
            register_for_forks(self)
            self._finalizer = weakref.finalize(owner, self._on_owner_collected)
            self._finalizer.atexit = False  # `atexit` handlers may still use the client
        except BaseException:
            if loop is not None:
                self._stop()
            elif thread is not None:
                thread.release()
            raise

    def _reset_after_fork(self) -> None:
        self.is_stopping = True

    @property
    def is_usable(self) -> bool:
        return not self.is_stopping and self._pid == os.getpid()

    @property
    def is_current(self) -> bool:
        return self._thread.is_current

    def check_usable(self) -> None:
        if self._pid != os.getpid():
            raise Unavailable(
                "this object was created before a fork, and only the parent process can use it", code="closed"
            )
        if self.is_stopping:
            raise Unavailable("this client is closed", code="closed")

    def check_not_current(self) -> None:
        if self.is_current:
            raise RuntimeError(
                "a callback must not make blocking calls on its own client; do the work in another thread"
            )

    def run(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` on the loop, and wait for its result."""
        return call_as_caller(self._run, work) if is_inside_block() else self._run(work)

    def run_get(self, get: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Like `run`, for a read of one key, which an embedded store can usually serve in the calling thread."""
        if not self._reads_directly or is_inside_block() or _get_running_loop() is not None:
            return self.run(get)
        try:
            # After a plain call, a signal could arrive before the coroutine starts, and Python would warn about it.
            for coroutine in iter(get, None):
                coroutine.send(None)
                raise InternalError("a read was suspended outside the event loop")
        except StopIteration as returned:
            result: T = returned.value
            return result
        except NeedsLoop:
            pass  # repeat it below, so that its errors are not chained to this one
        return self.run(get)

    def _run(self, work: Callable[[], Awaitable[T]]) -> T:
        self.check_not_current()
        is_abandoned = False
        task: asyncio.Task[Any] | None = None

        async def run_work() -> T:
            nonlocal task
            task = asyncio.current_task()
            if is_abandoned:
                raise asyncio.CancelledError
            return await work()

        def cancel() -> None:
            if task is not None:
                task.cancel()

        try:
            return _wait_for_result(self.submit(run_work))
        except BaseException:
            # If a signal such as Ctrl-C interrupted the wait, the work must be cancelled. It may already be scheduled
            # even if `submit` has not returned.
            is_abandoned = True
            if self.is_usable and not (task is not None and task.done()):
                with self._submit_lock:
                    if not self.is_stopping:
                        self._loop.call_soon_threadsafe(cancel)
            raise

    def submit(self, work: Callable[[], Awaitable[T]]) -> SimpleQueue[asyncio.Task[T]]:
        """Start `work` on the loop, and return a queue that receives its task when it has finished."""
        self.check_usable()  # before taking the lock, which another thread may have held during a fork
        result_queue: SimpleQueue[asyncio.Task[T]] = SimpleQueue()

        def on_done(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                task.exception()  # keeps asyncio from logging it if the caller has stopped waiting
            result_queue.put(task)

        with self._submit_lock:
            self.check_usable()
            # Create the coroutine on the loop's thread. In this thread, a signal could arrive before it is scheduled.
            self._loop.call_soon_threadsafe(lambda: self._create_task(work).add_done_callback(on_done))
        return result_queue

    def iterate(self, items: AsyncIterator[T]) -> Generator[T]:
        """Yield the items of an iterator that runs on the loop, and close it at the end."""
        current_task: asyncio.Task[Any] | None = None

        async def next_item() -> T:
            nonlocal current_task
            current_task = asyncio.current_task()
            return await anext(items)

        async def close_iterator() -> None:
            if current_task is not None:  # it may still be unwinding after Ctrl-C
                await asyncio.wait([current_task])
            close = getattr(items, "aclose", None)
            if close is not None:
                await close()

        try:
            while True:
                try:
                    yield self.run(next_item)
                except StopAsyncIteration:
                    return
        finally:
            self.run_cleanup(close_iterator)

    def run_cleanup(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run the cleanup for a block or iterator, unless the client is already closed."""
        if not self.is_usable or sys.is_finalizing():  # daemon threads do not run during interpreter shutdown
            return
        if self.is_current:  # the garbage collector may finalise a generator in any thread
            self._spawn(work)
            return
        try:
            self.run(work)
        except Unavailable as error:
            if error.code != "closed":
                raise

    def stop_workers(self, workers: set[asyncio.Task[Any]]) -> None:
        """Stop the workers and wait for their jobs to finish. Ctrl-C during the wait interrupts the jobs."""

        async def stop(force: bool) -> None:
            for task in workers:
                if force or not task.cancelling():
                    task.cancel()
            if workers:
                await asyncio.wait(workers)

        try:
            self.run_cleanup(lambda: stop(False))
        except (KeyboardInterrupt, SystemExit):
            self.run_cleanup(lambda: stop(True))
            raise

    def _spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Start `work` without waiting. This takes no lock, and must be called from the loop's thread."""
        if not self.is_stopping:
            self._create_task(work)

    def _create_task(self, work: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        async def run_work() -> T:
            return await work()

        task = self._loop.create_task(run_work())
        self._tasks.add(task)  # the loop keeps only weak references to tasks
        task.add_done_callback(self._tasks.discard)
        return task

    def _on_owner_collected(self) -> None:
        if self.is_usable:
            self._thread.close_dropped(lambda: self.run(self.client.close), self._stop)

    def close(self) -> None:
        self._finalizer.detach()
        try:
            self.run(self.client.close)
        finally:
            self._stop()

    def _stop(self) -> None:
        with self._submit_lock:
            self.is_stopping = True
        try:
            asyncio.run_coroutine_threadsafe(cancel_tasks(self._tasks.copy), self._loop).result()
        finally:
            self._thread.release()


def _wait_for_result(result_queue: SimpleQueue[asyncio.Task[T]]) -> T:
    """Wait for the task and return its result. Raises `Unavailable` if closing the client cancelled it.

    Unlike `Event` and `Future`, `SimpleQueue` is implemented in C, so Ctrl-C cannot leave a lock in the wrong state.
    The timeout is needed because a signal delivered just before the wait, or to another thread, does not interrupt it.
    """
    while True:
        try:
            task = result_queue.get(timeout=SIGNAL_POLL_INTERVAL_S)
        except Empty:
            continue
        if task.cancelled():
            raise Unavailable("this client was closed", code="closed")
        return task.result()


async def _start_client(make_client: Callable[[], Client]) -> Client:
    client = make_client()
    try:
        await client.start()
    except BaseException:
        await client.close()
        raise
    return client
