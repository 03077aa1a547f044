"""Graceful shutdown of workers on SIGTERM.

The handler is installed only while the main thread is running a worker, and only if the program has no SIGTERM handler
of its own. It stops every worker in the process, then terminates the process as the default action would.

A forked child gets the default action back, or `Pool.terminate` could hang: Python runs no handler while the child is
in C code, and discards signals that it catches during the fork. SIGTERM is therefore blocked until the child is reset.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

# Both track process ids, because a forked child inherits the entries but does not run the workers.
_workers: dict[asyncio.Task[object], int] = {}
_terminated_pids: set[int] = set()
_active_contexts = 0  # open `handling_sigterm` blocks in the main thread
_forking_thread = threading.local()  # has `mask`, its original signal mask, while it forks with SIGTERM blocked


def _own_workers() -> list[asyncio.Task[object]]:
    return [task for task, pid in _workers.copy().items() if pid == os.getpid()]


def _on_sigterm(*_: object) -> None:
    _terminated_pids.add(os.getpid())
    workers = _own_workers()
    for task in workers:
        with suppress(RuntimeError):  # its loop is closed
            task.get_loop().call_soon_threadsafe(task.cancel)
    if all(task.get_loop().is_closed() for task in workers):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
        os._exit(128 + signal.SIGTERM)  # PID 1 in a container ignores unhandled signals


@contextmanager
def handling_sigterm() -> Iterator[None]:
    """Handle SIGTERM during the block, if this is the main thread and the program does not handle it."""
    global _active_contexts
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _on_sigterm)
    _active_contexts += 1
    try:
        yield
    finally:
        _active_contexts -= 1
        if not _active_contexts and signal.getsignal(signal.SIGTERM) is _on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


@asynccontextmanager
async def cancelled_by_sigterm() -> AsyncIterator[None]:
    """Cancel the block on each SIGTERM. The task then waits here until the process exits."""
    task = asyncio.current_task()
    assert task is not None
    with handling_sigterm():
        _workers[task] = os.getpid()
        try:
            if os.getpid() in _terminated_pids:
                raise asyncio.CancelledError
            yield
        finally:
            del _workers[task]
            if os.getpid() in _terminated_pids:
                if not _own_workers():
                    os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.Event().wait()  # returning could end the program while other workers are still draining


def _block_before_fork() -> None:
    if _own_workers() or signal.getsignal(signal.SIGTERM) is _on_sigterm:
        # Save the mask first, because the call that changes it may then raise `KeyboardInterrupt`.
        _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _restore_mask() -> None:
    if (mask := vars(_forking_thread).pop("mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_in_child() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if _workers:
        # Otherwise the child's signals trigger the parent's `loop.add_signal_handler`. asyncio does this from 3.12 on.
        signal.set_wakeup_fd(-1)
    _restore_mask()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(before=_block_before_fork, after_in_parent=_restore_mask, after_in_child=_reset_in_child)
