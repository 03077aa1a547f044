"""An event loop that borrows the thread of another loop, its *host*, and can move to a different one.

An embedded node runs on such a loop, because crossing threads would cost more than most requests. It starts on the loop
of its first client, and moves to the store's `LoopThread` once a second loop uses it. The move needs no help from the
old host, which may be blocked or closed.

A paused job (`kvstore/work.py`) is bound to its thread, so the move waits for it. This loop supports no sockets.
"""

from __future__ import annotations

import asyncio
import threading
from asyncio import _get_running_loop, _set_running_loop
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, TypeVarTuple

Args = TypeVarTuple("Args")

# How often a move is tried again while the old host is running a callback, or has a paused job.
_RETRY_INTERVAL_S = 0.001


class MovableLoop(asyncio.BaseEventLoop):
    def __init__(self, has_paused_job: Callable[[MovableLoop], bool]) -> None:
        """Create a loop whose host is the running one."""
        super().__init__()
        self._has_paused_job = has_paused_job
        self.host = asyncio.get_running_loop()
        self.lock = threading.RLock()
        """Prevents a move while it is held."""
        self._host_thread = threading.current_thread()
        self._calls: deque[asyncio.Handle] = deque()
        self._timers: dict[int, tuple[asyncio.TimerHandle, asyncio.TimerHandle]] = {}  # ours and the host's, by id

    def __del__(self) -> None:
        """Skip the warning about an unclosed loop, because this one owns no resources."""

    def call_soon(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._calls.append(handle)
        self.host.call_soon(self._run_on, self.host, self._run_next)
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._calls.append(handle)
        host = self.host  # read after the append, so that a concurrent move cannot miss the call
        call_unless_closed(host, self._run_on, host, self._run_next)
        return handle

    def call_at(
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._start_timer(timer)
        return timer

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.host.call_exception_handler(context)

    def submit(self, callback: Callable[..., object], *args: Any) -> None:
        """Run `callback` on this loop: immediately if the host is the running loop, and otherwise soon."""
        host = self.host
        if host is not _get_running_loop() or not self._run_on(host, callback, *args):
            self.call_soon_threadsafe(callback, *args)

    def finish_paused_jobs(self) -> None:
        """Run callbacks until the loop is free to move, if this is the host's thread. Call this before blocking it."""
        if threading.current_thread() is not self._host_thread or _get_running_loop() is self:
            return
        task = asyncio.current_task() if _get_running_loop() else None
        try:
            if task is not None:  # since Python 3.14, no task can run inside another, even on a different loop
                asyncio._leave_task(task.get_loop(), task)
            host = self.host
            while self._has_paused_job(self) and self._calls and self._run_on(host, self._run_next):
                pass
        finally:
            if task is not None:
                asyncio._enter_task(task.get_loop(), task)

    async def move_here(self) -> None:
        """Make the running loop the host."""
        while not self._try_to_move():  # noqa: ASYNC110  # an event would cost every callback a check
            await asyncio.sleep(_RETRY_INTERVAL_S)

    def _try_to_move(self) -> bool:
        if self.host is asyncio.get_running_loop():
            return True
        if not self.lock.acquire(blocking=False):
            return False
        try:
            if self._has_paused_job(self):
                return False
            host = self.host = asyncio.get_running_loop()
            self._host_thread = threading.current_thread()
            for _ in range(len(self._calls)):
                host.call_soon(self._run_on, host, self._run_next)
            for timer, _host_timer in list(self._timers.values()):
                self._start_timer(timer)
            return True
        finally:
            self.lock.release()

    def _run_on(self, host: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: Any) -> bool:
        """Run `callback` with this as the running loop. Return False instead if the loop has left `host`."""
        with self.lock:
            if host is not self.host:
                return False
            outer_loop = _get_running_loop()
            try:
                _set_running_loop(self)
                callback(*args)
            finally:
                _set_running_loop(outer_loop)
        return True

    def _run_next(self) -> None:
        if self._calls and not (handle := self._calls.popleft()).cancelled():
            handle._run()

    def _start_timer(self, timer: asyncio.TimerHandle) -> None:
        host = self.host
        host_timer = host.call_later(timer.when() - self.time(), self._run_on, host, self._run_timer, timer)
        self._timers[id(timer)] = timer, host_timer

    def _run_timer(self, timer: asyncio.TimerHandle) -> None:
        del self._timers[id(timer)]
        timer._run()

    def _timer_handle_cancelled(self, timer: asyncio.TimerHandle) -> None:
        if timers := self._timers.pop(id(timer), None):
            timers[1].cancel()


def call_unless_closed(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: object) -> None:
    """Schedule `callback` from any thread. Do nothing if `loop` is closed."""
    try:
        loop.call_soon_threadsafe(callback, *args)
    except RuntimeError:
        if not loop.is_closed():
            raise
