"""Group commit: packs concurrent writes into log entries, and sends each client its response.

All writes that arrive while an entry is in flight go into the next one. They share one encoding, one fsync of the log,
and one round trip. A single write on an idle node waits only for the end of the loop iteration.

Rules
- An entry is closed when it has `ENTRY_BYTES_MAX` or `ENTRY_OPERATIONS_MAX`. A larger request gets an entry of its own.
  At most `IN_FLIGHT_MAX` entries are in flight.
- Each access key has its own queue, and another one for its keep-alives. The queues get the first place in an entry
  round robin, because only the first request is sure to get its budget (`state/budget.py`). The costly requests of one
  access key therefore cannot starve the others.
- A queue waits while its access key is over its fair share of time (`TimeShares`). After a costly entry, it may have
  only one entry in flight.
- The state machine returns one encoded result for each request, in order, so the position identifies the client.
- Every request gets exactly one response: its result, or a `Failure`. A `Failure` says that the request surely took no
  effect, unless its code is `outcome_unknown`.
- The queues are bounded. When they are long, backpressure stops the listeners from reading (`on_pressure`). When they
  are full, further requests are refused (`overloaded`).
- The state machine gets the decoded requests of each proposed entry, so the leader decodes them only once
  (`state/entries.py`).

There is no task and no future for each request: only a list of requests, a list of waiting clients, and one callback
for each entry. The batcher does not validate requests (the node has done it), and it never retries one.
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
from kvstore.server.requests.slow_requests import SLOW_S, SlowRequests
from kvstore.server.writes.log_clock import LogClock
from kvstore.shares import ADMINS, TimeShares, keep_alive_account
from kvstore.state.access.keys import NOBODY, NODE
from kvstore.state.access.rights import Rights
from kvstore.state.entries import ProposedEntries
from kvstore.state.extension import CommandClock
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown
from kvstore.system.timing.meters import Meter

# Large enough that framing and syncing cost almost nothing for each request. Small enough to send and sync an entry in
# a few milliseconds, so that no follower waits long for it.
ENTRY_BYTES_MAX = 1024 * 1024
# An operation takes about 20 us to apply, so an entry takes about 10 ms. Its first response is sent only after its last
# request is applied, and some steps cannot pause: to decode it, to read its keys, to write it, and to respond.
ENTRY_OPERATIONS_MAX = 512
# One entry is synced, one is sent, one is applied, and one is next. With more, each would only be smaller.
IN_FLIGHT_MAX = 4
# The largest size of a request in an entry, without its own bytes: session, sequence number, and heads of arrays.
_ITEM_OVERHEAD_BYTES = 32
# A decoded request may take twenty times the memory of its bytes. So if more than this waits, further requests wait
# only as bytes, and their entries are decoded when they are applied. The entries in flight come on top.
DECODED_BYTES_MAX = ENTRY_BYTES_MAX

# Reading stops when about a second of work waits. One client, or one access key, cannot have so much in flight.
WAITING_REQUESTS_HIGH, WAITING_REQUESTS_LOW = 32_768, 16_384
WAITING_BYTES_HIGH, WAITING_BYTES_LOW = 16 * ENTRY_BYTES_MAX, 8 * ENTRY_BYTES_MAX
# After they were told to stop, the connections may still pass on what they have read: up to 256 KiB each.
WAITING_REQUESTS_MAX = 4 * WAITING_REQUESTS_HIGH
WAITING_BYTES_MAX = 64 * ENTRY_BYTES_MAX
# Above this fraction of the `_HIGH` limits, the longest queue takes no further entry, even that of an admin key. So one
# throttled access key cannot stop the reading for all. The rest has room for two of the largest requests.
_CROWDED = 3 / 4

# A leader may be unable to take proposals for a moment: during a leadership transfer, or until its first entry is
# committed. Requests wait for this time. It is longer than a transfer may take, and shorter than the default timeout of
# a client.
_HOLD_S = 3.0
_HOLD_POLL_S = 0.01


def _operations_in(request: model.Mutation) -> int:
    """Return how many operations a request names: a measure of the time to apply it, at least 1.

    Nested transactions and ranges count as one. Their work is counted, and cut into slices, when they are applied.
    """
    if type(request) is model.Txn:
        return 1 + len(request.compare) // 2 + max(len(request.success), len(request.failure))
    if type(request) is model.RunCommands:
        return max(1, sum(len(block.commands) for block in request.blocks))
    return 1


def _queue_of(request: model.Mutation, account: int) -> int:
    """Return the queue for a write that this access key has sent (`Access.account`)."""
    kind = type(request)
    return keep_alive_account(account) if kind is model.KeepLease or kind is model.KeepSession else account


class _Entry:
    """Requests that travel together, and the clients that wait for them. `decoded` and `allowed_by` may lack some."""

    __slots__ = ("allowed_by", "began", "decoded", "items", "operations", "size_bytes", "waiters")

    def __init__(self, began: float) -> None:
        self.began = began
        self.items: list[codec.RawBatchItem | codec.RawActorItem] = []
        self.decoded: list[codec.BatchItem] = []
        self.allowed_by: list[Rights | None] = []
        self.waiters: list[tuple[int, Reply]] = []
        self.size_bytes = self.operations = 0


class Batcher:
    """Each node has one. `submit` takes a validated write. The response comes later on the loop, through `reply`."""

    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        proposed: ProposedEntries,
        log_clock: LogClock,
        command_clock: CommandClock,
        failure: Callable[[int, KvError], codec.Failure],
        on_pressure: Callable[[bool], None],
        slow: SlowRequests,
        time: TimeShares,
    ) -> None:
        """`failure(id, error)` makes the response for an error. It adds the leader's address if that helps."""
        self._env = env
        self._raft = raft
        self._proposed = proposed
        self._log_clock = log_clock
        self._command_clock = command_clock
        self._failure = failure
        self._on_pressure = on_pressure
        self._slow = slow
        self._queues: dict[int, deque[_Entry]] = {}  # by access key. Never empty; the last entry takes new writes
        self._first_in: dict[int, int] = {}  # by caller: the number of the last entry in which it was first
        self._time = time
        self._under_way = time.in_flight  # entries by caller
        self._in_flight = 0
        self._waiting_requests = 0
        self._waiting_bytes = 0
        self._proposed_open = self._completed = 0  # requests
        self._barriers: deque[tuple[int, Callable[[], None]]] = deque()  # each with the `_completed` that it waits for
        self._backpressure = False
        self._is_scheduled = False
        self._held_since: float | None = None
        self._holding = Countdown(env.scheduler.call_later)
        self._stopping: Unavailable | None = None
        self._on_idle: Callable[[], None] | None = None
        self.commit_times = Meter()
        """How long entries took from the proposal to the responses, whatever these were."""
        self.proposed_entries = self.proposed_requests = 0
        self.entry_version = versions.OLDEST
        """The version that new entries carry (`versions.py`)."""

    @property
    def waiting(self) -> int:
        """The number of requests that are not proposed yet."""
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
        actor: int = NOBODY,
        account: int = ADMINS,
        allowed_by: Rights | None = None,
    ) -> None:
        """Take a write that was validated before. `mutation` must be what its request decodes to.

        `actor` is who sent it (`state/access/keys.py`), and `account` is whose queue it joins (`Access.account`).
        `allowed_by` are the rights for which `Machine.authorize_write` has found no refusal.
        """
        if self._stopping is not None:
            reply(self._failure(write.id, self._stopping))
            return
        size = len(write.request) + _ITEM_OVERHEAD_BYTES
        if self._waiting_requests >= WAITING_REQUESTS_MAX or self._waiting_bytes + size > WAITING_BYTES_MAX:
            waiting = f"{self._waiting_requests} writes of {self._waiting_bytes} bytes wait already"
            reply(self._failure(write.id, Unavailable(f"{waiting}; try again in a moment", code="overloaded")))
            return
        caller, operations = _queue_of(mutation, account), _operations_in(mutation)
        queue = self._queues.get(caller)
        if queue is None:
            queue = self._queues[caller] = deque([_Entry(self._env.clock.monotonic())])
        entry = queue[-1]
        if entry.items and (
            entry.size_bytes + size > ENTRY_BYTES_MAX or entry.operations + operations > ENTRY_OPERATIONS_MAX
        ):
            if caller != ADMINS and self._is_crowding(queue):
                reply(self._failure(write.id, fair_share_error("pending writes")))
                return
            queue.append(entry := _Entry(self._env.clock.monotonic()))
        session, seq, acked_below, request = write.session, write.seq, write.acked_below, write.request
        if actor:
            entry.items.append(codec.RawActorItem(session, seq, acked_below, request, actor))
        else:
            entry.items.append(codec.RawBatchItem(session, seq, acked_below, request))
        if self._waiting_bytes + size <= DECODED_BYTES_MAX:
            entry.decoded.append(codec.BatchItem(session, seq, acked_below, mutation, actor))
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

    def submit_own(self, mutation: model.Mutation, reply: Reply) -> None:
        """Take a write of this node itself. It has no session."""
        encoded = codec.encode_request(mutation)
        self.submit(codec.Write(0, 0, 0, 0, Raw(encoded)), codec.decode_mutation(encoded), reply, NODE)

    def after_earlier_writes(self, work: Callable[[], None]) -> None:
        """Call `work` when as many writes have completed as are pending now. That may be at once. If only the
        writes of throttled access keys are left, call it without them."""
        self._barriers.append((self._completed + self._proposed_open + self._waiting_requests, work))
        self._note_completed(0)
        self._schedule()

    def _note_completed(self, requests: int) -> None:
        self._completed += requests
        while self._barriers and self._barriers[0][0] <= self._completed:
            self._barriers.popleft()[1]()

    def leadership_changed(self, leading: bool) -> None:
        """Refuse all waiting requests if this node no longer leads. Consensus completes those that were proposed."""
        if leading:
            self._schedule()
        else:
            self._refuse_waiting(not_leader_error(self._raft))

    def stop(self, on_idle: Callable[[], None]) -> None:
        """Refuse waiting and later requests. Calls `on_idle()` when no entry is in flight."""
        self._stopping = shutdown_error()
        self._refuse_waiting(self._stopping)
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
        """Propose the waiting requests, as far as more entries may be in flight."""
        self._is_scheduled = False
        if not self._waiting_requests:
            return
        if not self._raft.accepting or not self._log_clock.is_known:
            self._hold()
            return
        self._held_since = None
        while self._in_flight < IN_FLIGHT_MAX and self._raft.accepting and (callers := self._next_callers()):
            self._propose(*self._take(callers))
        while self._barriers and not self._in_flight and self._queues.keys() <= self._time.waiting.keys():
            self._barriers.popleft()[1]()
        self._update_backpressure()

    def _next_callers(self) -> list[int]:
        """Return the callers whose requests may go into the next entry, in order."""
        callers = list(self._queues)
        if callers and (self._in_flight or self._time.waiting):
            callers = list(filter(self._may_go, callers))
        if len(callers) > 1:
            callers.sort(key=lambda caller: self._first_in.get(caller, -1))
        return callers

    def _may_go(self, caller: int) -> bool:
        time = self._time
        return not (time.must_wait(caller, self._schedule) or (caller in self._under_way and time.is_costly(caller)))

    def _take(self, callers: list[int]) -> tuple[_Entry, list[int]]:
        """Join the first entries of these queues, as far as they fit. Returns the entry, and the callers in it."""
        if len(self._first_in) > 4 * model.ACCESS_KEYS_MAX:  # most of these keys were removed
            self._first_in.clear()
        self._first_in[callers[0]] = self.proposed_entries
        entry, taken = self._pop(callers[0]), callers[:1]
        for caller in callers[1:]:
            part = self._queues[caller][0]
            size_bytes, operations = entry.size_bytes + part.size_bytes, entry.operations + part.operations
            if size_bytes > ENTRY_BYTES_MAX or operations > ENTRY_OPERATIONS_MAX:
                continue
            self._pop(caller)
            entry.began = min(entry.began, part.began)
            entry.items += part.items
            entry.decoded += part.decoded
            entry.allowed_by += part.allowed_by
            entry.waiters += part.waiters
            entry.size_bytes, entry.operations = size_bytes, operations
            taken.append(caller)
        self._forget_waiting(entry)
        return entry, taken

    def _pop(self, caller: int) -> _Entry:
        queue = self._queues[caller]
        if len(queue) == 1:
            del self._queues[caller]
        return queue.popleft()

    def _propose(self, entry: _Entry, callers: list[int]) -> None:
        clocks, log_time_ms = self._command_clock.stamp(), self._log_clock.stamp()
        payload = codec.encode_batch(log_time_ms, entry.items, self.entry_version, clocks)
        number = self.proposed_entries
        if len(entry.decoded) == len(entry.items):
            batch = codec.Batch(self.entry_version, log_time_ms, tuple(entry.decoded), clocks)
            self._proposed[number] = payload, (batch, entry.allowed_by)
        self._in_flight += 1
        for caller in callers:
            self._under_way[caller] += 1
        waiters = entry.waiters
        proposed_at = self._env.clock.monotonic()
        self.proposed_entries += 1
        self.proposed_requests += len(waiters)
        self._proposed_open += len(waiters)

        def applied(results: Any, error: KvError | None) -> None:
            self._proposed.pop(number, None)
            self._in_flight -= 1
            for caller in callers:
                self._under_way[caller] -= 1
                if not self._under_way[caller]:
                    del self._under_way[caller]
            now = self._env.clock.monotonic()
            self.commit_times.observe(now - proposed_at)
            if now - entry.began >= SLOW_S:
                self._slow.record_write(now - entry.began, entry.items)
            self._schedule()
            if error is not None:
                for request_id, reply in waiters:
                    reply(self._failure(request_id, error))
            else:
                for (request_id, reply), result in zip(waiters, results, strict=True):
                    reply(codec.Answer(request_id, Raw(result)))
            self._proposed_open -= len(waiters)
            self._note_completed(len(waiters))
            if self._on_idle is not None and not self._in_flight:
                on_idle, self._on_idle = self._on_idle, None
                on_idle()

        self._raft.propose(payload, applied)

    def _hold(self) -> None:
        """Let requests wait for a moment if this node leads but cannot propose. If it does not lead, refuse them."""
        now = self._env.clock.monotonic()
        if self._held_since is None:
            self._held_since = now
        if not self._raft.is_leader:
            self._refuse_waiting(not_leader_error(self._raft))
        elif now - self._held_since >= _HOLD_S:
            self._refuse_waiting(Unavailable(f"the leader took no write for {_HOLD_S:g} s; try again"))
        elif not self._holding.runs:
            self._holding.start(_HOLD_POLL_S, self._schedule)

    # --- the queue ----------------------------------------------------------------------------------------------------

    def _is_crowding(self, queue: deque[_Entry]) -> bool:
        """Return whether this is the longest queue, and the node would soon stop reading from all clients."""
        filled = max(self._waiting_requests / WAITING_REQUESTS_HIGH, self._waiting_bytes / WAITING_BYTES_HIGH)
        return filled >= _CROWDED and len(queue) == max(map(len, self._queues.values()))

    def _forget_waiting(self, entry: _Entry) -> None:
        self._waiting_requests -= len(entry.waiters)
        self._waiting_bytes -= entry.size_bytes
        assert min(self._waiting_requests, self._waiting_bytes) >= 0, "the batcher lost count"

    def _refuse_waiting(self, error: KvError) -> None:
        self._held_since = None
        entries = [entry for queue in self._queues.values() for entry in queue]
        self._queues = {}
        for entry in entries:
            self._forget_waiting(entry)
        self._update_backpressure()
        for entry in entries:
            for request_id, reply in entry.waiters:
                reply(self._failure(request_id, error))
        self._note_completed(sum(len(entry.waiters) for entry in entries))

    def _update_backpressure(self) -> None:
        if self._backpressure:
            if self._waiting_requests <= WAITING_REQUESTS_LOW and self._waiting_bytes <= WAITING_BYTES_LOW:
                self._backpressure = False
                self._on_pressure(False)
        elif self._waiting_requests >= WAITING_REQUESTS_HIGH or self._waiting_bytes >= WAITING_BYTES_HIGH:
            self._backpressure = True
            self._on_pressure(True)
