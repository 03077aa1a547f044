"""Lets clean-up code finish even if its task is cancelled repeatedly.

In asyncio, any `await` in a `finally` block can be cancelled. anyio, and therefore FastAPI, cancels every one until the
task leaves its cancel scope, so the client runs all asynchronous clean-up through `clean_up`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

# How long a clean-up may delay cancellation. Long enough for a leader election.
GRACE_PERIOD_S = 5.0

_cleanup_task: ContextVar[object] = ContextVar("cleaning", default=None)


class _GracefulTask(asyncio.Task[object]):
    """A task that defers cancellation, such as that at the end of `asyncio.run`, by `GRACE_PERIOD_S`.

    This also delays the cancellation of any task that awaits it.
    """

    _timer: asyncio.TimerHandle | None = None

    def cancel(self, msg: object = None) -> bool:
        if _cleanup_task.get() is self:  # cancelled by its own `asyncio.timeout`
            return super().cancel(msg)
        self._timer = self._timer or self.get_loop().call_later(GRACE_PERIOD_S, super().cancel, msg)
        return False


def anyio_shield() -> AbstractContextManager[object]:
    """Shield a block from anyio's cancel scopes, which would otherwise repeat the cancellation in a busy loop."""
    anyio = sys.modules.get("anyio")  # optional; if it is not imported, there are no cancel scopes
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


async def clean_up(work: Awaitable[object]) -> None:
    """Await `work` in a separate task, and propagate its exceptions.

    If the caller is cancelled, wait up to `GRACE_PERIOD_S` before raising `CancelledError`. Unfinished work then
    continues in the background.
    """

    async def run() -> None:
        _cleanup_task.set(asyncio.current_task())
        await work

    task = _GracefulTask(run())
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_log_failure)
        with anyio_shield():
            await _GracefulTask(asyncio.wait([task], timeout=GRACE_PERIOD_S))
        raise
    task.result()


def _log_failure(task: asyncio.Task[object]) -> None:
    if task.cancelled() or task.exception():
        reason = "timed out" if task.cancelled() else task.exception()
        logging.getLogger("kvstore").warning("clean-up failed after cancellation: %s", reason)
