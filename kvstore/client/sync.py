"""The blocking client, for Flask, Django, scripts and other programs without asyncio.

Every method has the same name, arguments, result and errors as its `Client` counterpart. All threads of a process can
share one `SyncClient`, and with it the connections and request batching.

The underlying asyncio client runs in a background thread, which starts on first use. A forked child, such as a worker
of a pre-fork server, starts its own thread and session. Locks, leases, watches and transactions created before the fork
stay with the parent: using or committing one in the child raises `Unavailable` (`closed`), and its cleanup is skipped.
The same applies after the client is closed.

A client is closed when it is garbage collected. Its collections, queues, watches, locks and iterators keep it alive.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import re
import sys
import threading
import weakref
from _queue import Empty, SimpleQueue  # gevent replaces `queue.SimpleQueue` with one that other threads cannot wake
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import closing
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, overload

from kvstore.client.blocks import call_as_caller, is_inside_block
from kvstore.client.checks.arguments import Level, check_callback, check_callback_result
from kvstore.client.checks.forks import register_for_forks
from kvstore.client.client import TRANSACTION_ATTEMPTS, Client
from kvstore.client.collections.collection import (
    BaseCollection,
    Change,
    Collection,
    Item,
    ItemKey,
    Layout,
    TransactionCollection,
)
from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import LOCK_TTL_S, Election, Lock
from kvstore.client.coordination.watch import Watch
from kvstore.client.loop_thread import LoopThread, cancel_tasks, check_native_threads
from kvstore.client.queue.jobs import ATTEMPTS_MAX, JOB_BACKOFF_MAX_S, JOB_BACKOFF_MIN_S
from kvstore.client.queue.sigterm import handling_sigterm
from kvstore.client.queue.threads import HandlerThreads
from kvstore.client.queue.typed import (
    HANDLER_CONCURRENCY,
    DeadLetter,
    QueueInTransaction,
    QueueLayout,
    TypedJob,
    TypedQueue,
)
from kvstore.client.queue.worker import LEASE_TTL_S, STOP_TIMEOUT_S
from kvstore.client.submitter import client_closed_error
from kvstore.client.tracing import Traceable, Tracing
from kvstore.client.transactions.intents import RetryState
from kvstore.client.transactions.transaction import Transaction, check_not_in_transaction
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.keys import Key, Value
from kvstore.protocol.model import Compare, Event, Fingerprint, Put, Record, TxnResult

if TYPE_CHECKING:  # bundled with type checkers
    from typing_extensions import TypeForm

P = ParamSpec("P")
T = TypeVar("T")
Default = TypeVar("Default")
Reader = TypeVar("Reader", bound=Transaction | TransactionCollection[Any])
Wrapped = TypeVar("Wrapped")
Wrapped_co = TypeVar("Wrapped_co", covariant=True)
Func = TypeVar("Func", bound=Callable[..., Any])

# The longest delay before Ctrl-C takes effect. Waking up this often costs next to nothing.
SIGNAL_POLL_INTERVAL_S = 1.0

_starting_with = threading.local()  # passes a `with` statement's identity from `_WatchedExit` to `__enter__`


class _ClientThread:
    """An asyncio client running on a `LoopThread`. It is closed when `owner` is garbage collected."""

    def __init__(self, owner: SyncClient) -> None:
        """Start the client. Raises its startup errors, or `Unavailable` if out of threads or file descriptors."""
        make_client = owner._make_client
        self.owner = weakref.ref(owner)
        self._pid = os.getpid()
        self._thread = LoopThread.acquire(owner._directory)
        self._loop = self._thread.loop
        self._stopping = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self.workers: set[asyncio.Task[Any]] = set()  # tasks running `TypedQueue.work`
        # Prevents work from being submitted to a stopped loop, where it would hang. The lock is reentrant because the
        # garbage collector may run while it is held.
        self._submit_lock = threading.RLock()
        try:
            self.client = self.run(lambda: _start_client(make_client))
        except BaseException:
            self._stop()
            raise
        self.client._tracing = owner._tracing
        self._finalizer = weakref.finalize(owner, self._on_owner_collected)
        self._finalizer.atexit = False  # `atexit` handlers may still use the client

    @property
    def is_usable(self) -> bool:
        return not self._stopping and self._pid == os.getpid()

    @property
    def is_current(self) -> bool:
        return self._thread.is_current

    def check_usable(self) -> None:
        if self._pid != os.getpid():
            raise Unavailable(
                "this object was created before a fork, and only the parent process can use it", code="closed"
            )
        if self._stopping:
            raise Unavailable("this client is closed", code="closed")

    def check_not_current(self) -> None:
        if self.is_current:
            raise RuntimeError(
                "a callback must not make blocking calls on its own client; do the work in another thread"
            )

    def run(self, work: Callable[[], Awaitable[T]], *, as_caller: bool = False) -> T:
        """Run `work` on the loop, and wait for its result. Set `as_caller` if it uses a transaction."""
        return call_as_caller(self._run, work) if as_caller or is_inside_block() else self._run(work)

    def _run(self, work: Callable[[], Awaitable[T]]) -> T:
        self.check_not_current()
        is_abandoned = False
        task: asyncio.Task[Any] | None = None

        async def run_work() -> T:
            nonlocal task
            task = asyncio.current_task()
            if is_abandoned:
                raise asyncio.CancelledError
            return await work()

        def cancel() -> None:
            if task is not None:
                task.cancel()

        try:
            return _wait_for_result(self.submit(run_work))
        except BaseException:
            # If a signal such as Ctrl-C interrupted the wait, the work must be cancelled. It may already be scheduled
            # even if `submit` has not returned.
            is_abandoned = True
            if self.is_usable and not (task is not None and task.done()):
                with self._submit_lock:
                    if not self._stopping:
                        self._loop.call_soon_threadsafe(cancel)
            raise

    def submit(self, work: Callable[[], Awaitable[T]]) -> SimpleQueue[asyncio.Task[T]]:
        """Start `work` on the loop, and return a queue that receives its task when it has finished."""
        self.check_usable()  # before taking the lock, which another thread may have held during a fork
        result_queue: SimpleQueue[asyncio.Task[T]] = SimpleQueue()

        def on_done(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                task.exception()  # keeps asyncio from logging it if the caller has stopped waiting
            result_queue.put(task)

        with self._submit_lock:
            self.check_usable()
            # Create the coroutine on the loop's thread. In this thread, a signal could arrive before it is scheduled.
            self._loop.call_soon_threadsafe(lambda: self._create_task(work).add_done_callback(on_done))
        return result_queue

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Start `work` without waiting. This takes no lock, and must be called from the loop's thread."""
        if not self._stopping:
            self._create_task(work)

    def _create_task(self, work: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        async def run_work() -> T:
            return await work()

        task = self._loop.create_task(run_work())
        self._tasks.add(task)  # the loop keeps only weak references to tasks
        task.add_done_callback(self._tasks.discard)
        return task

    def _on_owner_collected(self) -> None:
        if self.is_usable:
            self._thread.close_dropped(lambda: self.run(self.client.close), self._stop)

    def close(self) -> None:
        self._finalizer.detach()
        try:
            self.run(self.client.close)
        finally:
            self._stop()

    def _stop(self) -> None:
        with self._submit_lock:
            self._stopping = True
        try:
            asyncio.run_coroutine_threadsafe(cancel_tasks(self._tasks.copy), self._loop).result()
        finally:
            self._thread.release()


def _wait_for_result(result_queue: SimpleQueue[asyncio.Task[T]]) -> T:
    """Wait for the task and return its result. Raises `Unavailable` if closing the client cancelled it.

    Unlike `Event` and `Future`, `SimpleQueue` is implemented in C, so Ctrl-C cannot leave a lock in the wrong state.
    The timeout is needed because a signal delivered just before the wait, or to another thread, does not interrupt it.
    """
    while True:
        try:
            task = result_queue.get(timeout=SIGNAL_POLL_INTERVAL_S)
        except Empty:
            continue
        if task.cancelled():
            raise Unavailable("this client was closed", code="closed")
        return task.result()


async def _start_client(make_client: Callable[[], Client]) -> Client:
    client = make_client()
    try:
        await client.start()
    except BaseException:
        await client.close()
        raise
    return client


def _stop_workers(thread: _ClientThread, workers: set[asyncio.Task[Any]]) -> None:
    """Stop the workers and wait for their jobs to finish. Ctrl-C during the wait interrupts the jobs."""

    async def stop(force: bool) -> None:
        for task in workers:
            if force or not task.cancelling():
                task.cancel()
        if workers:
            await asyncio.wait(workers)

    try:
        _run_cleanup(thread, lambda: stop(False))
    except (KeyboardInterrupt, SystemExit):
        _run_cleanup(thread, lambda: stop(True))
        raise


def _wraps(method: Callable[..., Any]) -> Callable[[Func], Func]:
    """Apply `functools.wraps`, and strip `async` and `await` from the docstring's examples."""

    def wrap(call: Func) -> Func:
        functools.update_wrapper(call, method)
        call.__doc__ = re.sub(r"\b(?:async|await) ", "", method.__doc__ or "")
        return call

    return wrap


class _SupportsUnwrap(Protocol[Wrapped_co]):
    def _unwrap(self) -> tuple[_ClientThread, Wrapped_co]:
        """Return the client thread and the wrapped object."""


def _blocking(
    method: Callable[Concatenate[Wrapped, P], Awaitable[T]], *, uses_transaction: bool = False
) -> Callable[Concatenate[_SupportsUnwrap[Wrapped], P], T]:

    @_wraps(method)
    def call(self: _SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> T:
        thread, wrapped = self._unwrap()
        return thread.run(lambda: method(wrapped, *args, **kwargs), as_caller=uses_transaction)

    return call


def _blocking_read(
    method: Callable[Concatenate[Reader, P], Awaitable[T]],
) -> Callable[Concatenate[_SupportsUnwrap[Reader], P], T]:
    """Like `_blocking`, but the transaction counts the read as pending until the calling thread has its result."""

    @_wraps(method)
    def call(self: _SupportsUnwrap[Reader], /, *args: P.args, **kwargs: P.kwargs) -> T:
        thread, reader = self._unwrap()
        txn = reader if isinstance(reader, Transaction) else reader._txn
        with txn._pending_reads:
            return thread.run(lambda: method(reader, *args, **kwargs), as_caller=True)

    return call


def _blocking_iterator(
    method: Callable[Concatenate[Wrapped, P], AsyncIterator[T]],
) -> Callable[Concatenate[_SupportsUnwrap[Wrapped], P], Iterator[T]]:
    @_wraps(method)
    def call(self: _SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        thread, wrapped = self._unwrap()
        yield from _iterate(thread, method(wrapped, *args, **kwargs))

    return _replace_return_type(call, "AsyncIterator", "Iterator")


def _blocking_pages(
    method: Callable[Concatenate[Client, P], AsyncIterator[T]],
    read_pages: Callable[Concatenate[Client, P], AsyncIterator[Sequence[T]]],
) -> Callable[Concatenate[SyncClient, P], Iterator[T]]:
    """Return a blocking `method` that crosses threads once per page, because a crossing costs far more than an item.

    `read_pages` takes the same arguments as `method`, and yields the same items in pages.
    """

    @_wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        thread, client = self._unwrap()
        with closing(_iterate(thread, read_pages(client, *args, **kwargs))) as pages:
            for page in pages:
                for item in page:
                    thread.check_usable()
                    yield item

    return _replace_return_type(call, "AsyncIterator", "Iterator")


def _replace_return_type(call: Callable[P, T], old: str, new: str) -> Callable[P, T]:
    """Make `help` show the wrapper's return type instead of the wrapped method's."""
    signature = inspect.signature(call)
    annotation = str(signature.return_annotation).replace(old, new)
    call.__signature__ = signature.replace(return_annotation=annotation)  # type: ignore[attr-defined]
    return call


def _iterate(thread: _ClientThread, items: AsyncIterator[T]) -> Generator[T]:
    current_task: asyncio.Task[Any] | None = None

    async def next_item() -> T:
        nonlocal current_task
        current_task = asyncio.current_task()
        return await anext(items)

    async def close_iterator() -> None:
        if current_task is not None:  # it may still be unwinding after Ctrl-C
            await asyncio.wait([current_task])
        close = getattr(items, "aclose", None)
        if close is not None:
            await close()

    try:
        while True:
            try:
                yield thread.run(next_item)
            except StopAsyncIteration:
                return
    finally:
        _run_cleanup(thread, close_iterator)


def _run_cleanup(thread: _ClientThread, work: Callable[[], Awaitable[None]]) -> None:
    """Run the cleanup for a block or iterator, unless the client is already closed."""
    if not thread.is_usable or sys.is_finalizing():  # daemon threads do not run during interpreter shutdown
        return
    if thread.is_current:  # the garbage collector may finalise a generator in any thread
        thread.spawn(work)
        return
    try:
        thread.run(work)
    except Unavailable as error:
        if error.code != "closed":
            raise


def _blocking_watch(method: Callable[Concatenate[Client, P], Watch]) -> Callable[Concatenate[SyncClient, P], SyncWatch]:
    @_wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> SyncWatch:
        async def start_watch(client: Client) -> Watch:
            return method(client, *args, **kwargs)

        thread = self._thread()
        return SyncWatch(thread, thread.run(lambda: start_watch(thread.client)))

    return _replace_return_type(call, "Watch", "SyncWatch")


def _delegate(method: Callable[Concatenate[Wrapped, P], T]) -> Callable[Concatenate[_SupportsUnwrap[Wrapped], P], T]:
    @_wraps(method)
    def call(self: _SupportsUnwrap[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._unwrap()[1], *args, **kwargs)

    return call


class SyncClient(Traceable):
    """The blocking client of a store, returned by `kvstore.connect_sync` and `kvstore.open_embedded_sync`.

        kv = kvstore.connect_sync("127.0.0.1:7421")
        kv.put(b"user/1", b"Ada")
        kv.close()

    All threads of a process can share one client. It is also closed at the end of a `with` block, or when it is garbage
    collected.

    Each method is the blocking equivalent of the `Client` method with the same name.
    """

    def __init__(self, make_client: Callable[[], Client], folder: str = "") -> None:
        check_native_threads()
        self._make_client = make_client
        self._tracing = Tracing()
        self._directory = folder  # the real path of an embedded store
        self._client_thread: _ClientThread | None = None
        self._start_lock = threading.Lock()
        self._closed = False
        register_for_forks(self)

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def __enter__(self) -> SyncClient:
        with self._start_lock:
            self._closed = False
        self._thread()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the session, the connections and the thread. Safe to call twice. `with` reopens the client.

        Queue workers are stopped first, and their running jobs get `stop_s` seconds to finish.
        """
        if (thread := self._client_thread) is not None:
            thread.check_not_current()
            if thread.workers:
                _stop_workers(thread, thread.workers)
        with self._start_lock:
            self._closed = True
            thread, self._client_thread = self._client_thread, None
        if thread is not None and thread.is_usable:
            thread.close()

    @property
    def revision(self) -> int:
        """See `Client.revision`."""
        return self._thread().client.revision

    # --- calls --------------------------------------------------------------------------------------------------------

    put = _blocking(Client.put)
    delete = _blocking(Client.delete)
    delete_prefix = _blocking(Client.delete_prefix)
    add = _blocking(Client.add)
    append = _blocking(Client.append)
    txn = _blocking(Client.txn)
    compact = _blocking(Client.compact)
    get_many = _blocking(Client.get_many)
    page = _blocking(Client.page)
    range = _blocking(Client.range)
    scan = _blocking_pages(Client.scan, Client._scan_pages)
    digest = _blocking(Client.digest)
    backup = _blocking(Client.backup)
    grant_lease = _blocking(Client.grant_lease)
    keep_lease = _blocking(Client.keep_lease)
    revoke_lease = _blocking(Client.revoke_lease)
    lease_status = _blocking(Client.lease_status)
    leases = _blocking_pages(Client.leases, Client._lease_pages)
    status = _blocking(Client.status)
    member_add = _blocking(Client.member_add)
    member_promote = _blocking(Client.member_promote)
    member_remove = _blocking(Client.member_remove)
    transfer_leader = _blocking(Client.transfer_leader)
    access_add = _blocking(Client.access_add)
    access_change = _blocking(Client.access_change)
    access_remove = _blocking(Client.access_remove)
    access_rotate = _blocking(Client.access_rotate)
    access_end_secret = _blocking(Client.access_end_secret)
    report = _blocking(Client.report)
    sizes = _blocking(Client.sizes)
    note_backup = _blocking(Client.note_backup)
    note_backup_failure = _blocking(Client.note_backup_failure)
    access_list = _blocking(Client.access_list)
    certificates_revoke = _blocking(Client.certificates_revoke)
    certificates_revoked = _blocking(Client.certificates_revoked)

    if TYPE_CHECKING:  # `_blocking` would keep only the first overload

        @overload  # type: ignore[no-overload-impl]
        def get(
            self,
            key: Key,
            default: None = None,
            *,
            level: Level = ...,
            revision: int = ...,
            timeout: float | None = ...,
        ) -> Record | None: ...
        @overload
        def get(
            self, key: Key, default: Value, *, level: Level = ..., revision: int = ..., timeout: float | None = ...
        ) -> Record: ...
    else:
        get = _blocking(Client.get)

    @overload
    def collection(self, name: ItemKey) -> SyncCollection[Any]: ...
    @overload
    def collection(self, name: ItemKey, kind: type[T]) -> SyncCollection[T]: ...
    @overload
    def collection(self, name: ItemKey, kind: TypeForm[T]) -> SyncCollection[T]: ...
    def collection(self, name: ItemKey, kind: object = Any) -> SyncCollection[Any]:
        """Return a collection that stores values of type `kind` under the prefix `name`.

            scores = kv.collection("scores", list[int])
            scores.put("ada", [3, 5])

        See `Client.collection`.
        """
        return SyncCollection(self, Layout(name, kind))

    def transaction(self, *, compare: Sequence[Compare] = (), timeout: float | None = None) -> SyncTransaction:
        """Return an optimistic, strictly serializable transaction. Unlike `run_transaction`, it is not retried.

            with kv.transaction() as txn:
                cart = txn.get(b"cart/1")
                if cart is not None:
                    txn.delete(b"cart/1")
                    txn.put(b"order/1", cart.value)

        See `Client.transaction`.
        """
        thread = self._thread()
        return SyncTransaction(thread, thread.client.transaction(compare=compare, timeout=timeout))

    def run_transaction(
        self,
        body: Callable[[SyncTransaction], T],
        *,
        compare: Sequence[Compare] = (),
        attempts: int = TRANSACTION_ATTEMPTS,
        timeout: float | None = None,
    ) -> T:
        """Run `body(txn)` as a transaction, and return its result. Retry it after a conflict.

        `body` is an ordinary function, and runs in the calling thread. See `Client.run_transaction`.
        """
        thread = self._thread()
        check_not_in_transaction(thread.client)
        retries = RetryState(thread.client, attempts, timeout, compare)

        async def release_intent() -> None:
            retries.release_intent()

        try:
            while True:
                attempt = retries.start_attempt()
                txn = SyncTransaction(thread, attempt)
                try:
                    with txn:
                        result = body(txn)
                        # A returned generator means that the body never ran, unless the transaction was used.
                        if not (inspect.isgenerator(result) and attempt._is_used()):
                            check_callback_result("body", result)
                        return result
                except Refused as error:
                    if not txn.conflicted:
                        raise
                    conflict = error
                thread.run(functools.partial(retries.wait_for_retry, attempt, conflict))
        finally:
            if retries.has_intent:
                _run_cleanup(thread, release_intent)

    def lease(self, ttl_s: float, *, on_lost: Callable[[], object] | None = None) -> SyncContext[Lease]:
        """Return a lease for a `with` block. Its records are deleted when the block ends or the process dies.

            with kv.lease(10) as lease:
                kv.put(b"online/host-1", b"", lease=lease.id)

        `on_lost` is called in another thread. See `Client.lease`.
        """
        thread = self._thread()
        return SyncContext(thread, thread.client.lease(ttl_s, on_lost=on_lost))

    def lock(
        self,
        name: Key,
        *,
        ttl_s: float = LOCK_TTL_S,
        wait_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> SyncContext[Lock]:
        """Return a lock for a `with` block. Only one client at a time holds the lock `name`.

            with kv.lock("reports"):
                kv.put(b"report/1", b"...")

        `on_lost` is called in another thread, and must not use the client. See `Client.lock`.
        """
        thread = self._thread()
        return SyncContext(thread, thread.client.lock(name, ttl_s=ttl_s, wait_s=wait_s, on_lost=on_lost))

    def election(self, name: Key) -> SyncElection:
        """Return an election. See `Client.election`."""
        thread = self._thread()
        return SyncElection(thread, thread.client.election(name))

    watch = _blocking_watch(Client.watch)

    @overload
    def queue(
        self, name: Key, kind: type[T], *, attempts_max: int = ..., pause_min_s: float = ..., pause_max_s: float = ...
    ) -> SyncTypedQueue[T]: ...
    @overload
    def queue(
        self,
        name: Key,
        kind: TypeForm[T],
        *,
        attempts_max: int = ...,
        pause_min_s: float = ...,
        pause_max_s: float = ...,
    ) -> SyncTypedQueue[T]: ...
    def queue(
        self,
        name: Key,
        kind: object,
        *,
        attempts_max: int = ATTEMPTS_MAX,
        pause_min_s: float = JOB_BACKOFF_MIN_S,
        pause_max_s: float = JOB_BACKOFF_MAX_S,
    ) -> SyncTypedQueue[Any]:
        """Return the durable queue `name`, whose jobs are values of the type `kind`. See `Client.queue`."""
        return SyncTypedQueue(self, QueueLayout(name, kind, attempts_max, pause_min_s, pause_max_s, self._tracing))

    # --- internals ----------------------------------------------------------------------------------------------------

    def _reset_after_fork(self) -> object:
        """Detach the parent's thread, and replace the lock in case another thread held it during the fork."""
        self._start_lock = threading.Lock()
        thread, self._client_thread = self._client_thread, None
        return thread

    def _thread(self) -> _ClientThread:
        thread = self._client_thread
        if thread is not None and thread.is_usable:
            return thread
        with self._start_lock:
            if self._closed:
                raise client_closed_error()
            if self._client_thread is None or not self._client_thread.is_usable:
                self._client_thread = _ClientThread(self)
            return self._client_thread

    def _unwrap(self) -> tuple[_ClientThread, Client]:
        thread = self._thread()
        return thread, thread.client


class _SyncWrapper(Generic[Wrapped]):
    def __init__(self, thread: _ClientThread, part: Wrapped) -> None:
        self._thread = thread
        self._wrapped = part
        self._owner = thread.owner()  # keeps the client alive

    def _unwrap(self) -> tuple[_ClientThread, Wrapped]:
        return self._thread, self._wrapped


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


class SyncContext(_SyncWrapper[Any], Generic[T]):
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
            _run_cleanup(self._thread, lambda: self._release(block, *exc_info))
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


class SyncElection(_SyncWrapper[Election]):
    """A blocking `Election`."""

    leader = _blocking(Election.leader)
    observe = _blocking_iterator(Election.observe)

    def campaign(
        self,
        value: Value,
        *,
        ttl_s: float = LOCK_TTL_S,
        wait_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> SyncContext[Lock]:
        """See `Election.campaign`. `on_lost` is called in another thread."""
        return SyncContext(self._thread, self._wrapped.campaign(value, ttl_s=ttl_s, wait_s=wait_s, on_lost=on_lost))


class SyncWatch(_SyncWrapper[Watch]):
    """A blocking `Watch`. `with` waits until the watch is established, and closes it on exit."""

    def __init__(self, thread: _ClientThread, part: Watch) -> None:
        super().__init__(thread, part)
        self._read_lock = threading.Lock()  # without it, threads that share the watch would lose or repeat events

    def __enter__(self) -> SyncWatch:
        self._thread.run(self._wrapped.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Event]:
        return self

    def __next__(self) -> Event:
        while not self._wrapped._is_closed:
            if events := self._read(lambda watch: (watch._take_event(),)):
                return events[0]
        raise StopIteration

    def revisions(self) -> Iterator[tuple[Event, ...]]:
        """Iterate over tuples of events, one per transaction. See `Watch.revisions`."""
        while not self._wrapped._is_closed:
            if (events := self._read(Watch._take_revision)) is not None:
                yield events

    def _read(self, take: Callable[[Watch], tuple[Event, ...]]) -> tuple[Event, ...] | None:
        """Take events from the current batch. If it is empty, load the next, and return () for a mark or else None."""
        # Check first, because a forked child or the loop's thread could wait for the lock forever.
        self._thread.check_usable()
        self._thread.check_not_current()
        watch = self._wrapped
        if self._read_lock.locked():  # otherwise any waiter was interrupted, and is being cancelled
            watch._stream.check_no_waiter()
        with self._read_lock:
            if watch._batch:
                return take(watch)
            return () if self._thread.run(watch._load_batch) else None

    @property
    def next_revision(self) -> int:
        """See `Watch.next_revision`."""
        return self._wrapped.next_revision

    @property
    def fingerprint(self) -> Fingerprint | None:
        """See `Watch.fingerprint`."""
        return self._wrapped.fingerprint

    def close(self) -> None:
        """Close the watch, which ends any loop over it, even in another thread. Safe to call twice."""
        _run_cleanup(self._thread, self._wrapped.close)


class SyncTransaction(_SyncWrapper[Transaction]):
    """A blocking `Transaction`. Writes are buffered until the `with` block ends."""

    def __enter__(self) -> SyncTransaction:
        self._thread.check_usable()
        self._wrapped._begin()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._wrapped._end(error)  # here, because a signal may keep the call below from running
        if error is None:
            self._thread.run(lambda: self._wrapped.__aexit__(exc_type, error, traceback))
        else:  # there is nothing to commit
            _run_cleanup(self._thread, lambda: self._wrapped.__aexit__(exc_type, error, traceback))

    @property
    def revision(self) -> int | None:
        """See `Transaction.revision`."""
        return self._wrapped.revision

    @property
    def result(self) -> TxnResult | None:
        """See `Transaction.result`."""
        return self._wrapped.result

    @property
    def conflicted(self) -> bool:
        """See `Transaction.conflicted`."""
        return self._wrapped.conflicted

    put = _delegate(Transaction.put)
    delete = _delegate(Transaction.delete)
    add = _delegate(Transaction.add)
    append = _delegate(Transaction.append)
    get_many = _blocking_read(Transaction.get_many)
    range = _blocking_read(Transaction.range)
    delete_range = _blocking(Transaction.delete_range, uses_transaction=True)

    if TYPE_CHECKING:

        @overload  # type: ignore[no-overload-impl]
        def get(self, key: Key, default: None = None) -> Record | None: ...
        @overload
        def get(self, key: Key, default: Value) -> Record: ...
    else:
        get = _blocking_read(Transaction.get)


class SyncTypedQueue(Generic[T]):
    """A blocking `TypedQueue`. Like its client, it can be created at module level and used after a fork."""

    def __init__(self, kv: SyncClient, layout: QueueLayout[T]) -> None:
        self._kv = kv
        self._layout = layout

    def _unwrap(self) -> tuple[_ClientThread, TypedQueue[T]]:
        thread = self._kv._thread()
        return thread, TypedQueue(thread.client, self._layout)

    def put(self, value: T, *, delay_s: float = 0.0) -> str:
        """Add a job that is due after `delay_s` seconds, and return its id. See `TypedQueue.put`."""
        thread, queue = self._unwrap()
        return thread.run(lambda: queue.put(value, delay_s=delay_s))

    def put_op(self, value: T, *, delay_s: float = 0.0) -> Put:
        """Return the operation that adds a job, for `txn`. See `TypedQueue.put_op`."""
        return self._layout.new_job(value, delay_s)[1]

    put_if_absent = _blocking(TypedQueue[T].put_if_absent)
    replace = _blocking(TypedQueue[T].replace)
    cancel = _blocking(TypedQueue[T].cancel)

    def within(self, txn: SyncTransaction) -> SyncQueueInTransaction[T]:
        """Return a view of the queue bound to `txn`: `emails.within(txn).put(Email("ada@example.com"))`."""
        return SyncQueueInTransaction(txn._thread, QueueInTransaction(self._layout, txn._wrapped))

    def work(
        self,
        handler: Callable[[SyncTransaction, TypedJob[T]], object],
        *,
        at_once: int = HANDLER_CONCURRENCY,
        lease_s: float = LEASE_TTL_S,
        stop_s: float = STOP_TIMEOUT_S,
    ) -> None:
        """Call `handler(txn, job)` for each job, in `at_once` threads. See `TypedQueue.work`.

        Runs until Ctrl-C (raises `KeyboardInterrupt`), SIGTERM (exits the process) or `close()` in another thread
        (returns). In each case, running jobs first get `stop_s` seconds to finish, unless a second signal interrupts
        them. An interrupted handler keeps running in its thread, but its transaction writes nothing.

        Signals never interrupt these threads, so everything that a handler raises is a failed attempt.
        """
        check_callback("handler", handler)
        thread, queue = self._unwrap()
        threads = HandlerThreads(at_once)
        worker_tasks = set[asyncio.Task[Any]]()

        def handle(txn: Transaction, job: TypedJob[T]) -> None:
            txn._sharing.take_over()
            check_callback_result("handler", handler(SyncTransaction(thread, txn), job))

        def call(txn: Transaction, job: TypedJob[T]) -> Awaitable[None]:
            return threads.call(lambda: handle(txn, job))

        async def work() -> None:
            task = asyncio.current_task()
            assert task is not None
            worker_tasks.add(task)
            thread.workers.add(task)
            task.add_done_callback(thread.workers.discard)
            await queue.work(call, at_once=at_once, lease_s=lease_s, stop_s=stop_s)

        with threads, handling_sigterm():
            try:
                thread.run(work)
            except Unavailable as error:
                if error.code != "closed":
                    raise
            except (KeyboardInterrupt, SystemExit):
                _stop_workers(thread, worker_tasks)
                raise

    counts = _blocking(TypedQueue[T].counts)

    def dead_letters(self) -> Iterator[DeadLetter[T]]:
        """Yield the jobs that have failed permanently. See `TypedQueue.dead_letters`."""
        thread, queue = self._unwrap()
        thread.run(queue._upgrade)
        for record in self._kv.scan(prefix=self._layout.queue.parked_prefix):
            yield self._layout.decode_dead_letter(record)

    retry = _blocking(TypedQueue[T].retry)
    drop = _blocking(TypedQueue[T].drop)


class SyncQueueInTransaction(_SyncWrapper[QueueInTransaction[T]]):
    """A blocking `QueueInTransaction`."""

    put = _delegate(QueueInTransaction[T].put)
    put_if_absent = _blocking(QueueInTransaction[T].put_if_absent, uses_transaction=True)
    replace = _blocking(QueueInTransaction[T].replace, uses_transaction=True)
    cancel = _blocking(QueueInTransaction[T].cancel, uses_transaction=True)


class SyncCollection(BaseCollection[T]):
    """A blocking `Collection`. Like its client, it can be shared by threads, and used after a fork."""

    def __init__(self, client: SyncClient, layout: Layout[T]) -> None:
        super().__init__(layout)
        self._client = client

    def _unwrap(self) -> tuple[_ClientThread, Collection[T]]:
        thread, client = self._client._unwrap()
        return thread, Collection(client, self._layout)

    put = _blocking(Collection[T].put)
    append = _blocking(Collection[T].append)
    add = _blocking(Collection[int].add)
    delete = _blocking(Collection[T].delete)
    get_item = _blocking(Collection[T].get_item)
    get_many = _blocking(Collection[T].get_many)
    page = _blocking(Collection[T].page)

    if TYPE_CHECKING:

        @overload  # type: ignore[no-overload-impl]
        def get(
            self,
            key: ItemKey,
            default: None = None,
            *,
            level: Level = ...,
            revision: int = ...,
            timeout: float | None = ...,
        ) -> T | None: ...
        @overload
        def get(
            self,
            key: ItemKey,
            default: Default,
            *,
            level: Level = ...,
            revision: int = ...,
            timeout: float | None = ...,
        ) -> T | Default: ...
    else:
        get = _blocking(Collection[T].get)

    def scan(
        self,
        *,
        prefix: ItemKey = (),
        start: ItemKey | None = None,
        after: ItemKey | None = None,
        end: ItemKey | None = None,
        reverse: bool = False,
        revision: int = 0,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> Iterator[Item[T]]:
        """Iterate in key order over a snapshot of the items. See `Collection.scan`."""
        low, high = self._layout.bounds(prefix, start, after, end, reverse)
        for record in self._client.scan(low, high, revision=revision, reverse=reverse, level=level, timeout=timeout):
            yield Item(self._layout, record)

    def watch(
        self,
        *,
        prefix: ItemKey = (),
        from_revision: int = 0,
        fingerprint: Fingerprint | None = None,
        prev: bool = False,
        timeout: float | None = None,
    ) -> SyncCollectionWatch[T]:
        """Return an iterator over changes to the collection, optionally restricted to `prefix`."""
        full_prefix = self._layout.full_prefix(prefix)
        watch = self._client.watch(
            prefix=full_prefix, from_revision=from_revision, fingerprint=fingerprint, prev=prev, timeout=timeout
        )
        return SyncCollectionWatch(watch, self._layout)

    def within(self, txn: SyncTransaction) -> SyncTransactionCollection[T]:
        """Return a view of the collection bound to `txn`: `orders.within(txn).put(7, order)`."""
        if not isinstance(txn, SyncTransaction):
            raise TypeError(f"within() requires a transaction from a blocking client, not {type(txn).__name__}")
        thread, wrapped = txn._unwrap()
        return SyncTransactionCollection(thread, TransactionCollection(wrapped, self._layout))


class SyncTransactionCollection(_SyncWrapper[TransactionCollection[T]]):
    """A blocking `TransactionCollection`."""

    put = _delegate(TransactionCollection[T].put)
    append = _delegate(TransactionCollection[T].append)
    add = _delegate(TransactionCollection[int].add)
    delete = _delegate(TransactionCollection[T].delete)
    get_many = _blocking_read(TransactionCollection[T].get_many)
    range = _blocking_read(TransactionCollection[T].range)

    if TYPE_CHECKING:

        @overload  # type: ignore[no-overload-impl]
        def get(self, key: ItemKey, default: None = None) -> T | None: ...
        @overload
        def get(self, key: ItemKey, default: Default) -> T | Default: ...
    else:
        get = _blocking_read(TransactionCollection[T].get)


class SyncCollectionWatch(Generic[T]):
    """A blocking `CollectionWatch`."""

    def __init__(self, watch: SyncWatch, layout: Layout[T]) -> None:
        self._watch = watch
        self._layout = layout

    def __enter__(self) -> SyncCollectionWatch[T]:
        self._watch.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Change[T]]:
        return self

    def __next__(self) -> Change[T]:
        return Change(self._layout, next(self._watch))

    def revisions(self) -> Iterator[tuple[Change[T], ...]]:
        """Iterate over tuples of changes, one per transaction."""
        for events in self._watch.revisions():
            yield tuple([Change(self._layout, event) for event in events])

    @property
    def next_revision(self) -> int:
        """See `Watch.next_revision`."""
        return self._watch.next_revision

    @property
    def fingerprint(self) -> Fingerprint | None:
        """See `Watch.fingerprint`."""
        return self._watch.fingerprint

    def close(self) -> None:
        """Close the watch. Safe to call twice."""
        self._watch.close()


class DualClient(Client):
    """A `Client` that also works without asyncio: `with` opens it as a `SyncClient`, `async with` as a `Client`."""

    _sync_client: SyncClient | None = None
    _real_path = ""  # set only for an embedded store

    def __enter__(self) -> SyncClient:
        self._sync_client = SyncClient(lambda: self, self._real_path)
        self._sync_client._tracing = self._tracing
        return self._sync_client.__enter__()

    def __exit__(self, *_: object) -> None:
        assert self._sync_client is not None
        self._sync_client.close()
