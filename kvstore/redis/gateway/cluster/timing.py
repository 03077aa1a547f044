"""Lets coroutines take part in the fair shares of the gateway's time (`TimeShares`)."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

from kvstore.shares import Caller, TimeShares

_T = TypeVar("_T")


@types.coroutine
def charged(time: TimeShares, account: Caller, work: Coroutine[Any, Any, _T]) -> Generator[Any, None, _T]:
    """Await `work`, and charge the time of each of its steps. The time in which it waits is free."""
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
        except BaseException as error:  # such as a cancellation, which is meant for `work`
            thrown = error


async def wait_for_time(time: TimeShares, account: Caller) -> None:
    """Return when the account may work. Do not hold anything meanwhile that other accounts need."""
    while account in time.waiting:
        over = asyncio.Event()
        time.waits(account, over.set)
        await over.wait()
