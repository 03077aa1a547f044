"""The thread with the event loop on which blocking clients run.

A client of a cluster has a thread of its own. Clients of the same embedded store share one, because a store lives on
one loop. The thread ends when its last client has left.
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

# How long the end of a program, or the opening of a store, waits for dropped clients. Closing usually takes
# milliseconds, and a second if a cluster is unavailable. The rest is for a store on a slow disk.
DROPPED_WAIT_S = 10.0
# How long the thread that drops the client of an embedded store waits. It may hold a lock that closing needs, such as
# that of a log handler. Then it loses this time, and the store is closed afterwards.
RELEASE_WAIT_S = 2.0

_log = logging.getLogger("kvstore")
_of_folder: dict[str, LoopThread] = {}
# Guards `_of_folder` and the numbers of clients. No loop's thread takes it. Reentrant, because the garbage collector
# may run in between.
_counting = threading.RLock()
_dropped: set[concurrent.futures.Future[None]] = set()  # one for each dropped client that is not closed yet


class LoopThread:
    @classmethod
    def enter(cls, folder: str) -> LoopThread:
        """Return the thread of the store in `folder`, or a new one if `folder` is empty. Call `leave` afterwards.

        Raises `Unavailable` if the system has no thread or descriptor left."""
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
        # A daemon, so that a program ends even if it forgets to close its client.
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
        """End the thread and all that runs on it, unless another client uses it."""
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
        """Have `close` and then `leave` called in a new thread.

        The garbage collector calls this in any thread, also in the loop's, and while that thread holds any lock. So
        this takes no lock, and leaves the start of the new thread to the loop. Where it can, it waits briefly until a
        store is closed, because the program may delete the folder next."""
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
                if threading.main_thread().is_alive():  # otherwise the program ends, and the system frees everything
                    _log.warning("a dropped client stays open (%s): close each client after its last use", error)

        _dropped.add(done)
        self.loop.call_soon_threadsafe(start)
        if self._folder and not self.is_current:
            concurrent.futures.wait([done], RELEASE_WAIT_S)

    def _turn(self) -> None:
        while True:
            try:
                self.loop.run_forever()
                return
            # `sys.exit` in a callback, for example. It would end this thread only, and all calls would wait.
            except BaseException:
                _log.exception("a callback cannot end the process from the client's thread; the client goes on")

    def _forked(self) -> object:
        return self


async def cancel_tasks(tasks: Callable[[], set[asyncio.Task[object]]]) -> None:
    """Cancel the tasks that `tasks()` returns, except the current one, and wait for their end."""
    others = tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


async def dropped_are_closed() -> None:
    """Wait until the clients that were dropped so far have released their folders."""
    if waiting := [asyncio.wrap_future(done) for done in _dropped.copy()]:
        await asyncio.wait(waiting, timeout=DROPPED_WAIT_S)


@atexit.register
def _wait_for_dropped() -> None:
    """The end of the interpreter would stop a daemon thread while it closes RocksDB, which aborts the process."""
    concurrent.futures.wait(_dropped.copy(), DROPPED_WAIT_S)


def _cannot_begin(error: Exception) -> Unavailable:
    return Unavailable(f"this client cannot start now, and nothing was sent: {error}; try again")


def _forget_the_parent() -> None:
    global _counting
    _counting = threading.RLock()  # a thread of the parent may have held it
    _of_folder.clear()
    _dropped.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_forget_the_parent)
