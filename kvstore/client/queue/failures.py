"""Keeps a failing handler from stopping its worker.

`KeyboardInterrupt` stops the worker, and anything else that a handler raises, including `SystemExit`, is a failed
attempt. This also applies to `sys.exit()` in a signal handler that happens to interrupt an asyncio job.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, TypeVar

T = TypeVar("T")

_in_handler = ContextVar("in_handler", default=False)


async def run_isolated(handler: Callable[[], Awaitable[T]]) -> T:
    """Run `handler` in its own task and return its result.

    Every failure is raised as an `Exception`, except for `KeyboardInterrupt` and the caller's own cancellation. Because
    asyncio stops the event loop when any task raises `SystemExit`, the handler's subtasks are covered too, unless the
    program has installed its own task factory.
    """
    loop = asyncio.get_running_loop()
    caller = asyncio.current_task()
    assert caller is not None
    if loop.get_task_factory() is None:
        loop.set_task_factory(create_isolated_task)
    try:
        return await asyncio.create_task(_convert_exits(handler))
    except (Exception, KeyboardInterrupt, SystemExit, GeneratorExit):  # the handler's own exits are already converted
        raise
    except BaseException as error:
        is_stopping = isinstance(error, asyncio.CancelledError) and caller.cancelling()
        if is_stopping or (isinstance(error, BaseExceptionGroup) and error.subgroup(KeyboardInterrupt)):
            raise
        raise RuntimeError(f"the handler raised {error!r}") from error


async def _convert_exits(call: Callable[[], Awaitable[T]]) -> T:
    _in_handler.set(True)
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    try:
        return await call()
    except (SystemExit, GeneratorExit) as error:
        if asyncio.current_task(loop) is not task:  # the garbage collector is closing this coroutine
            raise
        raise RuntimeError(f"the handler raised {error!r}") from error


def create_isolated_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create a task in which `sys.exit` fails only the current job, if a job's handler started it.

    A worker installs this task factory unless the loop already has one, so other factories should delegate to it.
    """
    if not (_in_handler.get() and asyncio.iscoroutine(coroutine)):
        return asyncio.Task(coroutine, loop=loop, **options)
    task = asyncio.Task(_convert_exits(lambda: coroutine), loop=loop, **options)
    task.add_done_callback(lambda _: coroutine.close())  # the task may be cancelled before it starts
    return task
