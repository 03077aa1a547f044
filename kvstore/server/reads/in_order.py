"""Serialises calls to an object's methods, each of which may yield to the event loop (`kvstore/work.py`).

A call runs immediately unless another is suspended, in which case it is queued. No method sees the object half updated,
and the loop is never blocked for long.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

from kvstore.system.env import Scheduler
from kvstore.work import Slices, pace

# The minimum work charged per call.
_CALL_COST_US = 20


class SerialExecutor:
    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._slices = Slices()
        self._is_running = False
        self.waiting: dict[tuple[Any, ...], None] = {}
        """Queued calls, as (function, *args). Identical calls are coalesced."""

    @property
    def is_idle(self) -> bool:
        return not (self._is_running or self._slices.is_paused)

    def run(self, *call: Any) -> None:
        """Run `call`, a function followed by its arguments, after all earlier calls."""
        if self._is_running:  # a nested call from the running method
            call[0](*call[1:])
        else:
            self.waiting[call] = None
            if not self._slices.is_paused:
                self._step(partial(self._slices.start, self._run_waiting))

    def drain(self) -> None:
        """Finish the suspended and queued calls without yielding. Cancelling one would leave its owner half updated."""
        while self._slices.is_paused:
            self._step(self._slices.resume)

    def _step(self, run_slice: Callable[[], None]) -> None:
        self._is_running = True
        try:
            run_slice()
        finally:
            self._is_running = False
        if self._slices.is_paused:
            self._scheduler.call_soon(self._resume)

    def _resume(self) -> None:
        if self._slices.is_paused:
            self._step(self._slices.resume)

    def _run_waiting(self) -> None:
        while self.waiting:
            calls = list(self.waiting)
            self.waiting = {}
            for function, *arguments in calls:
                function(*arguments)
                pace(_CALL_COST_US)


class _Owner(Protocol):
    order: SerialExecutor


_O = TypeVar("_O", bound=_Owner)
_P = ParamSpec("_P")


def in_order(method: Callable[Concatenate[_O, _P], None]) -> Callable[Concatenate[_O, _P], None]:
    """Decorate a method so that it runs through `self.order`. Arguments must be positional."""

    @wraps(method)
    def run(self: _O, /, *arguments: _P.args, **_: _P.kwargs) -> None:
        self.order.run(method, self, *arguments)

    return run
