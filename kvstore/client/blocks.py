"""Tracks the transactions and locks whose blocks enclose the running code, so that clients can protect its calls.

A block covers every client of the same store with the same credentials (`Submitter.shares_store_with`).

A block is stored in a context variable, so tasks and `asyncio.to_thread` inherit it, whereas other threads and forked
children do not. A task may outlive the block in which it started, and is then normally no longer inside it.
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from asyncio import Task, _get_running_loop, current_task
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType
from typing import Any, TypeVar

_T = TypeVar("_T")

Runner = Task[Any] | threading.Thread

OUTSIDE_ADVICE = (
    "To work outside the transaction, put both the reads and the writes of that work in `with kv.outside():`, as in "
    '`with kv.outside(): kv.add("attempts", 1)` (awaited, with asyncio)'
)
_BYPASS = (
    "this call would bypass the enclosing transaction, which could neither validate nor undo it: read and write with "
    "`txn` or `.within(txn)`, pass `txn` to other functions, and give conditions to the outermost transaction"
)

_blocks: ContextVar[tuple[Block, ...]] = ContextVar("blocks", default=())
_blocking_callers: dict[object, Runner] = {}  # maps the task that runs a blocking call to the caller who waits for it


class Block:
    """The block of `owner`, a transaction or lock of `client`. Creating it puts the running code inside.

    The block also ends with its owner, because a signal can keep a `with` statement from calling `__exit__`.
    """

    __slots__ = ("_kept_owner", "_runner", "client", "has_rejected", "is_transaction", "owner")

    def __init__(self, client: Any, owner: object, *, is_transaction: bool = False) -> None:
        self.client = client
        self.is_transaction = is_transaction
        self.owner = weakref.ref(owner)
        self.has_rejected = False
        self._runner: Runner | None = current_runner()
        self._kept_owner: object = None
        _blocks.set((*_enclosing_blocks(), self) if _blocks.get() else (self,))

    @property
    def is_callers_own(self) -> bool:
        """Whether the running task or thread entered this block itself, instead of inheriting it."""
        return self._runner is current_runner()

    def is_open_in_caller(self) -> bool:
        """Return whether the running code is the block's own, and has its context. A pool's thread may lack that."""
        return self._runner is current_runner() and self in _blocks.get()

    def take_over(self) -> None:
        """Let the running thread count as the one that entered the block."""
        self._runner = current_runner()

    def close(self, *, has_failed: bool) -> None:
        """End the block. Any task or thread may call this.

        If it fails after rejecting a write, the tasks that it started stay inside, because `gather` lets them run on.
        """
        if has_failed and self.has_rejected:
            self._kept_owner = self.owner()
        else:
            self.client = None
            self._runner = None
        blocks = _blocks.get()
        if self in blocks:
            _blocks.set(tuple([block for block in _enclosing_blocks() if block is not self]) if len(blocks) > 1 else ())

    def _encloses_caller(self) -> bool:
        if self._kept_owner is not None:
            return not self.is_callers_own
        return self.client is not None and self.owner() is not None


def _enclosing_blocks() -> tuple[Block, ...]:
    return tuple([block for block in _blocks.get() if block._encloses_caller()])


def is_inside_block() -> bool:
    return bool(_blocks.get())


def enclosing(client: object, kind: type[_T]) -> list[_T]:
    """Return the transactions or locks whose blocks cover `client` in the running code, outermost first."""
    return [owner for block in _covering_blocks(client) if isinstance(owner := block.owner(), kind)]


def _covering_blocks(client: Any) -> Iterator[Block]:
    for block in _enclosing_blocks():
        other = block.client
        if other is client or (other is not None and client._submitter.shares_store_with(other._submitter)):
            yield block


def unidentified_clients(client: Any) -> set[Any]:
    """Return the clients that must connect before it is known which of the enclosing blocks cover `client`."""
    return {
        candidate
        for block in _enclosing_blocks()
        if (other := block.client) not in (client, None) and client._submitter.may_share_cluster_with(other._submitter)
        for candidate in (client, other)
        if not candidate._submitter.last_cluster_id
    }


async def identify_clients(client: object, timeout: float | None = None) -> None:
    for candidate in unidentified_clients(client):
        await candidate.status(timeout=timeout)


def check_not_in_transaction(client: object, problem: str = _BYPASS) -> None:
    """Raise `RuntimeError`, which describes `problem`, if a transaction covers `client` in the running code."""
    if _blocks.get():
        for block in _covering_blocks(client):
            if block.is_transaction:
                block.has_rejected = True
                raise RuntimeError(f"{problem}. {OUTSIDE_ADVICE}")


def check_can_build_operation(client: object) -> None:
    check_not_in_transaction(
        client, "this only builds an operation for `kv.txn`, which a transaction's body cannot call: use `.within(txn)`"
    )


class Outside:
    """Runs the enclosed calls, and any tasks that they start, outside all blocks, or those of one `kind` of owner."""

    def __init__(self, kind: type = object) -> None:
        self._kind = kind

    def __enter__(self) -> None:
        self._kept = tuple([block for block in _enclosing_blocks() if not isinstance(block.owner(), self._kind)])
        if self._kept != _enclosing_blocks() and _is_generator(sys._getframe(1)):
            raise RuntimeError(
                "a generator cannot use `with kv.outside():`, because yielding there would take its consumer out of "
                "the transaction too: move that block into a function that returns a list"
            )
        self._token = _blocks.set(self._kept)

    def __exit__(self, *_: object) -> None:
        entered = [block for block in _blocks.get() if block not in self._kept]  # an `ExitStack` can keep them open
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _blocks.reset(self._token)
            if entered:
                _blocks.set((*_blocks.get(), *entered))


def _is_generator(frame: FrameType) -> bool:
    """Return whether `frame` runs a generator. For a `contextmanager`, look at the code that has entered it."""
    while frame.f_back is not None:
        is_generator = bool(frame.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR))
        driver = frame.f_back if is_generator else frame
        if driver.f_globals.get("__name__") != "contextlib":
            return is_generator
        frame = frame.f_back
    return False


def current_runner() -> Runner:
    """Return the task or thread that is running. During a blocking call, return the one that made the call."""
    loop = _get_running_loop()
    task = None if loop is None else current_task(loop)
    return threading.current_thread() if task is None else _blocking_callers.get(task, task)


def call_as_caller(run: Callable[[Callable[[], Awaitable[_T]]], _T], work: Callable[[], Awaitable[_T]]) -> _T:
    """Return `run(work)`, a blocking call, but let `work` act as the calling task or thread and change its context."""
    caller = current_runner()
    context_before = _blocks.get()
    context_after = context_before

    async def work_as_caller() -> _T:
        nonlocal context_after
        task = current_task()
        _blocking_callers[task] = caller
        try:
            return await work()
        finally:
            _blocking_callers.pop(task, None)  # such calls may be nested
            context_after = _blocks.get()

    try:
        return run(work_as_caller)
    finally:
        if context_after != context_before:
            _blocks.set(context_after)


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=lambda: _blocks.set(()))
