"""Serves linearizable and local reads.

- A **linearizable** read must see every write acknowledged before it, so it waits for a *barrier*: Raft's ReadIndex
  (`read_index`). All reads in one loop iteration share a barrier. While `ROUNDS_MAX` barriers are in flight, new reads
  wait for the next one. A read never uses a barrier that started before it arrived.
- A **local** read is served directly from this replica. If the client has already seen a later revision, the read waits
  up to `CATCH_UP_TIMEOUT_S` for the replica to catch up. If even the leader lacks that revision, the disks may have
  been rolled back, and the read is upgraded to linearizable to return the latest state.

A read is authorised against the state that it reads, so a revocation applies to every later linearizable read.

Ready reads are served in batches so that their records can be prefetched together. To keep heartbeats on time, a batch
yields to the event loop after `SLICE_READS` reads, `SLICE_BYTES` of results or `SLICE_S`. A single read that outlasts a
slice continues in `long_reads.py`.

Reads on a congested connection are postponed. The number of pending reads is bounded, with a fair share per access key,
and excess reads fail with `overloaded`. Keys are served round robin, and wait while they are over their fair share of
time (`TimeShares`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.raft.node import RaftNode
from kvstore.server.reads.backup_followers import BackupFollowers
from kvstore.server.reads.exports import Exports
from kvstore.server.reads.long_reads import Job, LongReads
from kvstore.server.requests.replies import (
    ClientConnection,
    Reply,
    error_response,
    fair_share_error,
    read_error,
    shutdown_error,
)
from kvstore.server.requests.slow_requests import SLOW_THRESHOLD_S, SlowRequests
from kvstore.shares import ADMINS, FairQueue, TimeShares, Usage
from kvstore.state.access.keys import NOBODY
from kvstore.state.machine import Machine
from kvstore.state.ranges import is_multi_get
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown

# Two allow the next barrier to start while one is in flight. With more, each would serve fewer reads.
ROUNDS_MAX = 2
# The in-flight limit of 16 connections, or about 10 MiB.
PENDING_READS_MAX = 65_536
# How long a local read waits for a revision. A healthy replica lags by at most one heartbeat (100 ms), and the client
# of a slower one is better served by another node.
CATCH_UP_TIMEOUT_S = 0.15
_CATCH_UP_POLL_INTERVAL_S = 0.05
# Each limit is about 5 ms of work: serving reads at 5 to 10 us each, or copying large results.
SLICE_READS = 512
SLICE_BYTES = 4 * 1024 * 1024
# Covers reads that scan many records but return little, such as counts.
SLICE_S = 0.005
# Reads that only return one page, and never need slicing.
_SHORT_READS = frozenset(
    {model.DescribeLease, model.ListLeases, model.ListAccess, model.ListRevoked, model.Export, model.Report}
)


class PendingRead(NamedTuple):
    """A validated read and its connection. Its time is charged to `cpu_account`.

    With `at_state_time`, commands run at the time of the last entry, which must have been proposed after the read
    arrived.
    """

    id: int
    request: model.Read
    reply: Reply
    connection: ClientConnection | None
    share_owner: int = ADMINS
    cpu_account: int = ADMINS
    at_state_time: bool = False


class _RevisionWaiter(NamedTuple):
    read: PendingRead
    min_revision: int
    deadline: float


class Reads:
    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        machine: Machine,
        failure: Callable[[int, KvError], codec.Failure],
        log_time_ms: Callable[[], int],
        command_time_ms: Callable[[], int | None],
        report: Callable[[int], model.NodeReport],
        slow_requests: SlowRequests,
        time_shares: TimeShares,
        cluster_id: str = "",
    ) -> None:
        """`log_time_ms` and `command_time_ms` return the current times.

        `report(credential_id)` builds the node's report.
        """
        self._report = report
        self._slow_requests = slow_requests
        self._cluster_id = cluster_id
        self._env = env
        self._log_time_ms = log_time_ms
        self._command_time_ms = command_time_ms
        self._raft = raft
        self._machine = machine
        self._failure = failure
        self._exports = Exports(env, machine)
        self.long_reads = LongReads(env, machine, time_shares)
        self._time_shares = time_shares
        self._throttled: list[PendingRead] = []  # ready, but their keys are over their time share
        self.followers = BackupFollowers(env.clock, machine)
        self._next_round: list[PendingRead] = []
        self._rounds_in_flight = 0
        self._in_flight = 0
        self._is_round_scheduled = False
        self._ready: FairQueue[PendingRead] = FairQueue()
        self._usage = Usage()
        self._is_serve_scheduled = False
        self._revision_waiters: list[_RevisionWaiter] = []
        self._lowest_awaited_revision = 0
        self._catch_up_timer = Countdown(env.scheduler.call_later)
        self._is_stopped = False

    @property
    def waiting(self) -> int:
        ready = len(self._ready) + len(self._throttled)
        return len(self._next_round) + self._in_flight + ready + len(self._revision_waiters) + self.long_reads.waiting

    def linearizable(self, read: PendingRead) -> None:
        if self._reject_if_full(read):
            return
        self._next_round.append(read)
        if not self._is_round_scheduled and self._rounds_in_flight < ROUNDS_MAX:
            self._is_round_scheduled = True
            self._env.scheduler.call_soon(self._start_round)

    def local(self, read: PendingRead, min_revision: int) -> None:
        if self._reject_if_full(read):
            return
        if self._machine.revision >= min_revision:
            # Batch it with the other reads that arrive in this loop iteration.
            self._ready.append(read)
            self._serve_soon()
            return
        deadline = self._env.clock.monotonic() + CATCH_UP_TIMEOUT_S
        self._lowest_awaited_revision = (
            min(min_revision, self._lowest_awaited_revision) if self._revision_waiters else min_revision
        )
        self._revision_waiters.append(_RevisionWaiter(read, min_revision, deadline))
        if not self._catch_up_timer.is_pending:
            self._catch_up_timer.start(_CATCH_UP_POLL_INTERVAL_S, self._expire_revision_waiters)

    def applied(self) -> None:
        """Serve the reads whose minimum revision has now been applied."""
        if not self._revision_waiters:
            return
        revision = self._machine.revision
        if revision < self._lowest_awaited_revision:
            return
        ready = [entry.read for entry in self._revision_waiters if entry.min_revision <= revision]
        self._revision_waiters = [entry for entry in self._revision_waiters if entry.min_revision > revision]
        self._lowest_awaited_revision = min((entry.min_revision for entry in self._revision_waiters), default=0)
        self._enqueue(ready)

    def stop(self) -> None:
        """Reject all pending reads. The object cannot be used afterwards."""
        self._is_stopped = True
        self._exports.stop()
        self.long_reads.stop(shutdown_error())
        waiting = [*self._next_round, *self._ready, *self._throttled, *(entry.read for entry in self._revision_waiters)]
        self._next_round = []
        self._throttled = []
        self._revision_waiters = []
        self._ready.clear()
        self._catch_up_timer.stop()
        self._reject(waiting, shutdown_error())

    def _start_round(self) -> None:
        self._is_round_scheduled = False
        if not self._next_round:
            return
        reads, self._next_round = self._next_round, []
        self._rounds_in_flight += 1
        self._in_flight += len(reads)
        started_at = self._env.clock.monotonic()

        def on_barrier(error: KvError | None) -> None:
            self._rounds_in_flight -= 1
            self._in_flight -= len(reads)
            self._record_if_slow(reads[0], started_at, len(reads))
            if self._next_round and not self._is_round_scheduled:
                self._is_round_scheduled = True
                self._env.scheduler.call_soon(self._start_round)
            if error is None:
                self._enqueue(reads)
            else:
                for read in reads:
                    self._usage.add(read.share_owner, -1)
                self._reject(reads, error)

        self._raft.read_index(on_barrier)

    def _enqueue(self, reads: list[PendingRead]) -> None:
        self._ready.extend(reads)
        if not self._is_serve_scheduled:
            self._serve()

    def _serve(self) -> None:
        """Serve ready reads in order, for one time slice."""
        self._is_serve_scheduled = False
        ready = self._ready
        time_shares = self._time_shares
        cpu_account = next(iter(ready)).cpu_account if ready else ADMINS
        started_at = time_shares.now()
        deadline = started_at + SLICE_S
        served_bytes = 0
        count = min(len(ready), SLICE_READS)
        if count > 1:
            self._prefetch(count)
        for _ in range(count):
            read = ready.popleft()
            if time_shares.waiting and time_shares.must_wait(read.cpu_account, self._release_throttled):
                self._throttled.append(read)
                continue
            self._usage.add(read.share_owner, -1)
            if read.connection is not None and read.connection.congested:
                read.connection.postpone(partial(self._serve_postponed, read))
                continue
            if read.cpu_account != cpu_account:
                cpu_account, started_at = read.cpu_account, time_shares.charge_step(cpu_account, started_at)
            served_bytes += self._dispatch(read)
            if served_bytes >= SLICE_BYTES or time_shares.now() >= deadline:
                break
        time_shares.charge_step(cpu_account, started_at)
        if ready:
            self._serve_soon()

    def _release_throttled(self) -> None:
        self._ready.extend(self._throttled)
        self._throttled.clear()
        self._serve_soon()

    def _serve_soon(self) -> None:
        if not self._is_serve_scheduled:
            self._is_serve_scheduled = True
            self._env.scheduler.call_soon(self._serve)

    def _prefetch(self, count: int) -> None:
        # Any error will recur in the read that needs the record, which reports it to the client.
        with suppress(OSError):
            self._machine.reader.prefetch([read.request for read in islice(self._ready, count)])

    def _serve_postponed(self, read: PendingRead) -> None:
        """Serve a read that was postponed by congestion. After `stop`, reject it, because the state may be stale."""
        if self._is_stopped:
            self._reject([read], shutdown_error())
        else:
            self._dispatch(read)

    def _dispatch(self, read: PendingRead) -> int:
        """Serve a read. Return the size of its result, or 0 if it may be long and was handed to `LongReads`."""
        request = read.request
        if (
            (type(request) is model.Range and request.end is None)
            or type(request) in _SHORT_READS
            or is_multi_get(request)
        ):
            return self._respond(read)
        self._usage.add(read.share_owner)
        started_at = self._env.clock.monotonic()
        job = Job(
            partial(self._run_long, read, started_at),
            partial(self._fail_long, read, started_at),
            cpu_account=read.cpu_account,
        )
        self.long_reads.run(read.connection, job)
        return 0

    def _run_long(self, read: PendingRead, started_at: float) -> None:
        if read.connection is not None and read.connection.congested:
            read.connection.postpone(partial(self._serve_postponed, read))
        else:
            self._respond(read)
            self._record_if_slow(read, started_at)
        self._usage.add(read.share_owner, -1)

    def _fail_long(self, read: PendingRead, started_at: float, error: KvError) -> None:
        self._record_if_slow(read, started_at)
        self._usage.add(read.share_owner, -1)
        read.reply(error_response(read.id, error) if isinstance(error, Refused) else self._failure(read.id, error))

    def _record_if_slow(self, read: PendingRead, started_at: float, batch_size: int = 1) -> None:
        seconds = self._env.clock.monotonic() - started_at
        if seconds >= SLOW_THRESHOLD_S:
            credential_id = NOBODY if read.connection is None else read.connection.credential_id
            self._slow_requests.record_read(seconds, read.request, credential_id, batch_size)

    def _respond(self, read: PendingRead) -> int:
        """Execute a read, send the response, and return the size of the result."""
        request = read.request
        credential_id = NOBODY if read.connection is None else read.connection.credential_id
        is_command_batch = type(request) is model.RunCommands  # its commands are authorised as they run
        rejection = None if is_command_batch else self._machine.reader.authorize_read(request, credential_id)
        if rejection is not None:
            read.reply(codec.Answer(read.id, Raw(rejection)))
            return len(rejection)
        try:
            if type(request) is model.Range:
                result = self._machine.reader.read(request)
            elif type(request) is model.RunCommands:
                now_ms = 0 if read.at_state_time else self._command_time_ms()
                bounds = self._raft.clocks.real_time()
                latest_ms = bounds and bounds.high_ms
                result = self._machine.reader.run_commands(request, credential_id, now_ms, latest_ms, self._cluster_id)
            elif type(request) is model.DescribeLease:
                result = self._machine.reader.read(request, self._log_time_ms())
            elif type(request) is model.Report:
                result = codec.encode_result(self._report(credential_id))
            elif type(request) is model.ListIndexes:
                result = self._machine.reader.list_indexes(credential_id)
            elif type(request) is model.GetOnce:
                result = self._machine.reader.get_once(request, credential_id)
            elif type(request) is model.Export:
                result = self._exports.read(request, read.share_owner)
            elif type(request) is model.ReadChanges:
                self.followers.record_poll(request)
                result = self._machine.reader.changes_page(request, self._env.clock.wall_ms(), self._log_time_ms())
            else:
                result = self._machine.reader.read(request)
        except Unavailable as error:
            read.reply(self._failure(read.id, error))
            return 0
        except OSError as error:  # the disk failed
            read.reply(self._failure(read.id, read_error(error)))
            return 0
        read.reply(codec.Answer(read.id, Raw(result)))
        return len(result)

    def _reject_if_full(self, read: PendingRead) -> bool:
        """Reject the read and return True if there is no capacity for it. Otherwise, count it as pending."""
        if self._usage.allows(PENDING_READS_MAX, read.share_owner):
            self._usage.add(read.share_owner)
            return False
        overloaded = Unavailable(f"{PENDING_READS_MAX} reads are already waiting; try again", code="overloaded")
        self._reject([read], overloaded if read.share_owner == ADMINS else fair_share_error("pending reads"))
        return True

    def _reject(self, reads: list[PendingRead], error: KvError) -> None:
        for read in reads:
            read.reply(self._failure(read.id, error))

    def _expire_revision_waiters(self) -> None:
        now = self._env.clock.monotonic()
        expired = [entry for entry in self._revision_waiters if entry.deadline <= now]
        if expired:
            self._revision_waiters = [entry for entry in self._revision_waiters if entry.deadline > now]
            revision = self._machine.revision
            for entry in expired:
                self._usage.add(entry.read.share_owner, -1)
                if self._raft.is_leader:
                    self.linearizable(entry.read)
                    continue
                message = (
                    f"this replica is at revision {revision}, but the read requires {entry.min_revision}; use another "
                    "node"
                )
                entry.read.reply(self._failure(entry.read.id, Unavailable(message)))
        if self._revision_waiters:
            self._catch_up_timer.start(_CATCH_UP_POLL_INTERVAL_S, self._expire_revision_waiters)
