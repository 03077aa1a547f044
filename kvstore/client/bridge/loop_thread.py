"""The background event loop thread behind blocking clients.

Each cluster client has its own thread. All clients of an embedded store share one, which starts only when a blocking
client or a second event loop needs it. The thread is reference-counted, and stops when its last client releases it.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import logging
import os
import sys
import threading
from collections.abc import Callable

from kvstore.client.checks.forks import register_for_forks
from kvstore.protocol.errors import StartupError, Unavailable
from kvstore.system.movable_loop import MovableLoop

# How long to wait for garbage-collected clients to close, at exit or before opening a store. Closing usually takes
# milliseconds, or a second if the cluster is unavailable. The margin allows for slow disks.
PENDING_CLOSES_TIMEOUT_S = 10.0
# How long a thread blocks when it garbage-collects an embedded store's client. The wait is bounded because that thread
# may hold a lock that closing needs, such as a log handler's.
RELEASE_TIMEOUT_S = 2.0

_log = logging.getLogger("kvstore")
_threads_by_directory: dict[str, LoopThread] = {}
# Guards `_threads_by_directory` and the client counts. Loop threads never acquire it. It is reentrant because the
# garbage collector may run while it is held.
_registry_lock = threading.RLock()
_pending_closes: set[concurrent.futures.Future[None]] = set()  # one per garbage-collected client


class LoopThread:
    @classmethod
    def acquire(cls, directory: str) -> LoopThread:
        """Return the shared thread for the store in `directory`, or a new one if no directory is given.

        Call `start` before using its loop, and `release` when done.
        """
        with _registry_lock:
            thread = _threads_by_directory.get(directory) or cls(directory)
            thread._client_count += 1
            if directory:
                _threads_by_directory[directory] = thread
            return thread

    @staticmethod
    def current(directory: str) -> LoopThread | None:
        """Return the shared thread for the store in `directory`, if the caller is running in it."""
        thread = _threads_by_directory.get(directory)
        return thread if thread is not None and thread.is_current else None

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._client_count = 0
        self._thread: threading.Thread | None = None
        self.loop: asyncio.AbstractEventLoop
        self.node_loop: MovableLoop | None = None  # set for an embedded store
        register_for_forks(self)

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def start(self) -> asyncio.AbstractEventLoop:
        """Start the thread unless it is running, and return its loop.

        Raises `Unavailable` if the system is out of threads or file descriptors, and `StartupError` if threads are
        monkey-patched.
        """
        if not self.is_current:
            check_native_threads()  # a pre-fork server may have patched them since the client was created
            with _registry_lock:
                self._thread = self._thread or self._start_thread()
        return self.loop

    def _start_thread(self) -> threading.Thread:
        try:
            loop = self.loop = asyncio.new_event_loop()
        except OSError as error:
            raise _start_error(error) from error
        # A daemon thread lets the program exit even if it never closes its client.
        thread = threading.Thread(target=self._run_loop, args=(loop,), name="kvstore-client", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            loop.close()
            raise _start_error(error) from error
        return thread

    def release(self) -> None:
        """Drop one reference. The last one cancels all tasks and stops the thread."""
        with _registry_lock:
            self._client_count -= 1
            if self._client_count:
                return
            _threads_by_directory.pop(self._directory, None)
        if self._thread is None:
            return
        asyncio.run_coroutine_threadsafe(cancel_tasks(asyncio.all_tasks), self.loop).result()
        # This closes an embedded store that finished opening just as Ctrl-C interrupted its caller.
        asyncio.run_coroutine_threadsafe(self.loop.shutdown_asyncgens(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    def close_dropped(self, close: Callable[[], None], release: Callable[[], None]) -> None:
        """Run `close` and then `release` in a new thread.

        The garbage collector may call this from any thread, including the loop's, with arbitrary locks held. It
        therefore takes no locks and lets the loop start the new thread. Where possible, it waits briefly for an
        embedded store to close, because the program may be about to delete the directory.
        """
        done: concurrent.futures.Future[None] = concurrent.futures.Future()

        def mark_done() -> None:
            _pending_closes.discard(done)
            done.set_result(None)

        def close_and_release() -> None:
            try:
                close()
            finally:
                mark_done()
                release()

        def start() -> None:
            try:
                threading.Thread(target=close_and_release, name="kvstore-closing", daemon=True).start()
            except RuntimeError as error:
                mark_done()
                if threading.main_thread().is_alive():  # at exit, the OS frees everything anyway
                    _log.warning("cannot close a garbage-collected client (%s): close each client explicitly", error)

        _pending_closes.add(done)
        self.loop.call_soon_threadsafe(start)
        if self._directory and not self.is_current:
            concurrent.futures.wait([done], RELEASE_TIMEOUT_S)

    def _run_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        while True:
            try:
                loop.run_forever()
                return
            # A `sys.exit` in a callback, for example, would stop only this thread and leave every call hanging.
            except BaseException:
                _log.exception("a callback cannot exit the process from the client's thread; the client keeps running")

    def _reset_after_fork(self) -> object:
        return self


def check_native_threads() -> None:
    """Raise `StartupError` if gevent or eventlet has replaced threads with greenlets.

    asyncio tracks the running loop per OS thread, so a loop in one greenlet appears to be running in all of them.
    Django then rejects every SQL query, and no second loop can start. gevent's selectors are rejected too, because
    they break a loop even in a native thread.
    """
    if (gevent := sys.modules.get("gevent.monkey")) and any(map(gevent.is_module_patched, ("threading", "selectors"))):
        library = "gevent"
    elif (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise StartupError(
        f"the blocking client needs native threads and selectors, but {library} has monkey-patched them: use threads "
        "or processes instead, such as `gunicorn -k gthread --threads 16` or `celery worker --pool threads`",
        code="threads_patched",
    )


async def cancel_tasks(tasks: Callable[[], set[asyncio.Task[object]]]) -> None:
    others = tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


async def wait_for_dropped_clients() -> None:
    """Wait for garbage-collected clients to release their data directories."""
    if pending := [asyncio.wrap_future(done) for done in _pending_closes.copy()]:
        await asyncio.wait(pending, timeout=PENDING_CLOSES_TIMEOUT_S)


@atexit.register
def _wait_at_exit() -> None:
    """Delay interpreter shutdown, because killing a daemon thread while it closes RocksDB aborts the process."""
    concurrent.futures.wait(_pending_closes.copy(), PENDING_CLOSES_TIMEOUT_S)


def _start_error(error: Exception) -> Unavailable:
    return Unavailable(f"cannot start the client, so nothing was sent: {error}; try again")


def _reset_registry() -> None:
    global _registry_lock
    _registry_lock = threading.RLock()  # another thread may have held it during the fork
    _threads_by_directory.clear()
    _pending_closes.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_reset_registry)
