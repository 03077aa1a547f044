"""Group commit: packs concurrent writes into log entries, and sends each client its response.

Writes that arrive while an entry is in flight go into the next one, and share its encoding, fsync and round trip. A
single write on an idle node waits only for the end of the loop iteration.

- An entry is full at `ENTRY_BYTES_MAX` or `ENTRY_OPERATIONS_MAX`, and a larger request gets its own entry. At most
  `IN_FLIGHT_MAX` entries are in flight.
- Each access key has one queue for keep-alives and one for other writes. Only an entry's first request is guaranteed
  its budget (`state/budget.py`), so the queues take turns going first, and one key's costly requests cannot starve the
  others.
- A queue is paused while its key is over its fair share of time (`TimeShares`). After a costly entry, it is limited to
  one entry in flight.
- The state machine returns one encoded result per request, in order, so results are matched to clients by position.
- Every request gets exactly one response: its result or a `Failure`. A `Failure` guarantees that the request had no
  effect, unless its code is `outcome_unknown`.
- The queues are bounded. Above the high watermark, the listeners stop reading (`on_pressure`). At the hard limit,
  requests fail with `overloaded`.
- Decoded requests are handed to the state machine, so the leader decodes them only once (`state/entries.py`).

There is one callback per entry, and no task or future per request. The batcher neither validates nor retries requests.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from msgspec import Raw

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import KvError, Unavailable
from kvstore.raft.node import RaftNode
from kvstore.server.requests.replies import Reply, fair_share_error, not_leader_error, shutdown_error
from kvstore.server.requests.slow_requests import SLOW_THRESHOLD_S, SlowRequests
from kvstore.server.writes.log_clock import LogClock
from kvstore.shares import ADMINS, TimeShares, keep_alive_account
from kvstore.state.access.keys import NOBODY, NODE
from kvstore.state.access.rights import Rights
from kvstore.state.entries import ProposedEntries
from kvstore.state.extension import CommandClock
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown
from kvstore.system.timing.meters import Meter

# Large enough to amortise framing and syncing, and small enough to send and sync in a few milliseconds.
ENTRY_BYTES_MAX = 1024 * 1024
# At about 20 us per operation, an entry takes about 10 ms to apply. No response is sent until the whole entry is
# applied, and decoding, prefetching, writing and responding cannot yield to the event loop.
ENTRY_OPERATIONS_MAX = 512
# Enough to fill the pipeline: one entry each being synced, sent and applied, and one ready. More would only make
# entries smaller.
IN_FLIGHT_MAX = 4
# The maximum encoding overhead per request: session, sequence number and array headers.
_ITEM_OVERHEAD_BYTES = 32
# A decoded request can be twenty times its encoded size. Once this many bytes are queued (not counting entries in
# flight), new requests are kept only in encoded form and are decoded again when applied.
DECODED_BYTES_MAX = ENTRY_BYTES_MAX

# Backpressure starts at about a second of queued work, which is more than one client or key can have in flight.
WAITING_REQUESTS_HIGH = 32_768
WAITING_REQUESTS_LOW = 16_384
WAITING_BYTES_HIGH, WAITING_BYTES_LOW = 16 * ENTRY_BYTES_MAX, 8 * ENTRY_BYTES_MAX
# Leave headroom, because each paused connection may still submit up to 256 KiB that it has already read.
WAITING_REQUESTS_MAX = 4 * WAITING_REQUESTS_HIGH
WAITING_BYTES_MAX = 64 * ENTRY_BYTES_MAX
# Once the queues reach this fraction of the `_HIGH` limits, writes that would add an entry to the longest queue are
# rejected, even for an admin key. This keeps one throttled key from triggering backpressure for everyone. The remaining
# space fits two maximum-size requests.
_LOAD_SHED_FRACTION = 3 / 4

# How long requests wait while the leader cannot propose, during a leadership transfer or until its first entry commits.
# Longer than a transfer, and shorter than the client's default timeout.
_HOLD_TIMEOUT_S = 3.0
_HOLD_POLL_INTERVAL_S = 0.01


def _count_operations(request: model.Mutation) -> int:
    """Estimate the cost of applying a request as a number of operations, at least 1.

    Nested transactions and ranges count as one, because their work is metered and sliced when they are applied.
    """
    if type(request) is model.Txn:
        return 1 + len(request.compare) // 2 + max(len(request.success), len(request.failure))
    if type(request) is model.RunCommands:
        return max(1, sum(len(block.commands) for block in request.blocks))
    return 1


def _queue_id(request: model.Mutation, cpu_account: int) -> int:
    kind = type(request)
    return keep_alive_account(cpu_account) if kind is model.KeepLease or kind is model.KeepSession else cpu_account


class _Entry:
    """A batch of requests and their waiting clients. `decoded` and `allowed_by` may be incomplete."""

    __slots__ = ("allowed_by", "created_at", "decoded", "items", "operations", "size_bytes", "waiters")

    def __init__(self, created_at: float) -> None:
        self.created_at = created_at
        self.items: list[codec.RawBatchItem | codec.RawAuthenticatedItem] = []
        self.decoded: list[codec.BatchItem] = []
        self.allowed_by: list[Rights | None] = []
        self.waiters: list[tuple[int, Reply]] = []
        self.size_bytes = self.operations = 0


class Batcher:
    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        proposed: ProposedEntries,
        log_clock: LogClock,
        command_clock: CommandClock,
        failure: Callable[[int, KvError], codec.Failure],
        on_pressure: Callable[[bool], None],
        slow_requests: SlowRequests,
        time_shares: TimeShares,
    ) -> None:
        """`failure(id, error)` builds an error response, with the leader's address where relevant."""
        self._env = env
        self._raft = raft
        self._proposed = proposed
        self._log_clock = log_clock
        self._command_clock = command_clock
        self._failure = failure
        self._on_pressure = on_pressure
        self._slow_requests = slow_requests
        self._queues: dict[int, deque[_Entry]] = {}  # by access key; never empty, and writes join the last entry
        self._last_turn: dict[int, int] = {}  # CPU account -> number of the last entry in which it went first
        self._time_shares = time_shares
        self._in_flight_by_account = time_shares.in_flight  # entry counts
        self._in_flight = 0
        self._waiting_requests = 0
        self._waiting_bytes = 0
        self._requests_in_flight = self._completed_count = 0  # request counts
        self._barriers: deque[tuple[int, Callable[[], None]]] = deque()  # (target for `_completed_count`, callback)
        self._backpressure = False
        self._is_scheduled = False
        self._held_since: float | None = None
        self._hold_timer = Countdown(env.scheduler.call_later)
        self._shutdown_error: Unavailable | None = None
        self._on_idle: Callable[[], None] | None = None
        self.commit_times = Meter()
        """The time from proposing an entry to responding, whatever the outcome."""
        self.proposed_entries = self.proposed_requests = 0
        self.entry_version = versions.OLDEST
        """The version that new entries carry (`versions.py`)."""

    @property
    def waiting(self) -> int:
        """The number of requests that have not been proposed yet."""
        return self._waiting_requests

    @property
    def in_flight(self) -> int:
        """The number of entries that are proposed but not applied."""
        return self._in_flight

    def submit(
        self,
        write: codec.Write,
        mutation: model.Mutation,
        reply: Reply,
        credential_id: int = NOBODY,
        cpu_account: int = ADMINS,
        allowed_by: Rights | None = None,
    ) -> None:
        """Queue a validated write. `mutation` must be its decoded request.

        `credential_id` identifies the sender (`state/access/keys.py`), and `cpu_account` selects the queue.
        `allowed_by` holds the permissions under which the write has already been authorised, if any.
        """
        if self._shutdown_error is not None:
            reply(self._failure(write.id, self._shutdown_error))
            return
        size = len(write.request) + _ITEM_OVERHEAD_BYTES
        if self._waiting_requests >= WAITING_REQUESTS_MAX or self._waiting_bytes + size > WAITING_BYTES_MAX:
            waiting = f"{self._waiting_requests} writes ({self._waiting_bytes} bytes) are already waiting"
            reply(self._failure(write.id, Unavailable(f"{waiting}; try again in a moment", code="overloaded")))
            return
        cpu_account = _queue_id(mutation, cpu_account)
        operations = _count_operations(mutation)
        queue = self._queues.get(cpu_account)
        if queue is None:
            queue = self._queues[cpu_account] = deque([_Entry(self._env.clock.monotonic())])
        entry = queue[-1]
        if entry.items and (
            entry.size_bytes + size > ENTRY_BYTES_MAX or entry.operations + operations > ENTRY_OPERATIONS_MAX
        ):
            if cpu_account != ADMINS and self._should_shed(queue):
                reply(self._failure(write.id, fair_share_error("pending writes")))
                return
            queue.append(entry := _Entry(self._env.clock.monotonic()))
        session = write.session
        seq = write.seq
        acked_below = write.acked_below
        request = write.request
        if credential_id:
            entry.items.append(codec.RawAuthenticatedItem(session, seq, acked_below, request, credential_id))
        else:
            entry.items.append(codec.RawBatchItem(session, seq, acked_below, request))
        if self._waiting_bytes + size <= DECODED_BYTES_MAX:
            entry.decoded.append(codec.BatchItem(session, seq, acked_below, mutation, credential_id))
            entry.allowed_by.append(allowed_by)
        entry.waiters.append((write.id, reply))
        entry.size_bytes += size
        entry.operations += operations
        self._waiting_requests += 1
        self._waiting_bytes += size
        if not self._is_scheduled and self._in_flight < IN_FLIGHT_MAX:
            self._is_scheduled = True
            self._env.scheduler.call_soon(self._propose_waiting)
        if not self._backpressure:
            self._update_backpressure()

    def submit_internal(self, mutation: model.Mutation, reply: Reply) -> None:
        """Queue a write on behalf of the node itself, without a session."""
        encoded = codec.encode_request(mutation)
        self.submit(codec.Write(0, 0, 0, 0, Raw(encoded)), codec.decode_mutation(encoded), reply, NODE)

    def after_earlier_writes(self, work: Callable[[], None]) -> None:
        """Call `work`, possibly immediately, once as many writes have completed as are now pending.

        Stops waiting if only writes from throttled access keys remain.
        """
        self._barriers.append((self._completed_count + self._requests_in_flight + self._waiting_requests, work))
        self._record_completed(0)
        self._schedule()

    def _record_completed(self, requests: int) -> None:
        self._completed_count += requests
        while self._barriers and self._barriers[0][0] <= self._completed_count:
            self._barriers.popleft()[1]()

    def leadership_changed(self, is_leader: bool) -> None:
        """Reject queued requests if leadership was lost. Raft completes those that were already proposed."""
        if is_leader:
            self._schedule()
        else:
            self._reject_waiting(not_leader_error(self._raft))

    def stop(self, on_idle: Callable[[], None]) -> None:
        """Reject queued and future requests, and call `on_idle()` once no entry is in flight."""
        self._shutdown_error = shutdown_error()
        self._reject_waiting(self._shutdown_error)
        if self._in_flight:
            self._on_idle = on_idle
        else:
            on_idle()

    # --- proposing ----------------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self._is_scheduled and self._waiting_requests:
            self._is_scheduled = True
            self._env.scheduler.call_soon(self._propose_waiting)

    def _propose_waiting(self) -> None:
        self._is_scheduled = False
        if not self._waiting_requests:
            return
        if not self._raft.accepting or not self._log_clock.is_known:
            self._hold()
            return
        self._held_since = None
        while self._in_flight < IN_FLIGHT_MAX and self._raft.accepting and (cpu_accounts := self._next_accounts()):
            self._propose(*self._build_entry(cpu_accounts))
        while self._barriers and not self._in_flight and self._queues.keys() <= self._time_shares.waiting.keys():
            self._barriers.popleft()[1]()
        self._update_backpressure()

    def _next_accounts(self) -> list[int]:
        """Return the accounts whose requests may go into the next entry, in order."""
        cpu_accounts = list(self._queues)
        if cpu_accounts and (self._in_flight or self._time_shares.waiting):
            cpu_accounts = list(filter(self._is_eligible, cpu_accounts))
        if len(cpu_accounts) > 1:
            cpu_accounts.sort(key=lambda cpu_account: self._last_turn.get(cpu_account, -1))
        return cpu_accounts

    def _is_eligible(self, cpu_account: int) -> bool:
        time_shares = self._time_shares
        return not (
            time_shares.must_wait(cpu_account, self._schedule)
            or (cpu_account in self._in_flight_by_account and time_shares.is_costly(cpu_account))
        )

    def _build_entry(self, cpu_accounts: list[int]) -> tuple[_Entry, list[int]]:
        """Merge the head entries of the accounts' queues, as many as fit. Return the entry and the accounts in it."""
        if len(self._last_turn) > 4 * model.ACCESS_KEYS_MAX:  # most of these keys no longer exist
            self._last_turn.clear()
        self._last_turn[cpu_accounts[0]] = self.proposed_entries
        entry = self._pop(cpu_accounts[0])
        included_accounts = cpu_accounts[:1]
        for cpu_account in cpu_accounts[1:]:
            part = self._queues[cpu_account][0]
            size_bytes = entry.size_bytes + part.size_bytes
            operations = entry.operations + part.operations
            if size_bytes > ENTRY_BYTES_MAX or operations > ENTRY_OPERATIONS_MAX:
                continue
            self._pop(cpu_account)
            entry.created_at = min(entry.created_at, part.created_at)
            entry.items += part.items
            entry.decoded += part.decoded
            entry.allowed_by += part.allowed_by
            entry.waiters += part.waiters
            entry.size_bytes = size_bytes
            entry.operations = operations
            included_accounts.append(cpu_account)
        self._subtract_waiting(entry)
        return entry, included_accounts

    def _pop(self, cpu_account: int) -> _Entry:
        queue = self._queues[cpu_account]
        if len(queue) == 1:
            del self._queues[cpu_account]
        return queue.popleft()

    def _propose(self, entry: _Entry, cpu_accounts: list[int]) -> None:
        clocks = self._command_clock.stamp()
        log_time_ms = self._log_clock.stamp()
        payload = codec.encode_batch(log_time_ms, entry.items, self.entry_version, clocks)
        number = self.proposed_entries
        if len(entry.decoded) == len(entry.items):
            batch = codec.Batch(self.entry_version, log_time_ms, tuple(entry.decoded), clocks)
            self._proposed[number] = payload, (batch, entry.allowed_by)
        self._in_flight += 1
        for cpu_account in cpu_accounts:
            self._in_flight_by_account[cpu_account] += 1
        waiters = entry.waiters
        proposed_at = self._env.clock.monotonic()
        self.proposed_entries += 1
        self.proposed_requests += len(waiters)
        self._requests_in_flight += len(waiters)

        def on_applied(results: Any, error: KvError | None) -> None:
            self._proposed.pop(number, None)
            self._in_flight -= 1
            for cpu_account in cpu_accounts:
                self._in_flight_by_account[cpu_account] -= 1
                if not self._in_flight_by_account[cpu_account]:
                    del self._in_flight_by_account[cpu_account]
            now = self._env.clock.monotonic()
            self.commit_times.observe(now - proposed_at)
            if now - entry.created_at >= SLOW_THRESHOLD_S:
                self._slow_requests.record_write(now - entry.created_at, entry.items)
            self._schedule()
            if error is not None:
                for request_id, reply in waiters:
                    reply(self._failure(request_id, error))
            else:
                for (request_id, reply), result in zip(waiters, results, strict=True):
                    reply(codec.Answer(request_id, Raw(result)))
            self._requests_in_flight -= len(waiters)
            self._record_completed(len(waiters))
            if self._on_idle is not None and not self._in_flight:
                on_idle, self._on_idle = self._on_idle, None
                on_idle()

        self._raft.propose(payload, on_applied)

    def _hold(self) -> None:
        """Retry shortly while the leader cannot propose. Reject queued requests on timeout, or on a follower."""
        now = self._env.clock.monotonic()
        if self._held_since is None:
            self._held_since = now
        if not self._raft.is_leader:
            self._reject_waiting(not_leader_error(self._raft))
        elif now - self._held_since >= _HOLD_TIMEOUT_S:
            self._reject_waiting(
                Unavailable(f"the leader could not accept writes for {_HOLD_TIMEOUT_S:g} s; try again")
            )
        elif not self._hold_timer.is_pending:
            self._hold_timer.start(_HOLD_POLL_INTERVAL_S, self._schedule)

    # --- queue accounting ---------------------------------------------------------------------------------------------

    def _should_shed(self, queue: deque[_Entry]) -> bool:
        fill_ratio = max(self._waiting_requests / WAITING_REQUESTS_HIGH, self._waiting_bytes / WAITING_BYTES_HIGH)
        return fill_ratio >= _LOAD_SHED_FRACTION and len(queue) == max(map(len, self._queues.values()))

    def _subtract_waiting(self, entry: _Entry) -> None:
        self._waiting_requests -= len(entry.waiters)
        self._waiting_bytes -= entry.size_bytes
        assert min(self._waiting_requests, self._waiting_bytes) >= 0, "the queue counters are negative"

    def _reject_waiting(self, error: KvError) -> None:
        self._held_since = None
        entries = [entry for queue in self._queues.values() for entry in queue]
        self._queues = {}
        for entry in entries:
            self._subtract_waiting(entry)
        self._update_backpressure()
        for entry in entries:
            for request_id, reply in entry.waiters:
                reply(self._failure(request_id, error))
        self._record_completed(sum(len(entry.waiters) for entry in entries))

    def _update_backpressure(self) -> None:
        if self._backpressure:
            if self._waiting_requests <= WAITING_REQUESTS_LOW and self._waiting_bytes <= WAITING_BYTES_LOW:
                self._backpressure = False
                self._on_pressure(False)
        elif self._waiting_requests >= WAITING_REQUESTS_HIGH or self._waiting_bytes >= WAITING_BYTES_HIGH:
            self._backpressure = True
            self._on_pressure(True)
