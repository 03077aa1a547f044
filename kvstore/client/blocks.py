"""Tracks the transactions and locks whose blocks enclose the running code, so that a client can protect its calls.

A block is stored in a context variable, so tasks and `asyncio.to_thread` inherit it, whereas other threads and forked
children do not. A task may outlive the block in which it started, and is then normally no longer inside it.
"""

from __future__ import annotations

import os
import threading
import weakref
from asyncio import Task, _get_running_loop, current_task
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any, TypeVar

_T = TypeVar("_T")

Runner = Task[Any] | threading.Thread

_blocks: ContextVar[tuple[Block, ...]] = ContextVar("blocks", default=())
histories: ContextVar[Mapping[Any, Any]] = ContextVar("histories", default=MappingProxyType({}))
"""What the running code knows of each transaction's reads. See `transactions/sharing.py`."""

_blocking_callers: dict[object, Runner] = {}  # maps the task that runs a blocking call to the caller who waits for it


class Block:
    """The block of `owner`, a transaction or lock of `client`. Creating it puts the running code inside.

    The block also ends with its owner, because a signal can keep a `with` statement from calling `__exit__`.
    """

    __slots__ = ("_kept_owner", "_runner", "client", "has_rejected", "owner")

    def __init__(self, client: object, owner: object) -> None:
        self.client = client
        self.owner = weakref.ref(owner)
        self.has_rejected = False
        self._runner: Runner | None = current_runner()
        self._kept_owner: object = None
        _blocks.set((*_enclosing_blocks(), self) if _blocks.get() else (self,))

    @property
    def is_callers_own(self) -> bool:
        """Whether the running task or thread entered this block itself, instead of inheriting it."""
        return self._runner is current_runner()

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
            _blocks.set(_enclosing_blocks() if len(blocks) > 1 else ())

    def _encloses_caller(self) -> bool:
        if self._kept_owner is not None:
            return not self.is_callers_own
        return self.client is not None and self.owner() is not None


def _enclosing_blocks() -> tuple[Block, ...]:
    return tuple([block for block in _blocks.get() if block._encloses_caller()])


def is_inside_block() -> bool:
    return bool(_blocks.get())


def enclosing(client: object, kind: type[_T]) -> list[_T]:
    """Return the transactions or locks of `client` whose blocks enclose the running code, outermost first."""
    if not _blocks.get():
        return []
    return [
        owner for block in _enclosing_blocks() if block.client is client and isinstance(owner := block.owner(), kind)
    ]


@contextmanager
def outside_blocks(kind: type = object) -> Iterator[None]:
    """Run the enclosed calls, and any tasks that they start, outside all blocks, or those of one `kind` of owner."""
    token = _blocks.set(tuple([block for block in _blocks.get() if not isinstance(block.owner(), kind)]))
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _blocks.reset(token)


def current_runner() -> Runner:
    """Return the task or thread that is running. During a blocking call, return the one that made the call."""
    loop = _get_running_loop()
    task = None if loop is None else current_task(loop)
    return threading.current_thread() if task is None else _blocking_callers.get(task, task)


def call_as_caller(run: Callable[[Callable[[], Awaitable[_T]]], _T], work: Callable[[], Awaitable[_T]]) -> _T:
    """Return `run(work)`, a blocking call, but let `work` act as the calling task or thread and change its context."""
    caller = current_runner()
    context_before = (_blocks.get(), histories.get())
    context_after = context_before

    async def work_as_caller() -> _T:
        nonlocal context_after
        task = current_task()
        _blocking_callers[task] = caller
        try:
            return await work()
        finally:
            _blocking_callers.pop(task, None)  # such calls may be nested
            context_after = (_blocks.get(), histories.get())

    try:
        return run(work_as_caller)
    finally:
        if context_after != context_before:
            _blocks.set(context_after[0])
            histories.set(context_after[1])


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=lambda: _blocks.set(()))
