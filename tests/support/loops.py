from __future__ import annotations

import asyncio
import math
import selectors
import time
from typing import Any

import uvloop


class CheckedLoop(uvloop.Loop):
    """The default test loop: uvloop, as in production, with a check for leaked listeners.

    `close` closes them and raises AssertionError, whereas plain uvloop could wait for them for ever.
    """

    def __init__(self) -> None:
        super().__init__()
        self._listeners: list[Any] = []

    async def create_server(self, *arguments: Any, **options: Any) -> Any:
        listener = await super().create_server(*arguments, **options)
        self._listeners.append(listener)
        return listener

    def close(self) -> None:
        leaked = [listener for listener in self._listeners if listener.sockets]
        self._listeners = []
        for listener in leaked:
            listener.close()
        super().close()
        assert not leaked, f"the test left {len(leaked)} listeners open"


class IdleClockLoop(asyncio.SelectorEventLoop):
    """A loop whose clock advances only while it is idle. Select it with `pytest.mark.idle_clock`.

    Use it to test short timeouts when the client and servers share a loop. However slow the machine is, no timeout
    fires while there is still work ready to run.
    """

    def __init__(self) -> None:
        self._idle = _IdleSelector()
        super().__init__(self._idle)
        # asyncio runs the timers before `time() + _clock_resolution`. After 194 days of uptime, a nanosecond is lost in
        # that sum, so a timer that is due exactly now would never run.
        self._clock_resolution = max(1e-9, math.ulp(self.time()))

    def time(self) -> float:
        return self._idle.now_s


class _IdleSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now_s = time.monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        events = super().select(timeout)
        if not events and timeout:
            self.now_s += timeout
        return events
