"""Builds and drops indexes, and makes sure that a declared `Unique` is complete before its collection is written.

Each such write is conditional on the index, because a cached result would be stale after a drop or a restore.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Protocol, cast

from msgspec.structs import replace

from kvstore.client.transport.pool import Route
from kvstore.protocol import codec, limits
from kvstore.protocol.errors import AccessDenied, OutcomeUnknown, Refused, Unavailable
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.intents import written_keys
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import (
    IndexList,
    IndexState,
    IndexStatus,
    Mutation,
    Operation,
    Read,
    SetIndex,
    Txn,
    TxnResult,
)

_LOG_INTERVAL_S = 5.0
_log = logging.getLogger("kvstore")


class Sender(Protocol):
    """The subset of `Submitter` that this module uses."""

    def timeout(self, timeout: float | None) -> float: ...
    async def write(self, request: Mutation, timeout: float | None) -> object: ...
    async def read(self, request: Read, level: int, revision: int, timeout: float | None, route: Route) -> object: ...


class UniqueIndexes:
    """The unique indexes that a client's collections declare. Threads may declare more at any time."""

    def __init__(self) -> None:
        self.declared: dict[bytes, StoredIndex] = {}

    def declare(self, indexes: Iterable[StoredIndex]) -> None:
        for index in indexes:
            if index.spec.is_unique:
                self.declared[index.entries] = index

    def required_by(self, request: Mutation) -> list[StoredIndex]:
        """Return the indexes that `request` could violate."""
        if isinstance(request, Txn):
            limits.check_mutation(request, 0)  # its branches may contain anything that the caller passed
        declared = list(self.declared.values())
        keys = written_keys(request, with_deletes=False)
        return list({index: None for key in keys for index in declared if key.startswith(index.prefix)})


async def write_guarded(
    sender: Sender,
    request: Mutation,
    indexes: list[StoredIndex],
    timeout: float | None,
    send: Callable[[Txn, float], Awaitable[object]],
) -> object:
    """Send `request` inside a transaction that requires `indexes`, and return the request's own result."""
    guarded = Txn(tuple([index.is_ready for index in indexes]), (cast(Operation, request),))
    now = asyncio.get_running_loop().time
    timeout = sender.timeout(timeout)
    deadline = now() + timeout
    while True:
        try:
            result = cast(TxnResult, await send(guarded, timeout))
        except Refused as error:
            error.operation = error.operation[1:]
            raise
        if result.succeeded:
            return result.results[0]
        for index in indexes:
            timeout = await build_until(sender, index, deadline)


async def build_until(sender: Sender, index: StoredIndex, deadline: float) -> float:
    """Build an index on its first use, and return the seconds that remain. Raises `Unavailable` if there are none."""
    try:
        async with asyncio.timeout_at(deadline):
            await build(sender, index, None)
        if (remaining_s := deadline - asyncio.get_running_loop().time()) > 0:
            return remaining_s
    except (TimeoutError, OutcomeUnknown):
        pass  # reported below: the caller's own request has had no effect
    raise Unavailable(
        f"the index '{index.name}' is not built yet, so nothing was done: call `build_indexes` when the program "
        "starts, which resumes the build and waits until it is complete",
        code="index_not_ready",
        key=index.prefix,
    )


async def build(sender: Sender, index: StoredIndex, timeout: float | None) -> None:
    """Return once the index is complete. If it is, this needs no permissions."""
    is_ready = await sender.read(Txn((index.is_ready,)), codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
    if not cast(TxnResult, is_ready).succeeded:
        try:
            await run_steps(sender, SetIndex(index.prefix, index.name, index.spec), timeout)
        except Refused as error:
            if isinstance(error, AccessDenied):
                error._add_advice(f"or let another key build the index '{index.name}' first")
            elif error.code in ("not_unique", "record_mismatch"):
                error.message = f"the index '{index.name}' cannot be built over the stored records: {error.message}"
                error._add_advice("delete that record, or repair it from a program that does not declare the index")
            raise


async def steps(sender: Sender, request: SetIndex, timeout: float | None) -> AsyncIterator[IndexStatus]:
    """Repeat `request` until the index is complete or gone. Yield its status after every step but the last."""
    while statuses := cast(IndexList, await sender.write(request, timeout)).indexes:
        if statuses[0].state is IndexState.READY:
            return
        yield statuses[0]
        request = replace(request, is_continued=True)


async def run_steps(sender: Sender, request: SetIndex, timeout: float | None) -> None:
    """Do all `steps`, and log the progress if that takes long."""
    now = asyncio.get_running_loop().time
    log_at = now() + _LOG_INTERVAL_S
    async for status in steps(sender, request, timeout):
        if now() >= log_at:
            log_at = now() + _LOG_INTERVAL_S
            subject = f"the index '{status.name}' of {show_key(status.prefix)}"
            _log.warning("%s %s: %s records so far", status.state.name.lower(), subject, f"{status.done:,}")
