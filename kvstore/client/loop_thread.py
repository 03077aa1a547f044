"""The background event loop thread behind blocking clients.

Each cluster client has its own thread. Clients of the same embedded store share one, because a store is bound to a
single loop. The thread is reference-counted, and stops when its last client releases it.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import logging
import os
import threading
from collections.abc import Callable

from kvstore.client.checks.forks import tell_of_forks
from kvstore.protocol.errors import Unavailable

# How long to wait for garbage-collected clients to close, at exit or before opening a store. Closing usually takes
# milliseconds, or a second if the cluster is unavailable. The margin allows for slow disks.
DROPPED_WAIT_S = 10.0
# How long a thread blocks when it garbage-collects an embedded store's client. The wait is bounded because that thread
# may hold a lock that closing needs, such as a log handler's.
RELEASE_WAIT_S = 2.0

_log = logging.getLogger("kvstore")
_of_folder: dict[str, LoopThread] = {}
# Guards `_threads_by_directory` and the client counts. Loop threads never acquire it. It is reentrant because the
# garbage collector may run while it is held.
_counting = threading.RLock()
_dropped: set[concurrent.futures.Future[None]] = set()  # one per garbage-collected client


class LoopThread:
    @classmethod
    def enter(cls, folder: str) -> LoopThread:
        """Return the shared thread for the store in `directory`, or a new one if no directory is given.

        Call `release` when done. Raises `Unavailable` if the system is out of threads or file descriptors.
        """
        with _counting:
            found = _of_folder.get(folder) or cls(folder)
            found._clients += 1
            if folder:
                _of_folder[folder] = found
            return found

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._clients = 0
        try:
            self.loop = asyncio.new_event_loop()
        except OSError as error:
            raise _cannot_begin(error) from error
        # A daemon thread lets the program exit even if it never closes its client.
        self._thread = threading.Thread(target=self._turn, name="kvstore-client", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            self.loop.close()
            raise _cannot_begin(error) from error
        tell_of_forks(self)

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def leave(self) -> None:
        """Drop one reference. The last one cancels all tasks and stops the thread."""
        with _counting:
            self._clients -= 1
            if self._clients:
                return
            _of_folder.pop(self._folder, None)
        asyncio.run_coroutine_threadsafe(cancel_tasks(asyncio.all_tasks), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    def close_dropped(self, close: Callable[[], None], leave: Callable[[], None]) -> None:
        """Run `close` and then `release` in a new thread.

        The garbage collector may call this from any thread, including the loop's, with arbitrary locks held. It
        therefore takes no locks and lets the loop start the new thread. Where possible, it waits briefly for an
        embedded store to close, because the program may be about to delete the directory.
        """
        done: concurrent.futures.Future[None] = concurrent.futures.Future()

        def end() -> None:
            _dropped.discard(done)
            done.set_result(None)

        def closing() -> None:
            try:
                close()
            finally:
                end()
                leave()

        def start() -> None:
            try:
                threading.Thread(target=closing, name="kvstore-closing", daemon=True).start()
            except RuntimeError as error:
                end()
                if threading.main_thread().is_alive():  # at exit, the OS frees everything anyway
                    _log.warning("cannot close a garbage-collected client (%s): close each client explicitly", error)

        _dropped.add(done)
        self.loop.call_soon_threadsafe(start)
        if self._folder and not self.is_current:
            concurrent.futures.wait([done], RELEASE_WAIT_S)

    def _turn(self) -> None:
        while True:
            try:
                self.loop.run_forever()
                return
            # A `sys.exit` in a callback, for example, would stop only this thread and leave every call hanging.
            except BaseException:
                _log.exception("a callback cannot exit the process from the client's thread; the client keeps running")

    def _forked(self) -> object:
        return self


async def cancel_tasks(tasks: Callable[[], set[asyncio.Task[object]]]) -> None:
    """Cancel and await all of `tasks()` except the current task."""
    others = tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


async def dropped_are_closed() -> None:
    """Wait for garbage-collected clients to release their data directories."""
    if waiting := [asyncio.wrap_future(done) for done in _dropped.copy()]:
        await asyncio.wait(waiting, timeout=DROPPED_WAIT_S)


@atexit.register
def _wait_for_dropped() -> None:
    """Delay interpreter shutdown, because killing a daemon thread while it closes RocksDB aborts the process."""
    concurrent.futures.wait(_dropped.copy(), DROPPED_WAIT_S)


def _cannot_begin(error: Exception) -> Unavailable:
    return Unavailable(f"cannot start the client, so nothing was sent: {error}; try again")


def _forget_the_parent() -> None:
    global _counting
    _counting = threading.RLock()  # another thread may have held it during the fork
    _of_folder.clear()
    _dropped.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_forget_the_parent)
