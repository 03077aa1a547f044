"""Helpers that apply the gateway's fair CPU scheduling (`TimeShares`) to coroutines."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

from kvstore.shares import Caller, TimeShares

_T = TypeVar("_T")


@types.coroutine
def charged(time: TimeShares, account: Caller, work: Coroutine[Any, Any, _T]) -> Generator[Any, None, _T]:
    """Await `coroutine` and charge its running time to `account`. Time spent suspended is not charged."""
    thrown: BaseException | None = None
    while True:
        began = time.now()
        try:
            awaited = work.send(None) if thrown is None else work.throw(thrown)
        except StopIteration as stop:
            result: _T = stop.value
            return result
        finally:
            time.charge_step(account, began)
        try:
            thrown = yield awaited
        except GeneratorExit:
            work.close()
            raise
        except BaseException as error:  # forward exceptions, such as cancellation, to the coroutine
            thrown = error


async def wait_for_time(time: TimeShares, account: Caller) -> None:
    """Wait until `account` is no longer throttled. The caller must not hold resources that other accounts need."""
    while account in time.waiting:
        over = asyncio.Event()
        time.waits(account, over.set)
        await over.wait()
