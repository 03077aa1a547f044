"""Tells the failure of a job, which may be any `BaseException`, from a request to stop its worker."""

from __future__ import annotations

import asyncio
import dis
import inspect
import signal
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from itertools import pairwise
from typing import Any

_in_job = ContextVar("in_job", default=False)


def is_failure(error: BaseException) -> bool:
    """Return True unless the caught `error` comes from outside: a cancellation, a signal, or the garbage collector."""
    if isinstance(error, asyncio.CancelledError):
        # If nobody has cancelled this task, the job has awaited something that was cancelled.
        task = asyncio.current_task()
        return task is None or not task.cancelling()
    if isinstance(error, GeneratorExit):  # closing a coroutine raises it anew in each frame
        return error.__traceback__ is not None and error.__traceback__.tb_next is not None
    return not _is_from_signal(error)


def _is_from_signal(error: BaseException) -> bool:
    """Return True if a signal handler raised `error` to end the program. It does so in whichever code is running."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_from_signal, error.exceptions))
    if not isinstance(error, (SystemExit, KeyboardInterrupt)) or error.__traceback__ is None:
        return False
    frames = [entry.frame for entry in inspect.getinnerframes(error.__traceback__, context=0)]
    for caller, frame in pairwise(frames):  # a signal handler gets the interrupted frame as an argument
        _, varargs, _, values = inspect.getargvalues(frame)
        rest = values.get(varargs or "")  # the function may have assigned something else to that name
        if any(value is caller for value in (*values.values(), *(rest if type(rest) is tuple else ()))):
            return True
    # Python's default handler has no frame, but its KeyboardInterrupt is the only one without a `raise` statement.
    last = error.__traceback__
    while last.tb_next is not None:
        last = last.tb_next
    is_raised = last.tb_frame.f_code.co_code[last.tb_lasti :].startswith(bytes([dis.opmap["RAISE_VARARGS"]]))
    is_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    return isinstance(error, KeyboardInterrupt) and is_default and not is_raised


async def in_own_task(call: Callable[[], Awaitable[object]]) -> None:
    """Run `call`, and raise what it raises. If it cancels its own task, `is_failure` can tell that from a stop."""

    async def exit_of_call() -> BaseException | None:
        try:
            await call()
        except (SystemExit, KeyboardInterrupt, GeneratorExit) as error:  # a task must not end with one of these
            if not is_failure(error):
                raise
            return error
        return None

    if (error := await asyncio.create_task(exit_of_call())) is not None:
        raise error


def contain_exits() -> None:
    """Turn `SystemExit` and `KeyboardInterrupt` into `RuntimeError` in all tasks that the current task starts, because
    asyncio would stop the event loop for them. This does nothing if the program has a task factory of its own."""
    _in_job.set(True)
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        loop.set_task_factory(_create_task)


def _create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    if not (_in_job.get() and asyncio.iscoroutine(work)):
        return asyncio.Task(work, loop=loop, **options)
    task = asyncio.Task(_contained(work), loop=loop, **options)
    task.add_done_callback(lambda _: work.close())  # the task may be cancelled before it starts
    return task


async def _contained(work: Coroutine[Any, Any, object]) -> object:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt, GeneratorExit) as error:
        if not is_failure(error):
            raise
        raise RuntimeError(f"a task of the handler raised {error!r}") from error
