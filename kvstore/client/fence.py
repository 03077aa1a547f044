"""Makes each write in a lock's block conditional on the lock, so that a holder who has lost it writes nothing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, cast

from kvstore.client.blocks import Block, Outside, enclosing
from kvstore.protocol import limits
from kvstore.protocol.errors import ConditionFailed, Refused
from kvstore.protocol.keys import Key
from kvstore.protocol.model import Compare, Mutation, Operation, Txn, TxnResult


class Fence:
    """One acquisition of the lock `name`, whose keys start with `prefix`. Creating it enters the lock's block."""

    def __init__(self, client: object, name: Key, prefix: bytes, held: Compare) -> None:
        self.name = name
        self.prefix = prefix
        self.held = held
        self.block = Block(client, self)

    async def is_held(self, client: Any) -> bool:
        """Ask the store through the caller's `client`, because the lock's own may belong to another thread."""
        with Outside():
            return bool(await client.txn([self.held]))


def required_fences(client: object, request: Mutation) -> list[Fence]:
    """Return the fences of the locks that enclose `request`, except those whose `held` it tests itself."""
    fences = enclosing(client, Fence)
    innermost = {fence.prefix: fence for fence in fences}  # a lost lock may have been acquired again
    own_conditions = request.compare if isinstance(request, Txn) else ()
    return [fence for fence in innermost.values() if fence.held not in own_conditions]


async def write_fenced(
    client: object, request: Mutation, fences: list[Fence], send: Callable[[Txn], Awaitable[object]]
) -> object:
    """Send `request` inside a transaction that tests the locks, and return the request's own result.

    Raises `ConditionFailed` if a lock was lost.
    """
    limits.check_mutation(request, 0)  # so that the errors describe the caller's request
    fenced = Txn(tuple([fence.held for fence in fences]), (cast(Operation, request),))
    try:
        result = cast(TxnResult, await send(fenced))
    except Refused as error:
        error.operation = error.operation[1:]
        if error.code == "too_many_operations":
            error._add_advice("a lock's block adds one level of nesting, one operation, and one condition per lock")
        raise
    if not result.succeeded:
        lost = await _find_lost(client, fences)
        lost.block.has_rejected = True
        raise ConditionFailed(
            f"the lock {lost.name!r} was lost, so nothing was written: leave its block, and acquire the lock again. "
            "To write in the block anyway, use `kv.txn(compare=[lock.held], failure=[...])`",
            key=lost.prefix[:-1],
        )
    return result.results[0]


async def _find_lost(client: object, fences: list[Fence]) -> Fence:
    """Return the fence of the outermost lock that is no longer held. At least one of them is not."""
    for fence in fences[:-1]:
        if not await fence.is_held(client):
            return fence
    return fences[-1]
