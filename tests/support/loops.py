"""The event loops of the tests."""

from __future__ import annotations

import asyncio
import selectors
import time
from typing import Any

import uvloop


class CheckedLoop(uvloop.Loop):
    """The usual loop: uvloop, as in the product. If a test leaves a listener open, `close` closes it and raises
    AssertionError. uvloop alone may wait for such a listener for ever."""

    def __init__(self) -> None:
        super().__init__()
        self._listeners: list[Any] = []

    async def create_server(self, *arguments: Any, **options: Any) -> Any:
        listener = await super().create_server(*arguments, **options)
        self._listeners.append(listener)
        return listener

    def close(self) -> None:
        left = [listener for listener in self._listeners if listener.sockets]
        self._listeners = []
        for listener in left:
            listener.close()
        super().close()
        assert not left, f"the test has left {len(left)} listeners open"


class IdleClockLoop(asyncio.SelectorEventLoop):
    """A loop whose clock runs only while the loop has nothing to do. Use it with `pytest.mark.idle_clock`.

    It is for tests with short timeouts, in which the client and its servers share the loop. However slow the machine
    is, a timeout cannot pass before all work is done that is possible without waiting."""

    def __init__(self) -> None:
        self._idle = _IdleSelector()
        super().__init__(self._idle)

    def time(self) -> float:
        return self._idle.now_s


class _IdleSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now_s = time.monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """If nothing happens within `timeout`, move the clock by exactly that much."""
        events = super().select(timeout)
        if not events and timeout:
            self.now_s += timeout
        return events
