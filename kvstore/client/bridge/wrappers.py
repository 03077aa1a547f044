"""Derives blocking methods from asyncio ones, with the same signatures and docstrings."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import closing
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar

from kvstore.client.bridge.client_thread import ClientThread
from kvstore.client.pages import replace_return_type

P = ParamSpec("P")
T = TypeVar("T")
Wrapped = TypeVar("Wrapped")
Wrapped_co = TypeVar("Wrapped_co", covariant=True)
Func = TypeVar("Func", bound=Callable[..., Any])


def wraps(method: Callable[..., Any]) -> Callable[[Func], Func]:
    """Apply `functools.wraps`, and strip `async` and `await` from the docstring's examples."""

    def wrap(call: Func) -> Func:
        functools.update_wrapper(call, method)
        call.__doc__ = re.sub(r"\b(?:async|await) ", "", method.__doc__ or "")
        return call

    return wrap


class SupportsUnwrap(Protocol[Wrapped_co]):
    def _unwrap(self) -> tuple[ClientThread, Wrapped_co]:
        """Return the client thread and the wrapped object."""


class SyncWrapper(Generic[Wrapped]):
    def __init__(self, thread: ClientThread, part: Wrapped) -> None:
        self._thread = thread
        self._wrapped = part
        self._owner = thread.owner()  # keeps the client alive

    def _unwrap(self) -> tuple[ClientThread, Wrapped]:
        return self._thread, self._wrapped


def blocking(
    method: Callable[Concatenate[Wrapped, P], Awaitable[T]],
) -> Callable[Concatenate[SupportsUnwrap[Wrapped], P], T]:
    """Return a method that runs `method` on the loop, and waits for its result."""

    @wraps(method)
    def call(self: SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> T:
        thread, wrapped = self._unwrap()
        return thread.run(lambda: method(wrapped, *args, **kwargs))

    return call


def blocking_get(
    method: Callable[Concatenate[Wrapped, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SupportsUnwrap[Wrapped], P], T]:
    """Like `blocking`, for a method that awaits nothing but one `Client.get`. See `ClientThread.run_get`."""

    @wraps(method)
    def call(self: SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> T:
        thread, wrapped = self._unwrap()
        return thread.run_get(functools.partial(method, wrapped, *args, **kwargs))

    return call


def blocking_iterator(
    method: Callable[Concatenate[Wrapped, P], AsyncIterator[T]],
) -> Callable[Concatenate[SupportsUnwrap[Wrapped], P], Iterator[T]]:
    @wraps(method)
    def call(self: SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        thread, wrapped = self._unwrap()
        yield from thread.iterate(method(wrapped, *args, **kwargs))

    return replace_return_type(call, "AsyncIterator", "Iterator")


def blocking_pages(
    method: Callable[Concatenate[Wrapped, P], AsyncIterator[T]],
) -> Callable[Concatenate[SupportsUnwrap[Wrapped], P], Iterator[T]]:
    """Return a blocking form of a `paged` method. It crosses threads, which is slow, only once per page."""
    read_pages = inspect.unwrap(method)

    @wraps(method)
    def call(self: SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        thread, wrapped = self._unwrap()
        with closing(thread.iterate(read_pages(wrapped, *args, **kwargs))) as pages:
            for page in pages:
                for item in page:
                    if thread.is_stopping:  # the full check makes a system call, which costs as much as an item
                        thread.check_usable()
                    yield item

    return replace_return_type(call, "AsyncIterator", "Iterator")


def delegate(method: Callable[Concatenate[Wrapped, P], T]) -> Callable[Concatenate[SupportsUnwrap[Wrapped], P], T]:
    """Return a method that runs `method`, which must not need the loop, in the calling thread."""

    @wraps(method)
    def call(self: SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._unwrap()[1], *args, **kwargs)

    return call
