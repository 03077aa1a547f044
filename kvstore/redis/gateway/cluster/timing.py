"""Helpers that apply the gateway's fair CPU scheduling (`TimeShares`) to coroutines."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

from kvstore.shares import CpuAccount, TimeShares

_T = TypeVar("_T")


@types.coroutine
def run_metered(
    time_shares: TimeShares, cpu_account: CpuAccount, coroutine: Coroutine[Any, Any, _T]
) -> Generator[Any, None, _T]:
    """Await `coroutine` and charge its running time to `cpu_account`. Time spent suspended is not charged."""
    pending_error: BaseException | None = None
    while True:
        started_at = time_shares.now()
        try:
            awaited = coroutine.send(None) if pending_error is None else coroutine.throw(pending_error)
        except StopIteration as stop:
            result: _T = stop.value
            return result
        finally:
            time_shares.charge_step(cpu_account, started_at)
        try:
            pending_error = yield awaited
        except GeneratorExit:
            coroutine.close()
            raise
        except BaseException as error:  # forward exceptions, such as cancellation, to the coroutine
            pending_error = error


async def wait_for_turn(time_shares: TimeShares, cpu_account: CpuAccount) -> None:
    """Wait until `cpu_account` is no longer throttled. The caller must not hold resources that other accounts need."""
    while cpu_account in time_shares.waiting:
        resumed = asyncio.Event()
        time_shares.must_wait(cpu_account, resumed.set)
        await resumed.wait()
