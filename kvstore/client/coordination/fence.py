"""Makes each write in a lock's block conditional on the lock, so that a holder who has lost it writes nothing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import cast

from kvstore.client.blocks import enclosing
from kvstore.client.coordination.lock import Lock
from kvstore.protocol import limits
from kvstore.protocol.errors import ConditionFailed, Refused
from kvstore.protocol.model import OPERATION_TYPES, Compare, Mutation, Operation, Txn, TxnResult


def guarding_locks(client: object, request: Mutation) -> list[Lock]:
    """Return the locks that must still be held for `request` to run, except those whose `held` it tests itself."""
    locks = enclosing(client, Lock)
    if not locks or type(request) not in OPERATION_TYPES:
        return []
    innermost = {lock._prefix: lock for lock in locks}  # a lost lock may have been acquired again
    return [lock for lock in innermost.values() if not _tests(request, lock._fence)]


def _tests(request: object, condition: Compare) -> bool:
    return isinstance(request, Txn) and condition in request.compare


async def write_fenced(request: Mutation, locks: list[Lock], send: Callable[[Txn], Awaitable[object]]) -> object:
    """Send `request` inside a transaction that tests the locks, and return the request's own result.

    Raises `ConditionFailed` if a lock was lost.
    """
    limits.check_mutation(request, 0)  # so that the errors describe the caller's request
    fenced = Txn(tuple([lock._fence for lock in locks]), (cast(Operation, request),))
    try:
        result = cast(TxnResult, await send(fenced))
    except Refused as error:
        error.operation = error.operation[1:]
        if error.code == "too_many_operations":
            error._add_advice("in a lock's block, each lock counts as one more, and so does a nested transaction")
        raise
    if not result.succeeded:
        lock = await _find_lost(locks)
        lock._block.has_rejected = True
        raise ConditionFailed(
            f"the lock {lock._name!r} was lost, so nothing was written: leave its block, and acquire the lock again. "
            "To write in the block anyway, use `kv.txn(compare=[lock.held], failure=[...])`",
            key=lock._prefix[:-1],
        )
    return result.results[0]


async def _find_lost(locks: list[Lock]) -> Lock:
    """Return the outermost lock that is no longer held. At least one of them is not."""
    for lock in locks[:-1]:
        if not await lock._client.txn([lock._fence]):
            return lock
    return locks[-1]
