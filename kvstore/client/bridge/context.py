"""The `with` block of a lease or lock, which releases it wherever a signal interrupts the statement."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from kvstore.client.blocks import call_as_caller
from kvstore.client.bridge.wrappers import SyncWrapper

T = TypeVar("T")

_starting_with = threading.local()  # passes a `with` statement's identity from `_WatchedExit` to `__enter__`


class _WatchedExit:
    """Gives each `with` statement its own `__exit__`, and releases what the statement still holds when it drops that.

    A signal handler can raise where no `try` applies, such as on entry to `__exit__`. The statement fetches `__exit__`
    before it calls `__enter__`, and drops it however it ends, whereas a variable or a traceback may keep the context.
    """

    def __get__(self, context: SyncContext[Any] | None, owner: type[SyncContext[Any]]) -> Callable[..., None]:
        if context is None:  # an `ExitStack`, which may be dropped without giving up the lock
            return owner._exit
        block = _starting_with.block = object()

        def exit_block(*exc_info: object) -> None:
            context._exit(*exc_info)
            watchers.clear()  # avoid the callback, because Python ignores a signal's exception in it

        def on_dropped(_: object) -> None:
            if block is context._block:  # likewise, return quickly after a failed `__enter__`
                context._release_in_background(block)

        method = functools.partial(exit_block)  # a traceback may keep the function itself
        # Only `method` holds the reference. Otherwise collecting a suspended generator would release its lock first.
        watchers = [weakref.ref(method, on_dropped)]
        return method


class SyncContext(SyncWrapper[Any], Generic[T]):
    """Adapts a lease or lock for use in a `with` block."""

    _block: object = None  # identifies the block that holds the lease or lock, because a context can be reused

    if TYPE_CHECKING:

        def __exit__(self, *exc_info: object) -> None: ...

    else:
        __exit__ = _WatchedExit()

        def __getattribute__(self, name: str) -> object:
            """Return an unwatched `__exit__` to code that asks by name and may drop it. `with` bypasses this method."""
            return super().__getattribute__("_exit" if name == "__exit__" else name)

    def __enter__(self) -> T:
        block = vars(_starting_with).pop("block", object())

        async def enter() -> T:
            value: T = await self._wrapped.__aenter__()
            self._block = block
            return value

        try:
            return call_as_caller(self._thread.run, enter)
        except BaseException:  # Ctrl-C may arrive after acquisition, and `__exit__` would not be called
            self._release_in_background(block)
            raise

    def _exit(self, *exc_info: object) -> None:
        block = self._block
        try:
            self._thread.run_cleanup(lambda: self._release(block, *exc_info))
        except BaseException:  # Ctrl-C may have cancelled the release before it began
            self._release_in_background(block)
            raise

    def _release_in_background(self, block: object) -> None:
        if self._thread.is_usable:
            self._thread.submit(lambda: self._release(block, None, None, None))

    async def _release(self, block: object, *exc_info: object) -> None:
        if block is not None and block is self._block:
            self._block = None
            await self._wrapped.__aexit__(*exc_info)
