"""Lets running jobs end before SIGTERM ends the process.

This acts only if the program has no handler of its own for SIGTERM, and only while the main thread is in a worker's
call. The signal then stops all workers of the process. After the last one, it ends the process, as it would have done.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

# Both have process ids, because the child of a fork inherits the handler, but not the workers.
_workers: dict[asyncio.Task[object], int] = {}
_terminated: set[int] = set()
_blocks = 0  # the open blocks of `handling_sigterm` in the main thread


def _own_workers() -> list[asyncio.Task[object]]:
    return [task for task, process in _workers.copy().items() if process == os.getpid()]


def _on_sigterm(*_: object) -> None:
    _terminated.add(os.getpid())
    workers = _own_workers()
    for task in workers:
        with suppress(RuntimeError):  # its loop is closed
            task.get_loop().call_soon_threadsafe(task.cancel)
    if all(task.get_loop().is_closed() for task in workers):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
        os._exit(128 + signal.SIGTERM)  # the first process of a container does not get the signal


@contextmanager
def handling_sigterm() -> Iterator[None]:
    """Handle SIGTERM during the block, if this is the main thread and the program does not handle it."""
    global _blocks
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _on_sigterm)
    _blocks += 1
    try:
        yield
    finally:
        _blocks -= 1
        if not _blocks and signal.getsignal(signal.SIGTERM) is _on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


@asynccontextmanager
async def cancelled_by_sigterm() -> AsyncIterator[None]:
    """Let each SIGTERM cancel the block. After a SIGTERM, the task waits here for the end of the process."""
    task = asyncio.current_task()
    assert task is not None
    with handling_sigterm():
        _workers[task] = os.getpid()
        try:
            if os.getpid() in _terminated:
                raise asyncio.CancelledError
            yield
        finally:
            del _workers[task]
            if os.getpid() in _terminated:
                if not _own_workers():
                    os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.Event().wait()  # the caller might end the program while other workers still have jobs
