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
_Call = tuple[Callable[..., object], tuple[Any, ...]]

# How often a move is tried again while the old host is running a callback, or has a paused job.
_RETRY_INTERVAL_S = 0.001


class MovableLoop(asyncio.BaseEventLoop):
    def __init__(self, has_paused_job: Callable[[MovableLoop], bool]) -> None:
        """Create a loop whose host is the running one."""
        super().__init__()
        self._has_paused_job = has_paused_job
        self.host = asyncio.get_running_loop()
        self.settled_host: asyncio.AbstractEventLoop | None = self.host  # None while a move is pending
        self.is_pinned = False
        """Prevents a move, more cheaply than a lock. Set it in the host's thread, and then check `settled_host`."""
        self._lock = threading.RLock()  # held during each callback, and during a move
        self._host_thread = threading.current_thread()
        self._calls: deque[_Call] = deque()
        self._timers: dict[int, tuple[asyncio.TimerHandle, asyncio.TimerHandle]] = {}  # ours and the host's, by id

    def __del__(self) -> None:
        """Skip the warning about an unclosed loop, because this one owns no resources."""

    def call_soon(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self.defer(_run_unless_cancelled, handle)
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._calls.append((_run_unless_cancelled, (handle,)))
        host = self.host  # read after the append, so that a concurrent move cannot miss the call
        call_unless_closed(host, self._run_on, host)
        return handle

    def call_at(
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._start_timer(timer)
        return timer

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.host.call_exception_handler(context)

    def defer(self, callback: Callable[..., object], *args: Any) -> None:
        """Like `call_soon`, but faster, because the call has no context and cannot be cancelled."""
        self._calls.append((callback, args))
        self.host.call_soon(self._run_on, self.host)

    def call_as_host(self, callback: Callable[[Any], object], argument: object) -> None:
        """Run `callback` now, with the host as the running loop. Call this from one of this loop's callbacks."""
        try:
            _set_running_loop(self.host)
            callback(argument)
        finally:
            _set_running_loop(self)

    def submit(self, callback: Callable[..., object], *args: Any) -> None:
        """Run `callback` on this loop: immediately if the host is the running loop, and otherwise soon."""
        host = self.host
        if host is not _get_running_loop() or not self._run_on(host, (callback, args)):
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
            while self._has_paused_job(self) and self._run_on(host):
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
        self.settled_host = None
        if not self._lock.acquire(blocking=False):
            return False
        try:
            if self.is_pinned or self._has_paused_job(self):
                return False
            host = self.host = self.settled_host = asyncio.get_running_loop()
            self._host_thread = threading.current_thread()
            for _ in range(len(self._calls)):
                host.call_soon(self._run_on, host)
            for timer, _host_timer in list(self._timers.values()):
                self._start_timer(timer)
            return True
        finally:
            self._lock.release()

    def _run_on(self, host: asyncio.AbstractEventLoop, call: _Call | None = None) -> bool:
        """Run `call`, or else the next waiting one, on this loop. Return False instead if the loop has left `host`."""
        with self._lock:
            if host is not self.host or not (call or self._calls):
                return False
            callback, args = call or self._calls.popleft()
            outer_loop = _get_running_loop()
            try:
                _set_running_loop(self)
                callback(*args)
            finally:
                _set_running_loop(outer_loop)
        return True

    def _start_timer(self, timer: asyncio.TimerHandle) -> None:
        host = self.host
        host_timer = host.call_later(timer.when() - self.time(), self._run_on, host, (self._run_timer, (timer,)))
        self._timers[id(timer)] = timer, host_timer

    def _run_timer(self, timer: asyncio.TimerHandle) -> None:
        del self._timers[id(timer)]
        timer._run()

    def _timer_handle_cancelled(self, timer: asyncio.TimerHandle) -> None:
        if timers := self._timers.pop(id(timer), None):
            timers[1].cancel()


def _run_unless_cancelled(handle: asyncio.Handle) -> None:
    if not handle.cancelled():
        handle._run()


def call_unless_closed(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: object) -> None:
    """Schedule `callback` from any thread. Do nothing if `loop` is closed."""
    try:
        loop.call_soon_threadsafe(callback, *args)
    except RuntimeError:
        if not loop.is_closed():
            raise
