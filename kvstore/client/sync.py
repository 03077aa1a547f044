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
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, TypeVarTuple, cast, overload

from kvstore.client import bulk
from kvstore.client.blocks import (
    check_can_build_operation,
    check_not_in_transaction,
    identify_clients,
    is_inside_block,
    unidentified_clients,
)
from kvstore.client.bridge.client_thread import ClientThread
from kvstore.client.bridge.context import SyncContext
from kvstore.client.bridge.loop_thread import check_native_threads
from kvstore.client.bridge.wrappers import (
    SyncWrapper,
    blocking,
    blocking_get,
    blocking_iterator,
    blocking_pages,
    delegate,
    wraps,
)
from kvstore.client.checks.arguments import (
    Level,
    Pairs,
    check_callback,
    check_callback_result,
    iter_pairs,
    resolve_lease,
)
from kvstore.client.checks.forks import register_for_forks
from kvstore.client.client import TRANSACTION_ATTEMPTS, Client
from kvstore.client.collections.collection import (
    BaseCollection,
    Change,
    Collection,
    TransactionCollection,
)
from kvstore.client.collections.declarations import Index
from kvstore.client.collections.layout import ItemKey, Layout
from kvstore.client.collections.lookups import Lookup, TransactionLookup
from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import LOCK_TTL_S, Election, Lock
from kvstore.client.coordination.watch import Watch
from kvstore.client.index_building import UniqueIndexes
from kvstore.client.once import ONCE_TTL_S, Once
from kvstore.client.pages import replace_return_type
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
    WorkCounts,
)
from kvstore.client.queue.worker import LEASE_TTL_S, STOP_TIMEOUT_S
from kvstore.client.submitter import Submitter, client_closed_error
from kvstore.client.tracing import Traceable, Tracing
from kvstore.client.transactions.intents import RetryState
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.keys import Key, Value
from kvstore.protocol.model import Compare, Event, Fingerprint, Put, Record, TxnResult

if TYPE_CHECKING:  # bundled with type checkers
    from typing_extensions import TypeForm

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Default = TypeVar("Default")
Arguments = TypeVarTuple("Arguments")


def _blocking_watch(method: Callable[Concatenate[Client, P], Watch]) -> Callable[Concatenate[SyncClient, P], SyncWatch]:
    @wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> SyncWatch:
        async def start_watch(client: Client) -> Watch:
            return method(client, *args, **kwargs)

        thread = self._thread()
        return SyncWatch(thread, thread.run(lambda: start_watch(thread.client)))

    return replace_return_type(call, "Watch", "SyncWatch")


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
        self._unique_indexes = UniqueIndexes()
        self._directory = folder  # the real path of an embedded store
        self._client_thread: ClientThread | None = None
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
                thread.stop_workers(thread.workers)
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

    put = blocking(Client.put)
    delete = blocking(Client.delete)
    delete_prefix = blocking(Client.delete_prefix)
    add = blocking(Client.add)
    append = blocking(Client.append)
    txn = blocking(Client.txn)
    compact = blocking(Client.compact)
    get_many = blocking(Client.get_many)
    page = blocking(Client.page)
    range = blocking(Client.range)
    scan = blocking_pages(Client.scan)
    indexes = blocking(Client.indexes)
    drop_index = blocking(Client.drop_index)
    digest = blocking(Client.digest)
    backup = blocking(Client.backup)
    grant_lease = blocking(Client.grant_lease)
    keep_lease = blocking(Client.keep_lease)
    revoke_lease = blocking(Client.revoke_lease)
    lease_status = blocking(Client.lease_status)
    leases = blocking_pages(Client.leases)
    status = blocking(Client.status)
    member_add = blocking(Client.member_add)
    member_promote = blocking(Client.member_promote)
    member_remove = blocking(Client.member_remove)
    transfer_leader = blocking(Client.transfer_leader)
    access_add = blocking(Client.access_add)
    access_change = blocking(Client.access_change)
    access_remove = blocking(Client.access_remove)
    access_rotate = blocking(Client.access_rotate)
    access_end_secret = blocking(Client.access_end_secret)
    report = blocking(Client.report)
    sizes = blocking(Client.sizes)
    note_backup = blocking(Client.note_backup)
    note_backup_failure = blocking(Client.note_backup_failure)
    access_list = blocking(Client.access_list)
    certificates_revoke = blocking(Client.certificates_revoke)
    certificates_revoked = blocking(Client.certificates_revoked)

    if TYPE_CHECKING:  # `blocking` would keep only the first overload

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
        get = blocking_get(Client.get)

    def put_many(self, items: Pairs[Key, Value], *, ttl: float | None = None, timeout: float | None = None) -> int:
        """Write a mapping, or any iterable of (key, value), which runs in the calling thread. See `Client.put_many`."""
        lease = resolve_lease(0, ttl)
        return self._put_many((Put(key, value, lease) for key, value in iter_pairs(items)), timeout)

    def _put_many(self, puts: Iterable[Put], timeout: float | None) -> int:
        check_not_in_transaction(self)
        return bulk.put_many_blocking(self, puts, timeout=self._submitter.timeout(timeout))

    @overload
    def collection(self, name: ItemKey) -> SyncCollection[Any]: ...
    @overload
    def collection(self, name: ItemKey, kind: type[T], *, indexes: Mapping[str, Index] = ...) -> SyncCollection[T]: ...
    @overload
    def collection(
        self, name: ItemKey, kind: TypeForm[T], *, indexes: Mapping[str, Index] = ...
    ) -> SyncCollection[T]: ...
    def collection(
        self, name: ItemKey, kind: object = Any, *, indexes: Mapping[str, Index] | None = None
    ) -> SyncCollection[Any]:
        """Return a collection that stores values of type `kind` under the prefix `name`.

            scores = kv.collection("scores", list[int])
            scores.put("ada", [3, 5])

        See `Client.collection`.
        """
        layout: Layout[Any] = Layout(name, kind, indexes)
        self._unique_indexes.declare(layout.indexes.values())
        return SyncCollection(self, layout)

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
        body: Callable[[SyncTransaction, *Arguments], T],
        *arguments: *Arguments,
        once: Key | None = None,
        once_ttl: float = ONCE_TTL_S,
        compare: Sequence[Compare] = (),
        attempts: int = TRANSACTION_ATTEMPTS,
        timeout: float | None = None,
    ) -> T:
        """Run `body(txn, *arguments)` as a transaction, and return its result. Retry it after a conflict.

        `body` is an ordinary function, and runs in the calling thread. See `Client.run_transaction`.
        """
        thread = self._thread()
        check_not_in_transaction(thread.client)
        retries = RetryState(thread.client, attempts, timeout, compare)
        if once is None:
            return self._run_attempts(retries, body, arguments, None)
        call = Once(once, once_ttl, body, arguments)
        try:
            return self._run_attempts(retries, body, arguments, call)
        except Exception as failure:
            if (record := thread.run(functools.partial(call.find, thread.client._submitter, failure, timeout))) is None:
                raise
        return cast(T, call.load(record))

    def _run_attempts(
        self, retries: RetryState, body: Callable[..., T], arguments: tuple[object, ...], once: Once | None
    ) -> T:
        thread = self._thread()

        async def release_intent() -> None:
            retries.release_intent()

        try:
            while True:
                attempt = retries.start_attempt()
                txn = SyncTransaction(thread, attempt)
                try:
                    with txn:
                        result = body(txn, *arguments)
                        # A returned generator means that the body never ran, unless the transaction was used.
                        if not (inspect.isgenerator(result) and (attempt.revision is not None or attempt._writes)):
                            check_callback_result("body", result)
                        attempt._put_once = None if once is None else once.store(result)
                        return result
                except Refused as error:
                    if not txn.conflicted:
                        raise
                    conflict = error
                thread.run(functools.partial(retries.wait_for_retry, attempt, conflict))
        finally:
            if retries.has_intent:
                thread.run_cleanup(release_intent)

    @staticmethod
    @wraps(Client.outside)
    def outside() -> AbstractContextManager[None]:
        return Client.outside()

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

    def _thread(self) -> ClientThread:
        thread = self._client_thread
        if thread is not None and thread.is_usable:
            return thread
        with self._start_lock:
            if self._closed:
                raise client_closed_error()
            if self._client_thread is None or not self._client_thread.is_usable:
                self._client_thread = ClientThread(self, self._create_client, self._directory, self._tracing)
            return self._client_thread

    @property
    def _submitter(self) -> Submitter:
        return self._thread().client._submitter

    def _create_client(self) -> Client:
        client = self._make_client()
        client._submitter.unique_indexes = self._unique_indexes  # declarations outlive a fork or a restart
        return client

    def _unwrap(self) -> tuple[ClientThread, Client]:
        thread = self._thread()
        return thread, thread.client


class SyncElection(SyncWrapper[Election]):
    """A blocking `Election`."""

    leader = blocking(Election.leader)
    observe = blocking_iterator(Election.observe)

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


class SyncWatch(SyncWrapper[Watch]):
    """A blocking `Watch`. `with` waits until the watch is established, and closes it on exit."""

    def __init__(self, thread: ClientThread, part: Watch) -> None:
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
        self._thread.run_cleanup(self._wrapped.close)


class SyncTransaction(SyncWrapper[Transaction]):
    """A blocking `Transaction`. Writes are buffered until the `with` block ends."""

    def __enter__(self) -> SyncTransaction:
        self._thread.check_usable()
        if is_inside_block() and unidentified_clients(self._thread.client):
            self._thread.run(lambda: identify_clients(self._thread.client))
        self._wrapped._begin()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._wrapped._end(error)  # here, because a signal may keep the call below from running
        if error is None:
            self._thread.run(lambda: self._wrapped.__aexit__(exc_type, error, traceback))
        else:  # there is nothing to commit
            self._thread.run_cleanup(lambda: self._wrapped.__aexit__(exc_type, error, traceback))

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

    put = delegate(Transaction.put)
    delete = delegate(Transaction.delete)
    add = delegate(Transaction.add)
    append = delegate(Transaction.append)
    get_many = blocking(Transaction.get_many)
    range = blocking(Transaction.range)
    delete_range = blocking(Transaction.delete_range)

    if TYPE_CHECKING:

        @overload  # type: ignore[no-overload-impl]
        def get(self, key: Key, default: None = None) -> Record | None: ...
        @overload
        def get(self, key: Key, default: Value) -> Record: ...
    else:
        get = blocking(Transaction.get)


class SyncTypedQueue(Generic[T]):
    """A blocking `TypedQueue`. Like its client, it can be created at module level and used after a fork."""

    def __init__(self, kv: SyncClient, layout: QueueLayout[T]) -> None:
        self._kv = kv
        self._layout = layout

    def _unwrap(self) -> tuple[ClientThread, TypedQueue[T]]:
        thread = self._kv._thread()
        return thread, TypedQueue(thread.client, self._layout)

    def put_op(self, value: T, *, delay_s: float = 0.0) -> Put:
        """Return the operation that adds a job, for `txn`. See `TypedQueue.put_op`."""
        check_can_build_operation(self._kv)
        return self._layout.new_job(value, delay_s)[1]

    put = blocking(TypedQueue[T].put)
    put_if_absent = blocking(TypedQueue[T].put_if_absent)
    replace = blocking(TypedQueue[T].replace)
    cancel = blocking(TypedQueue[T].cancel)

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
        self._unwrap()  # only a client that is closed later makes this return
        try:
            self._run_worker(TypedQueue.work, handler, at_once, lease_s, stop_s)
        except Unavailable as error:
            if error.code != "closed":
                raise

    def work_due(
        self,
        handler: Callable[[SyncTransaction, TypedJob[T]], object],
        *,
        at_once: int = HANDLER_CONCURRENCY,
        lease_s: float = LEASE_TTL_S,
        stop_s: float = STOP_TIMEOUT_S,
    ) -> WorkCounts:
        """Attempt each job that is due now once, and return the outcomes. See `TypedQueue.work_due`.

        Signals stop it as they stop `work`. Raises `Unavailable` (`closed`) if another thread closes the client.
        """
        return self._run_worker(TypedQueue.work_due, handler, at_once, lease_s, stop_s)

    def _run_worker(
        self,
        method: Callable[..., Awaitable[R]],
        handler: Callable[[SyncTransaction, TypedJob[T]], object],
        at_once: int,
        lease_s: float,
        stop_s: float,
    ) -> R:
        check_callback("handler", handler)
        thread, queue = self._unwrap()
        threads = HandlerThreads(at_once)
        worker_tasks = set[asyncio.Task[Any]]()

        def handle(txn: Transaction, job: TypedJob[T]) -> None:
            txn._block.take_over()
            check_callback_result("handler", handler(SyncTransaction(thread, txn), job))

        def call(txn: Transaction, job: TypedJob[T]) -> Awaitable[None]:
            return threads.call(lambda: handle(txn, job))

        async def work() -> R:
            task = asyncio.current_task()
            assert task is not None
            worker_tasks.add(task)
            thread.workers.add(task)
            task.add_done_callback(thread.workers.discard)
            return await method(queue, call, at_once=at_once, lease_s=lease_s, stop_s=stop_s)

        with threads, handling_sigterm():
            try:
                return thread.run(work)
            except (KeyboardInterrupt, SystemExit):
                thread.stop_workers(worker_tasks)
                raise

    counts = blocking(TypedQueue[T].counts)
    jobs = blocking_iterator(TypedQueue[T].jobs)

    def dead_letters(self) -> Iterator[DeadLetter[T]]:
        """Yield the jobs that have failed permanently. See `TypedQueue.dead_letters`."""
        thread = self._kv._thread()
        thread.run(lambda: self._layout.move_respelled_jobs(thread.client))
        for record in self._kv.scan(prefix=self._layout.queue.parked_prefix):
            yield self._layout.decode_dead_letter(record)

    retry = blocking(TypedQueue[T].retry)
    drop = blocking(TypedQueue[T].drop)


class SyncQueueInTransaction(SyncWrapper[QueueInTransaction[T]]):
    """A blocking `QueueInTransaction`."""

    put = delegate(QueueInTransaction[T].put)
    put_if_absent = blocking(QueueInTransaction[T].put_if_absent)
    replace = blocking(QueueInTransaction[T].replace)
    cancel = blocking(QueueInTransaction[T].cancel)


class SyncCollection(BaseCollection[T]):
    """A blocking `Collection`. Like its client, it can be shared by threads, and used after a fork."""

    def __init__(self, client: SyncClient, layout: Layout[T]) -> None:
        super().__init__(layout)
        self._client: SyncClient = client

    def _unwrap(self) -> tuple[ClientThread, Collection[T]]:
        thread, client = self._client._unwrap()
        return thread, Collection(client, self._layout)

    put = blocking(Collection[T].put)
    append = blocking(Collection[T].append)
    add = blocking(Collection[int].add)
    delete = blocking(Collection[T].delete)
    get_item = blocking_get(Collection[T].get_item)
    get_many = blocking(Collection[T].get_many)
    page = blocking(Collection[T].page)
    scan = blocking_pages(Collection[T].scan)
    count = blocking(Collection[T].count)
    build_indexes = blocking(Collection[T].build_indexes)

    def put_many(self, items: Pairs[ItemKey, T], *, ttl: float | None = None, timeout: float | None = None) -> int:
        """Write a mapping, or any iterable of (key, value), in batches. See `SyncClient.put_many`."""
        return self._client._put_many(self._layout.encode_many(items, resolve_lease(0, ttl)), timeout)

    def by(self, index: str) -> SyncLookup[T]:
        """Return the collection in the order of a declared index: `transfers.by("ref").get("psp-7")`."""
        return SyncLookup(self._client, self._layout, index)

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
        get = blocking_get(Collection[T].get)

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


class SyncLookup(Generic[T]):
    """A blocking `Lookup`. Like its client, it can be shared by threads, and used after a fork."""

    def __init__(self, client: SyncClient, layout: Layout[T], index: str) -> None:
        self._client = client
        self._layout = layout
        self._index = layout.index(index)

    def _unwrap(self) -> tuple[ClientThread, Lookup[T]]:
        thread, client = self._client._unwrap()
        return thread, Lookup(client, self._layout, self._index.name)

    get = blocking(Lookup[T].get)
    get_item = blocking(Lookup[T].get_item)
    page = blocking(Lookup[T].page)
    scan = blocking_pages(Lookup[T].scan)
    count = blocking(Lookup[T].count)


class SyncTransactionLookup(SyncWrapper[TransactionLookup[T]]):
    """A blocking `TransactionLookup`."""

    get = blocking(TransactionLookup[T].get)
    get_item = blocking(TransactionLookup[T].get_item)
    range = blocking(TransactionLookup[T].range)
    page = blocking(TransactionLookup[T].page)
    scan = blocking_pages(TransactionLookup[T].scan)
    count = blocking(TransactionLookup[T].count)


class SyncTransactionCollection(SyncWrapper[TransactionCollection[T]]):
    """A blocking `TransactionCollection`."""

    put = delegate(TransactionCollection[T].put)
    append = delegate(TransactionCollection[T].append)
    add = delegate(TransactionCollection[int].add)
    delete = delegate(TransactionCollection[T].delete)
    get_many = blocking(TransactionCollection[T].get_many)
    get_item = blocking(TransactionCollection[T].get_item)
    range = blocking(TransactionCollection[T].range)
    page = blocking(TransactionCollection[T].page)
    scan = blocking_pages(TransactionCollection[T].scan)
    count = blocking(TransactionCollection[T].count)

    def by(self, index: str) -> SyncTransactionLookup[T]:
        """Return the collection in the order of a declared index, as the transaction sees it."""
        return SyncTransactionLookup(self._thread, self._wrapped.by(index))

    if TYPE_CHECKING:

        @overload  # type: ignore[no-overload-impl]
        def get(self, key: ItemKey, default: None = None) -> T | None: ...
        @overload
        def get(self, key: ItemKey, default: Default) -> T | Default: ...
    else:
        get = blocking(TransactionCollection[T].get)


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
        self._sync_client._unique_indexes = self._submitter.unique_indexes
        return self._sync_client.__enter__()

    def __exit__(self, *_: object) -> None:
        assert self._sync_client is not None
        self._sync_client.close()
