"""The asyncio client API. Its methods validate their arguments and build requests, which `submitter.py` sends."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractContextManager, aclosing, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Never, TypeVar, TypeVarTuple, cast, overload

from kvstore.client import bulk, index_building
from kvstore.client.blocks import Outside, check_not_in_transaction, identify_clients, is_inside_block
from kvstore.client.checks.arguments import (
    Level,
    Pairs,
    check_awaited,
    check_callback,
    check_callback_result,
    check_int,
    check_limit,
    default_record,
    encode_delete_prefix,
    encode_keys,
    iter_pairs,
    resolve_lease,
    resolve_range,
    ttl_ms,
    validate_conditions,
    validate_timeout,
)
from kvstore.client.collections import index_reads
from kvstore.client.collections.collection import Collection
from kvstore.client.collections.declarations import Index
from kvstore.client.collections.layout import ItemKey, Layout
from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import LOCK_TTL_S, Election, Lock
from kvstore.client.coordination.watch import Stream, Watch, WatchOptions
from kvstore.client.once import ONCE_TTL_S, Once
from kvstore.client.pages import (
    PAGE_RECORDS,
    SCAN_PAGE_RECORDS,
    Page,
    ReadPage,
    cursor_after,
    narrow_bounds,
    page_bounds,
    paged,
    read_pages,
    read_range,
)
from kvstore.client.queue.jobs import ATTEMPTS_MAX, JOB_BACKOFF_MAX_S, JOB_BACKOFF_MIN_S
from kvstore.client.rewrites import check_puts, has_checked_put, marked_keys
from kvstore.client.sizes import RECORDS_MAX, count_sizes
from kvstore.client.submitter import OnSubmit, Submitter, expect
from kvstore.client.tracing import Traceable, Tracing
from kvstore.client.transactions.intents import RetryState, find_changed_key
from kvstore.client.transactions.transaction import Transaction, open_transaction
from kvstore.client.transport.call import Call
from kvstore.client.transport.cluster_pin import ClusterPin, create_pin
from kvstore.client.transport.connection import Connector
from kvstore.client.transport.pool import Route
from kvstore.client.transport.tls import ClientTls
from kvstore.client.transport.url import Credentials
from kvstore.protocol import codec, defaults, limits, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.keys import Key, Value, key_bytes
from kvstore.protocol.model import (
    ANYBODY,
    AccessKey,
    AccessList,
    Add,
    AddResult,
    AddSecret,
    Append,
    AppendResult,
    BackupResult,
    CommandsResult,
    Compact,
    CompactResult,
    Compare,
    Delete,
    DeleteResult,
    DescribeLease,
    DigestResult,
    DoneResult,
    EndSecret,
    ExportPage,
    GrantLease,
    KeepLease,
    LeaseList,
    LeaseResult,
    LeaseStatus,
    ListAccess,
    ListLeases,
    ListRevoked,
    Member,
    NodeReport,
    NodeStatus,
    Operation,
    PrefixSize,
    Put,
    PutResult,
    Range,
    RangeResult,
    Record,
    RemoveAccess,
    RevokeCertificates,
    RevokedList,
    RevokeLease,
    SetAccess,
    SortBy,
    Txn,
    TxnResult,
    prefix_end,
)
from kvstore.protocol.secret import check_secret, hash_secret, new_secret
from kvstore.system.installed import missing_dependency_error
from kvstore.system.timing.backoff import backoff_s

if TYPE_CHECKING:  # bundled with type checkers
    from typing_extensions import TypeForm

    from kvstore.client.queue.typed import TypedQueue

# Maps each consistency level to its wire value and the nodes that may serve it.
_LEVELS: dict[str, tuple[int, Route]] = {
    "linearizable": (codec.ReadLevel.LINEARIZABLE, Route.ANY),
    "local": (codec.ReadLevel.LOCAL, Route.REPLICA),
}
# A committed revision is immutable, so any node that has applied it can respond without a quorum. The leader is
# preferred, because followers may lag.
_FURTHER_PAGES = (codec.ReadLevel.LOCAL, Route.ANY)

# A write intent normally lets the second attempt commit. The rest cover transactions whose read set keeps changing.
TRANSACTION_ATTEMPTS = 32
# The minimum is about one commit's latency. The maximum spreads hundreds of writers over as many commits.
TRANSACTION_BACKOFF_MIN_S = 0.002
TRANSACTION_BACKOFF_MAX_S = 0.250
_COMPACT_RETRY_DELAY_S = 0.1  # a continuous backup polls five times a second
_KEYS_PER_REQUEST = 256  # fits in one request even at the maximum key length

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")


class Client(Traceable):
    """The asyncio client of a store. `kvstore.connect` and `kvstore.open_embedded` return one.

        async with kvstore.connect("127.0.0.1:7421") as kv:
            await kv.put(b"user/1", b"Ada")
            record = await kv.get(b"user/1")  # record.value == b"Ada"

    Without a block, write `kv = await kvstore.connect(...)`, and `await kv.close()` at the end. Create one client per
    process, not one per request. Tasks can share it, and their concurrent calls are batched for throughput.

    Writes are linearizable, and so are reads by default. Each write creates a new *revision* of the store. The store
    keeps earlier versions of records (MVCC) until they are compacted, so you can read and watch from a past revision.

    These rules apply to every call:

    - It returns or raises within `timeout` seconds. The default is the client's `timeout_s`.
    - The class of an error tells you how to react. `Refused`: nothing changed, and a retry helps only if the error
      `is_transient`. `Unavailable`: nothing changed, and a retry may succeed. `OutcomeUnknown`: the write took effect
      once, or not at all, so retry it only if it is idempotent.
    - A key or prefix is bytes, text, or a tuple such as `("user", 1)`. A value is bytes or text. Returned records
      contain bytes: `record.parts` is the key as a tuple, and `record.text` is the value as text.
    - A malformed argument raises `TypeError`, `ValueError` or `Refused`, and is not sent.
    - If a node fails, the client retries automatically. These retries never apply a write twice.
    - You can cancel it. A write that was already sent may still take effect.

    A cluster client works on any event loop. An embedded store, watch, lease or lock belongs to the loop that opened
    it. A cancelled task still releases its locks and leases, and closes its watches and clients. Cancellation waits up
    to 5 seconds for each clean-up, which then continues in the background.
    """

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_s: float = defaults.TIMEOUT_S,
        cluster_id: str = "",
        cluster_file: str = "",
        update_cluster_file: bool = True,
        cluster_pin: ClusterPin | None = None,
        credentials: Credentials | None = None,
        connector: Connector | None = None,
        tls: ClientTls | None = None,
        chance: random.Random | None = None,
    ) -> None:
        """Create a client without connecting.

        `credentials` holds the access key, and `tls` enables encryption. `connector` and `chance` (the source of
        backoff jitter) are for embedded stores and tests. `cluster_pin` replaces `cluster_file` in a program whose
        clients must all use the same cluster.
        """
        self._tracing = Tracing()
        self._submitter = Submitter(
            self,
            endpoints,
            timeout_s=validate_timeout(timeout_s),
            cluster_id=cluster_id,
            cluster_pin=cluster_pin or create_pin(cluster_file, update_cluster_file),
            credentials=credentials,
            connector=connector,
            tls=tls,
            rng=chance,
        )

    async def start(self) -> None:
        """Start connecting in the background.

        You rarely need this, because the client connects on first use. A closed client must be restarted before it is
        used again, which `async with` and `with` do automatically.
        """
        self._submitter.start()

    async def close(self) -> None:
        """Close the session and all connections. Closing a closed client does nothing.

        A call in flight raises `Unavailable` with the code `closed`, or `OutcomeUnknown` if it
        is a write that a node may have received.
        """
        await self._submitter.close()

    @property
    def revision(self) -> int:
        """The newest revision that this client has seen in a response. `local` reads never return an older state."""
        return self._submitter.revision

    async def __aenter__(self) -> Client:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __await__(self) -> Generator[None, None, Client]:
        yield from self.start().__await__()
        return self

    # --- writes -------------------------------------------------------------------------------------------------------

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | None = None,
        lease: int = 0,
        prev: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Set `key` to `value`. Returns the new `revision`.

            await kv.put(("user", 1), "Ada")
            await kv.put(("session", "ab12"), "Ada", ttl=60)  # deleted after a minute

        - `ttl`: the record expires after this many seconds, at least 1. It never expires earlier, and may remain
          readable for about two more seconds, plus a thousandth of `ttl`. Each put resets the timer.
        - `lease`: the id of a lease. The record is deleted when that lease expires or is revoked. Without `ttl` and
          `lease`, the record is permanent, even if it was due to expire. `lease=record.lease` keeps its current expiry.
        - `prev`: also return the previous record, or `None` if the key was new.

        Raises `Refused` with the code `lease_not_found`, or `lease_full` if there are too many records under the lease.
        """
        return expect(await self._submitter.write(Put(key, value, resolve_lease(lease, ttl), prev), timeout), PutResult)

    async def put_many(
        self, items: Pairs[Key, Value], *, ttl: float | None = None, timeout: float | None = None
    ) -> int:
        """Write a mapping, or any iterable of (key, value), in order. Returns the number of items.

            await kv.put_many((("user", number), "Ada") for number in range(5000))

        The items are consumed and written in batches, so the whole is not atomic. `timeout` applies to each batch.

        Any exception, even one of the iterable, gains two attributes: the first `written` items were written, and of
        the next `uncertain` ones, either all or none.
        """
        lease = resolve_lease(0, ttl)
        return await self._put_many((Put(key, value, lease) for key, value in iter_pairs(items)), timeout)

    async def _put_many(self, puts: Iterable[Put], timeout: float | None) -> int:
        check_not_in_transaction(self)
        return await bulk.put_many(self, puts, timeout=self._submitter.timeout(timeout))

    async def delete(
        self, key: Key, *_: Never, end: Key | None = None, prev: bool = False, timeout: float | None = None
    ) -> DeleteResult:
        """Delete one key, or all keys from `key` up to `end` (exclusive). Returns how many were `deleted`.

            await kv.delete(b"user/1")
            await kv.delete(b"user/1", end=b"user/5")
            await kv.delete(b"user/1", end=b"")  # an empty `end` means no upper bound

        Deleting a missing key is not an error. With `prev`, the result includes the deleted records.

        All keys are deleted atomically. A range of more than 25,000 records or 32 MiB raises `Refused` with the code
        `range_too_large`, and must be deleted in parts.
        """
        if _:
            raise model.unnamed_end_error("delete")
        return expect(await self._submitter.write(Delete(key, end=end, prev=prev), timeout), DeleteResult)

    async def delete_prefix(self, prefix: Key, *, prev: bool = False, timeout: float | None = None) -> DeleteResult:
        """Delete every key that starts with `prefix`. See `delete` for the result and the limits.

        An empty prefix raises `ValueError`. To delete all keys, call `delete("", end="")`.
        """
        prefix = encode_delete_prefix(prefix)
        response = await self._submitter.write(Delete(prefix, end=prefix_end(prefix), prev=prev), timeout)
        return expect(response, DeleteResult)

    async def add(
        self,
        key: Key,
        delta: int,
        *,
        min: int | None = None,
        max: int | None = None,
        timeout: float | None = None,
    ) -> AddResult:
        """Atomically add `delta` to the number at `key`. Returns the sum, as `value`.

            result = await kv.add(b"stock/42", -1, min=0)  # take one from stock, if there is one
            print(result.value)

        The record holds the number as text, such as `b"3"`. A missing key counts as 0. Raises `Refused` with one of
        these codes, and changes nothing:

        - `out_of_range`: the sum would be below `min` or above `max`.
        - `overflow`: the sum would not fit into a signed 64-bit integer.
        - `not_a_number`: the stored value is not a 64-bit integer.
        """
        for name, number in (("delta", delta), ("min", min), ("max", max)):
            if number is not None:
                check_int(name, number)
        return expect(await self._submitter.write(Add(key, delta, min, max), timeout), AddResult)

    async def append(
        self, prefix: Key, value: Value, *, ttl: float | None = None, lease: int = 0, timeout: float | None = None
    ) -> AppendResult:
        """Create a record keyed by `prefix` followed by this write's revision. Returns the `key` and the `revision`.

            result = await kv.append(("log", "ada"), "opened")
            print(result.parts)  # ("log", "ada", Position(revision=42, number=0))
            result = await kv.append("log/", "opened")
            print(result.key)  # b"log/0000000000000000043-0000"

        A later write always gets a greater key, so a reader that resumes at `key_after(last)` misses nothing. See `put`
        for `ttl` and `lease`.

        Write only appends under the prefix. An append-only access key can still create keys far ahead of the log, so if
        you do not trust every writer, skip records whose position's `revision` differs from their `create_revision`.

        Raises `Refused` as `put` does, and with the code `record_exists` if the new key is already taken.
        """
        response = await self._submitter.write(Append(prefix, value, resolve_lease(lease, ttl)), timeout)
        return expect(response, AppendResult)

    async def txn(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Run one atomic transaction. Apply `success` if every condition in `compare` holds, and otherwise `failure`.

            result = await kv.txn(
                compare=[kvstore.absent(b"order/7")],
                success=[kvstore.Add(b"stock/42", -1, min=0), kvstore.Put(b"order/7", b"one")],
                failure=[kvstore.Range(b"order/7")],
            )

        Returns a `TxnResult`. `succeeded` says whether the conditions held, and `results` contains one result per
        applied operation. An unmet condition is not an error: `if await kv.txn(...)` tests `succeeded`.

        The operations are `Put`, `Delete`, `Add`, `Append`, `Range` and `Txn`. Either all of them take effect, in one
        revision, or none. If one fails, such as an `Add` below its `min` or a second write to the same key, the
        transaction raises `Refused`. The error's `operation` identifies it: `(1,)` is the second operation.

        A transaction may take 1.5 MiB (`request_too_large`), and contain 16,384 conditions and operations, of which
        10,000 may be appends (`too_many_operations`). It may read 100,000 records or 64 MiB, and delete or replace
        25,000 records or 32 MiB (`range_too_large`).
        """
        try:
            request = Txn(tuple(compare), tuple(success), tuple(failure))
        except TypeError as error:
            raise TypeError("compare, success and failure must be lists: compare=[kvstore.absent(key)]") from error
        if limits.is_read_only(request):
            if is_inside_block():
                await identify_clients(self, timeout)
                check_not_in_transaction(self)
            has_conditions = request.compare or Txn in map(type, request.success)
            read = self._submitter.read if has_conditions else self._submitter.read_records
            return expect(await read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY), TxnResult)
        if marked_keys and has_checked_put(request):
            request = await check_puts(self, request, timeout)
        return expect(await self._submitter.write(request, timeout), TxnResult)

    async def compact(self, revision: int, *, timeout: float | None = None) -> CompactResult:
        """Discard the MVCC versions that were replaced before `revision`. Returns that revision.

        Reads and watches at an older revision then raise `Refused` with the code `revision_compacted`. The store also
        compacts automatically, so you rarely need this.

        If a continuous backup has not saved these revisions yet, the call waits for up to a minute, regardless of
        `timeout`. If the leader keeps changing, it may raise `Refused` with the code `backup_behind`.
        """
        check_int("revision", revision)
        now = asyncio.get_running_loop().time
        deadline = now() + 2 * model.COMPACTION_WAIT_S  # a new leader restarts the wait
        while True:
            try:
                return expect(await self._submitter.write(Compact(revision), timeout), CompactResult)
            except Refused as error:
                if error.code != "backup_behind" or now() > deadline:
                    raise
            await asyncio.sleep(_COMPACT_RETRY_DELAY_S)

    # --- collections --------------------------------------------------------------------------------------------------

    @overload
    def collection(self, name: ItemKey) -> Collection[Any]: ...
    @overload
    def collection(self, name: ItemKey, kind: type[_T], *, indexes: Mapping[str, Index] = ...) -> Collection[_T]: ...
    @overload
    def collection(
        self, name: ItemKey, kind: TypeForm[_T], *, indexes: Mapping[str, Index] = ...
    ) -> Collection[_T]: ...
    def collection(
        self, name: ItemKey, kind: object = Any, *, indexes: Mapping[str, Index] | None = None
    ) -> Collection[Any]:
        """Return a collection that stores values of type `kind` under the prefix `name`.

            scores = kv.collection("scores", list[int])
            await scores.put("ada", [3, 5])  # the key in the store is ("scores", "ada")
            print(await scores.get("ada"))

        `kind` is a dataclass, a Pydantic model, a msgspec struct, or any other type that msgspec can decode from JSON.
        By default, any plain JSON value is accepted. This call sends nothing, so it is safe at import time.

        `indexes` maps names to an `Index` or a `Unique`, for `Collection.by`. From then on, this client writes to the
        collection only once each `Unique` is built, which its first write does if necessary.

        Raises `TypeError` if `kind` is not such a type, or has no field that fits an index.
        """
        layout: Layout[Any] = Layout(name, kind, indexes)
        self._submitter.unique_indexes.declare(layout.indexes.values())
        return Collection(self, layout)

    async def indexes(
        self, *, level: Level = "linearizable", timeout: float | None = None
    ) -> tuple[model.IndexStatus, ...]:
        """Return the store's indexes, for the collections that this client may read. See `get` for `level`."""
        read_level, route = _parse_level(level)
        response = await self._submitter.read(model.ListIndexes(), read_level, 0, timeout, route)
        return expect(response, model.IndexList).indexes

    async def drop_index(self, collection: ItemKey, name: str, *, timeout: float | None = None) -> bool:
        """Remove an index of a collection from the store, and return whether it existed.

        A client that has declared the index, even this one, builds it again when it needs it. `timeout` applies to
        each step.
        """
        prefix = Layout(collection, Any).prefix
        existed = any((index.prefix, index.name) == (prefix, name) for index in await self.indexes(timeout=timeout))
        await index_building.run_steps(self._submitter, model.SetIndex(prefix, name, None), timeout)
        return existed

    async def _build_index(self, index: StoredIndex, timeout: float | None) -> None:
        await index_building.build(self._submitter, index, timeout)

    async def _index_reader(self, index: StoredIndex, level: Level, timeout: float | None) -> index_reads.Fetch:
        if is_inside_block() and (txn := await self._join(level, 0, timeout)):
            return partial(index_reads.read_page, txn, index)
        return partial(index_reads.fetch_built, self._submitter, index, self._page_reader(level, timeout), timeout)

    # --- leases -------------------------------------------------------------------------------------------------------

    def lease(self, ttl_s: float, *, on_lost: Callable[[], object] | None = None) -> Lease:
        """Return a lease for an `async with` block. Its records are deleted when the block ends or the process dies.

            async with kv.lease(10) as lease:
                await kv.put(b"online/host-1", b"", lease=lease.id)
                await serve()

        The client keeps the lease alive during the block. If the client dies or is disconnected, the lease expires
        after `ttl_s` seconds. `on_lost` is called if the lease is lost before the end of the block.
        """
        return Lease(self, ttl_s, on_lost)

    async def grant_lease(self, ttl_s: float, *, lease: int = 0, timeout: float | None = None) -> LeaseResult:
        """Grant a lease that expires after `ttl_s` seconds, and return its id, as `lease`. `keep_lease` renews it.

            granted = await kv.grant_lease(60)
            await kv.put(b"session/ab12", b"user/1", lease=granted.lease)  # deleted after a minute

        `lease` is the id to use, or 0 to let the store choose one. `ttl_s` is at least 1. Raises `Refused` with the
        code `lease_exists` or `too_many_leases`.
        """
        check_int("lease", lease)
        return expect(await self._submitter.write(GrantLease(ttl_ms(ttl_s), lease), timeout), LeaseResult)

    async def keep_lease(self, lease: int, *, timeout: float | None = None) -> LeaseResult:
        """Renew a lease for its full time to live. The result contains `ttl_ms`.

        Raises `Refused` with the code `lease_not_found`.
        """
        check_int("lease", lease)
        return expect(await self._submitter.write(KeepLease(lease), timeout), LeaseResult)

    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> DoneResult:
        """Revoke a lease, and delete its records atomically. The result's `count` is the number deleted.

        Raises `Refused` with the code `lease_not_found`.
        """
        check_int("lease", lease)
        return expect(await self._submitter.write(RevokeLease(lease), timeout), DoneResult)

    async def lease_status(self, lease: int, *, keys: bool = False, timeout: float | None = None) -> LeaseStatus:
        """Return the time until a lease expires, as `remaining_ms`, and the number of its records, as `key_count`.

        With `keys`, also return the keys of those records.

        Raises `Refused` with the code `lease_not_found`, or `result_too_large` if the keys take more than 1 MiB.
        """
        check_int("lease", lease)
        request = DescribeLease(lease, bool(keys))
        response = await self._submitter.read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
        return expect(response, LeaseStatus)

    @paged
    async def leases(self, *, timeout: float | None = None) -> AsyncGenerator[Sequence[int]]:
        """Iterate over the ids of all leases, in ascending order: `async for lease in kv.leases(): ...`.

        The client reads them in pages, and `timeout` applies to each page.
        """
        after = 0
        more = True
        while more:
            request = ListLeases(after)
            response = await self._submitter.read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
            page = expect(response, LeaseList)
            yield page.leases
            more = page.more
            after = page.leases[-1] if page.leases else after

    # --- locks and elections ------------------------------------------------------------------------------------------

    def lock(
        self,
        name: Key,
        *,
        ttl_s: float = LOCK_TTL_S,
        wait_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Return a lock for an `async with` block. One client at a time holds the lock `name`, in FIFO order.

            async with kv.lock("reports"):
                await kv.put(b"report/1", b"...")

        - `ttl_s`: if the holder dies, its lock expires after this many seconds.
        - `wait_s`: raise `LockHeld` after waiting this many seconds. With 0, do not wait. By default, wait
          indefinitely.
        - `on_lost`: called if the lock is lost before the end of the block.

        A holder that was paused or disconnected may have lost its lock without noticing. The store then rejects the
        writes in the block, which raise `ConditionFailed`. A `txn` whose `compare` includes `lock.held` takes
        its `failure` branch instead. Other systems need the fencing token `lock.token`: see
        `kvstore docs store/consistency`.

        A task or thread that requests a lock that it holds raises `RuntimeError`, or `LockHeld` if it passes `wait_s`.

        If the store stays unreachable, a waiting client raises `Unavailable` with the code `lock_lost`.
        """
        return Lock(self, name, None, ttl_s, wait_s, on_lost)

    def election(self, name: Key) -> Election:
        """Return an election: a lock that also publishes who holds it.

            async with kv.election("billing").campaign(b"host-1"):
                await run_billing()  # only one process at a time gets here

        `await kv.election("billing").leader()` returns the record of the current leader.
        """
        return Election(self, name)

    @overload
    def queue(
        self, name: Key, kind: type[_T], *, attempts_max: int = ..., pause_min_s: float = ..., pause_max_s: float = ...
    ) -> TypedQueue[_T]: ...
    @overload
    def queue(
        self,
        name: Key,
        kind: TypeForm[_T],
        *,
        attempts_max: int = ...,
        pause_min_s: float = ...,
        pause_max_s: float = ...,
    ) -> TypedQueue[_T]: ...
    def queue(
        self,
        name: Key,
        kind: object,
        *,
        attempts_max: int = ATTEMPTS_MAX,
        pause_min_s: float = JOB_BACKOFF_MIN_S,
        pause_max_s: float = JOB_BACKOFF_MAX_S,
    ) -> TypedQueue[Any]:
        """Return the durable queue `name`, whose jobs are values of the type `kind`. This sends nothing.

            emails = kv.queue("emails", str)
            await emails.put("ada@example.com", delay_s=60)

        - `name`: text or a tuple. The jobs are stored under `_queue/emails/`, separately from collections and other
          queues. A name in bytes is used as the prefix itself, which must then contain no other records.
        - `kind`: any type that `collection` accepts, such as a dataclass or a Pydantic model.
        - `attempts_max`: the number of failed attempts after which a job becomes a dead letter.
        - `pause_min_s`, `pause_max_s`: the bounds of the exponential backoff between attempts.

        Only workers use the last three. With the defaults, they retry a job for about two hours.

        An access key for this queue needs `--read-write _queue/emails/`.
        """
        from kvstore.client.queue.typed import QueueLayout, TypedQueue  # `kvstore get` should start quickly

        return TypedQueue(self, QueueLayout(name, kind, attempts_max, pause_min_s, pause_max_s, self._tracing))

    # --- reads --------------------------------------------------------------------------------------------------------

    @overload
    async def get(
        self, key: Key, default: None = None, *, level: Level = ..., revision: int = ..., timeout: float | None = ...
    ) -> Record | None: ...
    @overload
    async def get(
        self, key: Key, default: Value, *, level: Level = ..., revision: int = ..., timeout: float | None = ...
    ) -> Record: ...
    async def get(
        self,
        key: Key,
        default: Value | None = None,
        *,
        level: Level = "linearizable",
        revision: int = 0,
        timeout: float | None = None,
    ) -> Record | None:
        """Return the record for `key`, or `None` if it does not exist.

            record = await kv.get(b"user/1")
            if record is not None:
                print(record.value)

        - `default`: text or bytes. If the key is missing, return a record with this value, whose `version` and
          revisions are 0. Nothing is written.
        - `level`: `"linearizable"` sees every write that was acknowledged before the call began, whoever wrote it.
          `"local"` reads from one replica, which has lower latency. The result may be stale, but is never older than
          what this client has seen.
        - `revision`: read the MVCC version that the record had at this revision. 0 is the newest.

        Raises `Refused` with the code `revision_compacted` if that revision was compacted, or `revision_in_future` if
        the store has not reached it. (A `local` read waits for its node to reach it.)
        """
        check_int("revision", revision)
        read_level, route = _parse_level(level)
        if is_inside_block() and (txn := await self._join(level, revision, timeout)):
            return await txn.get(key, default)
        fallback = default_record(key, default)
        request = Range(key, None, 0, revision)
        result = self._submitter.read_directly(request, timeout)
        if result is None:
            response = await self._submitter.read_records(request, read_level, revision, timeout, route)
            result = expect(response, RangeResult)
        return result.records[0] if result.records else fallback

    async def get_many(
        self, keys: Iterable[Key], *, level: Level = "linearizable", revision: int = 0, timeout: float | None = None
    ) -> list[Record | None]:
        """Return the records of several keys from one snapshot, with `None` for each missing key.

            ada, bob = await kv.get_many([("account", "ada"), ("account", "bob")])

        The result is in the order of `keys`. More than 256 keys or 1 MiB take several requests, and `timeout` applies
        to each. See `get` for the other arguments and the errors.
        """
        raw_keys = encode_keys("keys", keys)
        check_int("revision", revision)
        read_level, route = _parse_level(level)
        if is_inside_block() and (txn := await self._join(level, revision, timeout)):
            return await txn.get_many(raw_keys)
        records: list[Record | None] = []
        batch_size = _KEYS_PER_REQUEST
        while len(records) < len(raw_keys):
            reads = tuple([Range(key, None, 0, revision) for key in raw_keys[len(records) : len(records) + batch_size]])
            try:
                response = await self._submitter.read_records(Txn((), reads), read_level, revision, timeout, route)
            except Refused as error:
                if error.code != "result_too_large" or len(reads) == 1:
                    raise
                batch_size = len(reads) // 2
                continue
            result = expect(response, TxnResult)
            records += [part.records[0] if part.records else None for part in result.ranges]
            if not result.revision:  # the store is empty, and a read at revision 0 would see later writes
                records = [None] * len(raw_keys)
            revision = revision or result.revision
            read_level, route = _FURTHER_PAGES
        return records

    async def range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        count_only: bool = False,
        reverse: bool = False,
        sort: SortBy = SortBy.KEY,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> RangeResult:
        """Return the records from `start` up to `end` (exclusive), or those whose keys start with `prefix`.

            result = await kv.range(prefix=b"order/", limit=100)
            for record in result.records:
                print(record.key, record.value)

        Without `end`, `start` is a single key. An empty `end` (`b""`) means no upper bound. With no arguments, the
        range covers every key.

        - `limit`: return at most this many records, and at most 1 MiB. The result's `more` says whether any remain.
          With 0, return all records, applying `timeout` to each MiB. More than 100,000 records or 64 MiB raise
          `Refused` with the code `range_too_large`; use `scan` for those.
        - `keys_only`: return records without their values.
        - `count_only`: return only `count`, the number of records in the range. (Otherwise, when `more` is set,
          `count` is a lower bound: the store looks at most 1,000 records ahead, and in a transaction none.)
        - `reverse`: return records in descending order.
        - `sort`: order by a field other than the key. A range of more than 100,000 records or 64 MiB then raises
          `Refused` with the code `range_too_large`. The result must fit into 1 MiB unless you pass a `limit`.
        - `level`, `revision`: see `get`.
        """
        start, end = resolve_range(start, end, prefix)
        check_int("limit", limit)
        check_int("revision", revision)
        reverse = reverse and not count_only  # a large range is counted in parts, forwards
        request = Range(start, end, limit, revision, bool(keys_only), bool(count_only), bool(reverse), SortBy(sort))
        return await read_range(await self._range_reader(level, revision, timeout, counts_ahead=bool(limit)), request)

    @paged
    async def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        reverse: bool = False,
        page_records: int = SCAN_PAGE_RECORDS,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> AsyncGenerator[Sequence[Record]]:
        """Iterate over the records in a range, a prefix or the whole store, in key order.

            async for record in kv.scan(prefix=b"order/"):
                print(record.key, record.value)

        The client reads `page_records` records at a time, all from the MVCC snapshot of the first page, so later writes
        are not visible. It stops after `limit` records, unless that is 0. `timeout` applies to each page. See `range`
        for the other arguments.

        Raises `Refused` with the code `revision_compacted` if the scan takes longer than the store keeps old versions.
        """
        start, end = resolve_range(start, end, prefix)
        if end is None:
            raise ValueError('this scan would read only one key: use `prefix=`, or pass an end ("" for no bound)')
        check_int("revision", revision)
        check_int("page_records", page_records)
        if page_records < 1:
            raise ValueError("page_records must be at least 1")
        check_limit(limit)
        request = Range(start, end, page_records, revision, bool(keys_only), False, bool(reverse))
        async with aclosing(read_pages(await self._range_reader(level, revision, timeout), request, limit)) as pages:
            async for page in pages:
                yield page.records

    async def page(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        cursor: str | None = None,
        limit: int = PAGE_RECORDS,
        keys_only: bool = False,
        reverse: bool = False,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> Page[Record]:
        """Return up to `limit` records under a prefix, and a `cursor` for the next page (`None` on the last one).

            page = await kv.page(("orders", "ada"), limit=20)
            page = await kv.page(("orders", "ada"), limit=20, cursor=page.cursor)

        A cursor is a URL-safe string that never expires. It is safe to accept from untrusted callers, because it cannot
        escape the prefix. It is not encrypted, and reveals the last key of the page without the prefix.

        Pages do not share a snapshot, but a record that exists throughout appears on exactly one of them. A page holds
        at most 1 MiB. `start` and `end` (exclusive) are whole keys within the prefix. See `range` for the other
        arguments.

        Raises `ValueError` if a bound is outside the prefix, or if the cursor is malformed or belongs to a different
        prefix or order.
        """
        prefix, reverse = key_bytes(prefix, "prefix"), bool(reverse)
        check_limit(limit, 1)
        low, high = narrow_bounds(prefix, *page_bounds(prefix, cursor, reverse), start, end)
        request = Range(low, high, limit, 0, bool(keys_only), False, reverse)
        fetch = await self._range_reader(level, 0, timeout)
        result = await fetch(request)
        next_cursor = cursor_after(prefix, result.records[-1].key, reverse) if result.more else None
        return Page(result.records, next_cursor, result.revision)

    async def digest(
        self,
        start: Key = b"",
        end: Key = b"",
        *,
        revision: int,
        limit: int = model.DIGEST_RECORDS_MAX,
        limit_bytes: int = model.DIGEST_BYTES_MAX,
        address: str = "",
        timeout: float | None = None,
    ) -> DigestResult:
        """Return a hash of the records from `start` up to `end` (exclusive), as of `revision`.

        `kvstore verify` uses this to compare replicas: if two hashes differ, one replica is damaged. Each call hashes
        at most `limit` records or `limit_bytes` bytes, and returns the `last` key that it hashed, which is empty at the
        end of the range. `address` selects the node to query. By default, any node may respond.
        """
        request = model.Digest(key_bytes(start, "start"), key_bytes(end, "end"), revision, limit, limit_bytes)
        level = codec.ReadLevel.LOCAL
        return expect(await self._submitter.read(request, level, revision, timeout, Route.ANY, address), DigestResult)

    async def backup(
        self,
        path: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> BackupResult:
        """Write a snapshot of all records and leases to a new file at `path`, while the store remains available.

            result = await kv.backup("shop.backup")
            print(result.records, result.size_bytes)

        `kvstore restore` creates a store from the file. It is written as `PATH.*.part` and renamed once it is complete
        and on disk, so a failed backup leaves `path` unchanged. `progress(done, total)` is called periodically, with
        sizes in bytes.

        Raises `FileExistsError` if the file exists and `overwrite` is not set, another `OSError` if the disk fails, and
        `KvError` if the store cannot be read.
        """
        check_callback("progress", progress)
        try:
            from kvstore.backup.take import back_up_to_file, run_and_report
        except ModuleNotFoundError as error:
            raise missing_dependency_error(error) or error from error
        return await run_and_report(self, back_up_to_file(self, path, overwrite=overwrite, progress=progress))

    async def export(self, export: int = 0, page: int = 0, *, limit: int = 0, address: str = "") -> ExportPage:
        """Return one page of a snapshot of all records. Internal: applications use `backup`.

        Pass `export=0` to start an export, then the returned `export` id with `page` 1, 2 and so on. Only the node at
        `address` can serve those pages. Raises `Refused` with the code `export_ended` if it has discarded them.
        """
        level = codec.ReadLevel.LOCAL if export else codec.ReadLevel.LINEARIZABLE
        result = await self._submitter.read(model.Export(export, page, limit), level, 0, None, Route.ANY, address)
        return expect(result, ExportPage)

    async def changes(self, request: model.ReadChanges) -> tuple[str, model.ChangesPage]:
        """Return the id of the cluster, and one page of its changes. Internal: applications use `watch`."""
        result = await self._submitter.read(request, codec.ReadLevel.LINEARIZABLE, 0, None, Route.LEADER)
        return self._submitter.last_cluster_id, expect(result, model.ChangesPage)

    # --- watches ------------------------------------------------------------------------------------------------------

    def watch(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        from_revision: int = 0,
        fingerprint: model.Fingerprint | None = None,
        prev: bool = False,
        puts: bool = True,
        deletes: bool = True,
        marks: bool = False,
        future: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Return an iterator over the changes to a key, range or prefix, each delivered once and in revision order.

            async for event in kv.watch(prefix=b"order/"):
                print(event.key, event.record)  # `record` is None if the key was deleted

        The watch continues through leader changes and node restarts. See `range` for `start`, `end` and `prefix`.

        - `from_revision`: the first revision to deliver. 0 means from now on.
        - `fingerprint`: the `Watch.fingerprint` of the watch that this one resumes.
        - `future`: wait if the store has not reached `from_revision`. Without it, that raises `Refused` with the code
          `revision_in_future`, because a new store may have fewer revisions than the old one had.
        - `prev`: include the previous record in each event.
        - `puts`, `deletes`: whether to deliver each kind of change.
        - `marks`: make `Watch.revisions` also report progress while nothing changes.
        - `timeout`: raise `Unavailable` if no node serves the watch for this many seconds.

        Raises `Refused` with the code `revision_compacted` if `from_revision` was compacted, or if the store has lost
        changes that the watch has seen, for example after a restore.
        """
        check_not_in_transaction(self, "a watch delivers changes that the enclosing transaction cannot see or validate")
        start, end = resolve_range(start, end, prefix)
        check_int("from_revision", from_revision)
        if not puts and not deletes:
            raise ValueError("a watch must include puts, deletes, or both")
        limits.check_watch(start, end, from_revision, model.WATCH_WINDOW_BYTES_MAX)
        if fingerprint is not None:
            revision, checksum = fingerprint
            check_int("fingerprint revision", revision)
            check_int("fingerprint checksum", checksum)
            if not (0 <= revision <= model.INT64_MAX and 0 <= checksum <= model.INT64_MAX):
                raise ValueError(f"{fingerprint} is not a valid watch fingerprint")
            fingerprint = revision, checksum  # a JSON round trip turns the tuple into a list
        state = self._submitter.loop_state()
        options = WatchOptions(
            start, end, from_revision, bool(prev), bool(puts), bool(deletes), bool(future), fingerprint
        )
        stream = Stream(state.loop, state.pool, state.rng, options, self._submitter.timeout(timeout), state.streams.pop)
        state.streams[stream] = None
        stream.subscribe()
        return Watch(stream, marks)

    # --- optimistic transactions --------------------------------------------------------------------------------------

    def transaction(self, *, compare: Sequence[Compare] = (), timeout: float | None = None) -> Transaction:
        """Return an optimistic, strictly serializable transaction. Unlike `run_transaction`, it is not retried.

            async with kv.transaction() as txn:
                cart = await txn.get(b"cart/1")
                if cart is not None:
                    txn.delete(b"cart/1")
                    txn.put(b"order/1", cart.value)

        All reads in the block see one MVCC snapshot, and the transaction's own writes. Leaving the block commits. If
        another client has changed something that was read, nothing is written, and the block raises `Conflict`. An
        exception in the block also writes nothing. `timeout` applies to each read and to the commit.

        The block also covers the calls that it makes on a client of the same store with the same credentials, even
        through a collection or queue, unless they are in `outside`:

        - A read joins the transaction, unless it has `level="local"` or a `revision`. It raises `RuntimeError` if it
          would miss one of the transaction's own writes.
        - A write, `txn`, `run_transaction`, `watch`, `sizes`, a worker and a method such as `put_op` raise
          `RuntimeError`. So does a nested `transaction` that writes or has conditions.

        `compare` adds conditions to the commit. If one is false, nothing is written, and the block raises
        `ConditionFailed`. A transaction with conditions is validated even if it only reads, so it can raise `Conflict`
        too, and each key that it reads counts towards the limit of 16,384 operations.
        """
        find_changed = partial(find_changed_key, self)
        conditions = validate_conditions(compare)
        return Transaction(
            self._submitter.read_for_transaction, self._transaction_commit, timeout, find_changed, conditions, self
        )

    async def run_transaction(
        self,
        body: Callable[[Transaction, *_Arguments], Awaitable[_T]],
        *arguments: *_Arguments,
        once: Key | None = None,
        once_ttl: float = ONCE_TTL_S,
        compare: Sequence[Compare] = (),
        attempts: int = TRANSACTION_ATTEMPTS,
        timeout: float | None = None,
    ) -> _T:
        """Run `body(txn, *arguments)` as a transaction, and return its result. Retry it after a conflict.

            async def order(txn, user: int) -> bool:
                cart = await txn.get(("cart", user))
                if cart is not None:
                    txn.delete(("cart", user))
                    txn.put(("order", user), cart.value)
                return cart is not None

            await kv.run_transaction(order, 1, once=(1, "request-17"))

        `body` may run several times, up to `attempts`, so it must have no side effects outside `txn`. If it raises an
        exception, nothing is written. See `transaction` for the calls that it makes on this client.

        With `once`, the commit also stores the result for `once_ttl` seconds. A call with the same key and access key
        then writes nothing and returns that result, whatever `body` returns or raises this time, so it is safe to
        repeat a call after any error. Exceptions are not stored.

        - `body` must be a named function. Its result is stored like a collection's value, with the type of its return
          annotation, or as plain JSON if it has none.
        - A repeat raises `KeyReused` if the function's qualified name or the `arguments` differ. It ignores the
          variables of a closure, an optional field that only one version of a class has, and a field whose default
          is generated, such as an id or the time.

        After a conflict, the transaction waits for a write intent, which clients get in FIFO order. While it holds the
        intent, other writes to the keys that it read block for up to 2 seconds. `timeout` applies to this wait, to
        each read, and to the commit.

        Raises `Conflict` if the wait for an intent times out or all attempts fail. Raises `OutcomeUnknown`, without
        a retry, if the commit may or may not have taken effect. Raises `ConditionFailed`, without a retry, if a
        condition in `compare` is false (see `transaction`).
        """
        check_not_in_transaction(self)
        retries = RetryState(self, attempts, timeout, compare)
        if once is None:
            return await self._run_attempts(retries, body, arguments, None)
        call = Once(once, once_ttl, body, arguments)
        try:
            return await self._run_attempts(retries, body, arguments, call)
        except Exception as failure:
            if (record := await call.find(self._submitter, failure, timeout)) is None:
                raise
        return cast(_T, call.load(record))

    async def _run_attempts(
        self, retries: RetryState, body: Callable[..., Awaitable[_T]], arguments: tuple[object, ...], once: Once | None
    ) -> _T:
        try:
            while True:
                txn = retries.start_attempt()
                try:
                    async with txn:
                        result = body(txn, *arguments)
                        check_callback_result("body", result, awaited=True)
                        value = await result
                        check_awaited("body", value)
                        txn._put_once = None if once is None else once.store(value)
                        return value
                except Refused as error:
                    if not txn.conflicted:
                        raise
                    conflict = error
                await retries.wait_for_retry(txn, conflict)
        finally:
            with suppress(RuntimeError):  # the garbage collector may close this coroutine outside its loop
                retries.release_intent()

    @staticmethod
    def outside() -> AbstractContextManager[None]:
        """Return a `with` block whose reads, writes and new tasks are no part of any enclosing transaction.

            with kv.outside():
                await kv.add("attempts", 1)

        Its writes take effect immediately, and again on every attempt. Put the reads that they depend on in the block
        too, or the transaction conflicts with itself. Enclosing locks still apply. In a generator, it raises
        `RuntimeError`, because yielding would take the consumer outside as well.
        """
        return Outside(Transaction)

    async def wait_for_others(self, attempt: int) -> None:
        """Back off after a conflict, before you retry your own `txn`. `run_transaction` does this for you.

        The wait is random, and grows exponentially with `attempt`, up to 0.25 seconds.
        """
        jitter = self._submitter.loop_state().rng.random()
        await asyncio.sleep(backoff_s(attempt, TRANSACTION_BACKOFF_MIN_S, TRANSACTION_BACKOFF_MAX_S, jitter))

    # --- the cluster --------------------------------------------------------------------------------------------------

    async def status(self, address: str = "", *, digest: bool = False, timeout: float | None = None) -> NodeStatus:
        """Return one node's view of the cluster: its own role, the leader and the members.

        `address` (`host:port`) selects the node, and defaults to any node. With `digest`, the node also hashes
        all its records, which takes time proportional to their number.
        """
        return await self._submitter.status(address, digest, timeout)

    async def report(self, address: str = "", *, timeout: float | None = None) -> NodeReport:
        """Return one node's statistics, recent events and slowest requests.

            print((await kv.report()).statistics["disk_free_bytes"])

        See `status` for `address`. Any access key may call this, and the report is filtered by its permissions.
        """
        result = await self._submitter.read(model.Report(), codec.ReadLevel.LOCAL, 0, timeout, Route.ANY, address)
        return expect(result, NodeReport)

    async def sizes(
        self,
        prefix: Key = b"",
        *,
        records_max: int = RECORDS_MAX,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> tuple[PrefixSize, ...]:
        """Return the 100 largest groups of records under a prefix, largest first. A final item, named by `prefix`
        itself, covers the remaining records. Indexes are not included.

            for group in await kv.sizes():
                print(group.prefix, group.records, group.size_bytes)

        Keys are grouped up to the next `/` or `:`, or by the next part of a tuple. Counting stops after about
        `records_max` records, or earlier if they are large, and unfinished groups are not marked `complete`. The
        records are read in pages that do not share a snapshot, and `timeout` applies to each page. See `get` for
        `level`.

        Raises `Refused` with the code `access_denied` if the client may not read all records with this prefix.
        """
        read_level, route = _parse_level(level)
        if level != "local":
            check_not_in_transaction(self, "`sizes` reads no snapshot, so the enclosing transaction cannot validate it")

        async def read(request: model.CountSizes) -> model.SizesPage:
            return expect(await self._submitter.read(request, read_level, 0, timeout, route), model.SizesPage)

        if records_max < 1:
            raise ValueError(f"records_max must be at least 1, not {records_max}")
        return await count_sizes(read, key_bytes(prefix, "prefix"), records_max)

    async def note_backup(
        self, revision: int, age_s: float = 0.0, following: bool = False, *, timeout: float | None = None
    ) -> None:
        """Record that a backup of `revision` is complete and on disk. `backup` calls this for you.

        The backup reflects the store as it was `age_s` seconds ago. `following` is true for a continuous backup. The
        nodes export the age of the newest backup as a metric. This call creates no revision, and requires permission to
        read all records.
        """
        response = await self._submitter.write(model.NoteBackup(revision, round(age_s * 1000), following), timeout)
        expect(response, DoneResult)

    async def note_backup_failure(self, problem: str, *, timeout: float | None = None) -> None:
        """Raise the `backup_failed` alarm, which lasts for at least an hour and until a later backup is recorded.

        `problem` tells the operator what went wrong, and is truncated to 500 characters. See also `note_backup`.
        """
        problem = problem.encode(errors="replace").decode()[: model.BACKUP_PROBLEM_LENGTH_MAX] or "a backup has failed"
        expect(await self._submitter.write(model.NoteBackup(0, 0, False, problem), timeout), DoneResult)

    async def member_add(
        self,
        name: str,
        peer_address: str,
        client_address: str,
        node_id: str,
        cluster_id: str,
        *,
        timeout: float | None = None,
    ) -> tuple[Member, ...]:
        """Add a node as a learner (a non-voting member), as `kvstore join` does. Returns all members.

        Raises `Refused` with the code `invalid_request` if a name, id or address is malformed, or if another member
        already uses the address.
        """
        return await self._submitter.change_members(
            lambda id: codec.MemberAdd(id, cluster_id, name, peer_address, client_address, node_id), timeout
        )

    async def member_promote(self, name: str, *, timeout: float | None = None) -> tuple[Member, ...]:
        """Promote a learner to a voter. Returns all members.

        Raises `Refused` with the code `member_unreachable` if the leader cannot reach the node, or `not_caught_up` if
        its log is too far behind.
        """
        return await self._submitter.change_members(lambda id: codec.MemberPromote(id, name), timeout)

    async def member_remove(
        self, name: str, *, force: bool = False, timeout: float | None = None
    ) -> tuple[Member, ...]:
        """Remove a member from the cluster. Returns the remaining members.

        Raises `Refused` with the code `would_lose_quorum` if the live nodes would not form a majority of the remaining
        members. `force` removes the member anyway, which leaves the cluster unavailable until enough nodes return.
        """
        return await self._submitter.change_members(lambda id: codec.MemberRemove(id, name, force), timeout)

    async def transfer_leader(self, name: str = "", *, timeout: float | None = None) -> tuple[Member, ...]:
        """Transfer leadership to `name`. Without a name, the leader chooses its successor. Returns all members.

        Raises `Unavailable` with the code `transfer_failed` if the node did not take over, and `Refused` with the code
        `member_unknown` or `not_voter`.
        """
        return await self._submitter.change_members(lambda id: codec.TransferLeader(id, name), timeout)

    # --- access keys and certificates ---------------------------------------------------------------------------------

    async def access_add(
        self,
        name: str,
        *,
        read: Iterable[Key] = (),
        write: Iterable[Key] = (),
        append: Iterable[Key] = (),
        retention_s: float = 0,
        admin: bool = False,
        secret: str = "",
        certificate: bool = False,
        timeout: float | None = None,
    ) -> str:
        """Create an access key, and return its secret. The store keeps only a hash of it, so it cannot be read again.

            secret = await kv.access_add("shop", read=[b"user/", b"order/"], write=[b"order/"])

        - `read`, `write`: the prefixes that the key may read and write. `b""` covers every record. Adding to a number
          and deleting also require read access.
        - `append`: the prefixes below which the key may only create records, even if `write` covers them. It cannot
          change or delete one there: a put of an existing key raises `Refused` with the code `record_exists`.
        - `retention_s`: the key may put such a record under a lease with at least this many seconds left. With 0, it
          may not use leases there.
        - `admin`: the key may do everything. The first access key must be an admin key, and from then on every client
          needs a key.
        - `secret`: the secret to use, of at least 32 random characters. By default, the client generates one.
        - `certificate`: create no secret, and return "". Clients then authenticate with a certificate of this name.

        The name `anybody` applies to clients that present no key, and has no secret.

        Pass your own `secret` for the first key. Creating that key locks this client out, so if the response is lost
        (`OutcomeUnknown`), connecting with the secret is the only way to find out whether the key exists.

        Raises `Refused` with the code `access_key_exists`, `admin_key_needed` or `too_many_access_keys`.
        """
        secret = "" if certificate or name == ANYBODY else check_secret(secret or new_secret())
        secret_hash = hash_secret(secret) if secret else b""
        append_rules = _encode_prefixes(append or ()), _retention_ms(retention_s)
        request = SetAccess(
            name, True, _encode_prefixes(read), _encode_prefixes(write), bool(admin), secret_hash, *append_rules
        )
        expect(await self._submitter.write(request, timeout), DoneResult)
        return secret

    async def access_change(
        self,
        name: str,
        *,
        read: Iterable[Key] | None = None,
        write: Iterable[Key] | None = None,
        append: Iterable[Key] | None = None,
        retention_s: float | None = None,
        admin: bool | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the permissions of an access key. Omitted permissions are left unchanged.

            await kv.access_change("shop", read=[b"order/"])

        Revoking a permission affects every request after this call, and ends the watches that depended on it.

        Raises `Refused` with the code `access_key_unknown` or `admin_key_needed`.
        """
        request = SetAccess(
            name,
            False,
            None if read is None else _encode_prefixes(read),
            None if write is None else _encode_prefixes(write),
            None if admin is None else bool(admin),
            append=None if append is None else _encode_prefixes(append),
            retention_ms=None if retention_s is None else _retention_ms(retention_s),
        )
        expect(await self._submitter.write(request, timeout), DoneResult)

    async def access_remove(self, name: str, *, timeout: float | None = None) -> None:
        """Remove an access key. Every node then rejects it, and closes its connections and watches.

            await kv.access_remove("shop")

        The last admin key cannot be removed. Raises `Refused` with the code `access_key_unknown` or `admin_key_needed`.
        """
        expect(await self._submitter.write(RemoveAccess(name), timeout), DoneResult)

    async def access_rotate(
        self, name: str, *, overlap_s: float, secret: str = "", timeout: float | None = None
    ) -> str:
        """Give an access key a new secret, and return it. The old one stays valid for `overlap_s` seconds.

            secret = await kv.access_rotate("shop", overlap_s=24 * 3600)

        `access_end_secret` revokes the old secret earlier. See `access_add` for `secret`.

        Raises `Refused` with the code `access_key_unknown`, or `access_key_rotating` if two secrets are already valid.
        """
        secret = check_secret(secret or new_secret())
        request = AddSecret(name, hash_secret(secret), ttl_ms(overlap_s))
        expect(await self._submitter.write(request, timeout), DoneResult)
        return secret

    async def access_end_secret(self, name: str, number: int, *, timeout: float | None = None) -> None:
        """Revoke one of the two secrets of an access key, by its `number` in `access_list`. The other stays valid.

        Raises `Refused` with the code `access_key_unknown`, or `invalid_request` if there is only one secret.
        """
        expect(await self._submitter.write(EndSecret(name, number), timeout), DoneResult)

    async def access_list(self, *, timeout: float | None = None) -> tuple[AccessKey, ...]:
        """Return all access keys, sorted by name. If there are none, access control is disabled.

        `timeout` applies to each page of up to 1 MiB.
        """
        access_keys: list[AccessKey] = []
        more = True
        while more:
            request = ListAccess(access_keys[-1].name if access_keys else "")
            response = await self._submitter.read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
            page = expect(response, AccessList)
            access_keys += page.keys
            more = page.more
        return tuple(access_keys)

    async def certificates_revoke(self, name: str, before_s: int, *, timeout: float | None = None) -> None:
        """Revoke all certificates with this name that were issued before `before_s`, in seconds since 1970.

            await kv.certificates_revoke("laptop", math.ceil(time.time()))

        Once a node applies the revocation, it rejects them and closes their connections. Later certificates with the
        same name are valid. `before_s=0` lifts the revocation.

        Unlike `kvstore certs revoke`, this does not check whether you or a member still use such a certificate. Raises
        `Refused` with the code `too_many_revocations`.
        """
        expect(await self._submitter.write(RevokeCertificates(name, before_s), timeout), DoneResult)

    async def certificates_revoked(self, *, timeout: float | None = None) -> dict[str, int]:
        """Return a mapping from certificate names to their revocation cutoffs, in seconds since 1970."""
        result = await self._submitter.read(ListRevoked(), codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
        return expect(result, RevokedList).before_s

    # --- gateways -----------------------------------------------------------------------------------------------------

    def run_commands(
        self,
        request: model.RunCommands,
        *,
        writes: bool,
        timeout: float | None = None,
        on_late: Callable[[CommandsResult], object] | None = None,
    ) -> asyncio.Future[CommandsResult]:
        """Run commands for a gateway. Internal. Returns a future rather than a coroutine, for speed.

        Set `writes` if any command may modify data. The future raises the usual client errors. If a write times out
        with `OutcomeUnknown` and the store responds within the next minute, `on_late` receives the result. Empty
        `answers` mean that the commands did not run and never will.
        """
        call: Call
        if writes and on_late is not None:
            call = self._submitter.submit_commands(request, timeout, on_late)
        elif writes:
            call = self._submitter.submit_write(request, timeout)
        else:
            call = self._submitter.submit_read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
        return cast("asyncio.Future[CommandsResult]", call.future)

    # --- internals ----------------------------------------------------------------------------------------------------

    async def _join(self, level: Level, revision: int, timeout: float | None) -> Transaction | None:
        """Return a nested transaction that serves a plain read, or None if the read is outside all transactions."""
        if revision or level != "linearizable":
            return None
        await identify_clients(self, timeout)
        outer = open_transaction(self)
        return outer and self.transaction(timeout=self._submitter.timeout(timeout))._open(outer)

    async def _range_reader(
        self, level: Level, revision: int, timeout: float | None, *, counts_ahead: bool = False
    ) -> ReadPage:
        txn = await self._join(level, revision, timeout) if is_inside_block() else None
        return txn._read_page if txn else self._page_reader(level, timeout, counts_ahead)

    def _page_reader(
        self, level: Level, timeout: float | None, counts_ahead: bool = False
    ) -> Callable[[Range | model.ReadIndex], Awaitable[RangeResult]]:
        """Return a function that reads a first page at `level`, and then further pages at that page's revision."""
        read_level, route = _parse_level(level)

        async def read_page(request: Range | model.ReadIndex) -> RangeResult:
            nonlocal read_level, route
            page = await self._submitter.read_records(
                request, read_level, request.revision, timeout, route, counts_ahead
            )
            read_level, route = _FURTHER_PAGES
            return expect(page, RangeResult)

        return read_page

    async def _transaction_commit(self, request: Txn, timeout: float | None, on_submit: OnSubmit = None) -> TxnResult:
        if not request.success:
            return await self.txn(request.compare, timeout=timeout)
        return expect(await self._submitter.write(request, timeout, on_submit), TxnResult)


def _parse_level(level: str) -> tuple[int, Route]:
    try:
        return _LEVELS[level]
    except (KeyError, TypeError):
        raise ValueError(f"level must be 'linearizable' or 'local', not {level!r}") from None


def _retention_ms(retention_s: float) -> int:
    return ttl_ms(retention_s) if retention_s else 0


def _encode_prefixes(prefixes: Iterable[Key]) -> tuple[bytes, ...]:
    return tuple(dict.fromkeys(encode_keys("prefixes", prefixes)))


def client_certificate_expiry(client: Client) -> int | None:
    """Return when the certificate that `client` uses or one of its CAs expires, in Unix time, or None without TLS."""
    tls = client._submitter.tls
    return None if tls is None else tls.expires_at_s
