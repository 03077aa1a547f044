"""A restartable one-shot timer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol


class Cancellable(Protocol):
    def cancel(self) -> None: ...


class Countdown:
    """Calls a function once after a delay. At most one call is pending at a time."""

    __slots__ = ("_call_later", "_timer")

    def __init__(self, call_later: Callable[..., Cancellable]) -> None:
        """`call_later` is the method of an event loop or an `env.Scheduler`."""
        self._call_later = call_later
        self._timer: Cancellable | None = None

    @property
    def is_pending(self) -> bool:
        return self._timer is not None

    def start(self, delay_s: float, callback: Callable[..., object], *args: Any) -> None:
        """Call `callback(*args)` after `delay_s`, replacing any pending call."""
        self.stop()
        self._timer = self._call_later(delay_s, self._fire, callback, args)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._timer = None
        callback(*args)
