"""Measures the CPU time of a request, including the tasks that it starts, and can pause it between two steps.

A step is what a coroutine does between two suspensions. Waiting is therefore free, and so is work in other threads.
To a coroutine, a pause looks like a slow event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine, Generator
from contextlib import asynccontextmanager
from contextvars import Context, ContextVar
from time import thread_time
from types import coroutine
from typing import Any, Final, Protocol, TypeVar

from kvstore import unstable

T = TypeVar("T")


class Meter(Protocol):
    unpaused_blocks: int

    def may_run(self) -> bool:
        """Return whether the next step may run without waiting. It always may inside an `unpaused` block."""

    async def wait_for_turn(self) -> None: ...

    def charge(self, cpu_s: float) -> None: ...


_current_meter: Final[ContextVar[Meter | None]] = ContextVar("meter", default=None)


def run_metered(work: Awaitable[T], meter: Meter) -> Awaitable[T]:
    """Charge `meter` for `work`, and for all tasks that the current task starts. The first step is never paused."""
    _current_meter.set(meter)
    return _run_steps(work.__await__(), meter)


@asynccontextmanager
async def unpaused() -> AsyncIterator[None]:
    """Postpone the current request's pauses until the end of a cheap block, which is still charged.

    Use it around a lock that other visitors need, or they would wait for this request's turn too:

        async with unpaused(), self._lock:
    """
    meter = _current_meter.get()
    if meter is None:
        yield
        return
    meter.unpaused_blocks += 1
    try:
        yield
    finally:
        meter.unpaused_blocks -= 1
    if not meter.may_run():
        await asyncio.sleep(0)  # ends the step


def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    """Create a task that inherits the meter of its context. Install it with `loop.set_task_factory`."""
    context: Context | None = options.get("context")
    meter = _current_meter.get() if context is None else context.get(_current_meter)
    return unstable.create_isolated_task(loop, work if meter is None else _Child(work, meter), **options)


class _Child(Coroutine[Any, None, T]):
    """A task's metered coroutine. Unlike an `async def`, it passes on a cancellation that precedes its first step."""

    def __init__(self, work: Awaitable[T], meter: Meter) -> None:
        self._steps = _run_steps(work.__await__(), meter, suspends_first=True)
        next(self._steps)

    def send(self, value: None) -> Any:
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        return self._steps.throw(*error)

    def close(self) -> None:
        self._steps.close()

    def __await__(self) -> Generator[Any, None, T]:
        return (yield from self._steps)


@coroutine
def _run_steps(
    steps: Generator[Any, None, T], meter: Meter, *, suspends_first: bool = False
) -> Generator[Any, None, T]:
    error = (yield from _suspend(None, steps, meter)) if suspends_first else None
    while True:
        started_s = thread_time()
        try:
            awaited = steps.send(None) if error is None else steps.throw(error)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            error = None
            meter.charge(thread_time() - started_s)
        error = yield from _suspend(awaited, steps, meter)
        del awaited  # a failed future would form a cycle with this frame


def _suspend(
    awaited: Any, steps: Generator[Any, None, Any], meter: Meter
) -> Generator[Any, None, BaseException | None]:
    """Wait for `awaited` and then for a turn. Return the exception, if any, that the next step must receive."""
    error = None
    try:
        try:
            yield awaited
        except Exception as failure:
            error = failure
        if not meter.may_run():
            yield from meter.wait_for_turn().__await__()
    except GeneratorExit:  # from the garbage collector, so there may be no event loop
        steps.close()
        raise
    except BaseException as cancellation:  # delivered without delay
        return cancellation
    else:
        return error
    finally:
        del awaited, error  # the exception's traceback refers to this frame
