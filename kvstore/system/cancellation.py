"""Lets a clean-up finish although its task is cancelled again and again.

In asyncio, each `await` in a `finally` block can be cancelled. anyio, and therefore FastAPI, cancels every one of them
until the task has left its cancel scope. So the client runs each clean-up that has to wait through `clean_up`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

# How long a clean-up may delay a cancellation. It is enough for an election in the store.
GRACE_S = 5.0

_cleaning: ContextVar[object] = ContextVar("cleaning", default=None)  # the task of the current clean-up


class _GracefulTask(asyncio.Task[object]):
    """A task that is cancelled `GRACE_S` after the first request, such as the one at the end of `asyncio.run`. This
    also delays the cancellation of a task that awaits it."""

    _timer: asyncio.TimerHandle | None = None

    def cancel(self, msg: object = None) -> bool:
        if _cleaning.get() is self:  # its own `asyncio.timeout`
            return super().cancel(msg)
        self._timer = self._timer or self.get_loop().call_later(GRACE_S, super().cancel, msg)
        return False


def anyio_shield() -> AbstractContextManager[object]:
    """Hide anyio's cancel scopes from a block. Otherwise anyio repeats its cancellation in a busy loop."""
    anyio = sys.modules.get("anyio")  # not a dependency: a program that has not imported it has no cancel scopes
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


async def clean_up(work: Awaitable[object]) -> None:
    """Await `work` in a task of its own, and raise what it raises. If the caller is cancelled meanwhile, wait at most
    `GRACE_S` longer, and raise `CancelledError`. Unfinished work then continues in the background."""

    async def run() -> None:
        _cleaning.set(asyncio.current_task())
        await work

    task = _GracefulTask(run())
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_log_failure)
        with anyio_shield():
            await _GracefulTask(asyncio.wait([task], timeout=GRACE_S))
        raise
    task.result()


def _log_failure(task: asyncio.Task[object]) -> None:
    if task.cancelled() or task.exception():
        why = "it took too long" if task.cancelled() else task.exception()
        logging.getLogger("kvstore").warning("a clean-up after a cancellation did not finish: %s", why)
