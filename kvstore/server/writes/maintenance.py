"""The leader's background tasks.

The leader expires sessions, leases and secrets, compacts MVCC history, raises the cluster version once all members
support a newer one, and creates admin keys for operators. Each task is a log entry, so all nodes perform it at the same
point; this module only decides when to propose it. It checks once a second, and keeps at most one task of each kind in
flight.

On the same timer, every node polls the voters' clocks (`raft/clocks.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from kvstore.protocol import codec, model, versions
from kvstore.raft.node import RaftNode
from kvstore.server.access.admin_keys import AdminKeys
from kvstore.server.reads.backup_followers import BackupFollowers
from kvstore.server.writes.batcher import Batcher
from kvstore.server.writes.log_clock import LogClock
from kvstore.state.machine import Machine
from kvstore.system.env import Environment, Log
from kvstore.system.timing.countdown import Countdown

# Sessions and leases may outlive their expiry by this much. A check takes microseconds.
_CHECK_INTERVAL_S = 1.0
# A new leader checks sooner, because a new cluster may be rejecting clients until its first admin key exists.
_INITIAL_DELAY_S = 0.1

_RAISE_VERSION_TASK = "raising the cluster's version"


async def _wait_for_callback(start: Callable[[Callable[[object], None]], None]) -> object:
    """Call `start(done)`, and return the value that it passes to `done`."""
    results: asyncio.Queue[object] = asyncio.Queue()  # unlike a future, this accepts a result after a cancellation
    start(results.put_nowait)
    return await results.get()


class Maintenance:
    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        machine: Machine,
        log_clock: LogClock,
        batcher: Batcher,
        log: Log,
        admin_keys: AdminKeys,
        followers: BackupFollowers,
    ) -> None:
        self._env = env
        self._raft = raft
        self._machine = machine
        self._log_clock = log_clock
        self._batcher = batcher
        self._log = log
        self._admin_keys = admin_keys
        self._followers = followers
        self._countdown = Countdown(env.scheduler.call_later)
        self._in_flight: set[str] = set()

    def start(self) -> None:
        self._countdown.start(_INITIAL_DELAY_S, self._tick)

    def on_elected(self) -> None:
        """Queue a raise of the cluster version, if possible, before any client can submit a write."""
        version = self._raise_version()
        if version and self._raft.term == 1:  # the first entry of a new cluster, so no entry needs an older version
            self._batcher.entry_version = version
        if self._countdown.is_pending:
            self.start()

    def stop(self) -> None:
        self._countdown.stop()

    @property
    def is_raising_version(self) -> bool:
        return _RAISE_VERSION_TASK in self._in_flight

    async def expire_overdue_leases(self) -> None:
        """Wait until the log is replayed and no lease is overdue, or until this node turns out to be unable to write.

        If there are leases, at least one entry is written, so that the next downtime is measured from no earlier.
        """
        if await _wait_for_callback(self._raft.read_index) is not None:
            return
        is_due = self._machine.has_leases
        while is_due:
            response = await _wait_for_callback(partial(self._batcher.submit_internal, model.ExpireLeases()))
            is_due = isinstance(response, codec.Answer) and self._machine.lease_expiry_due(self._log_clock.now_ms())

    def _tick(self) -> None:
        self._countdown.start(_CHECK_INTERVAL_S, self._tick)
        self._raft.clocks.poll()
        if self._raft.accepting:
            self._raise_version()
            self._expire_leases()
            now_ms = self._log_clock.now_ms()
            if self._machine.log_time_due(now_ms):
                self._propose("recording log time", model.ExpireLeases())  # only expires leases that are due
            self._expire_sessions()
            revision = self._machine.compaction_due(now_ms)
            if revision is not None and not self._followers.should_delay_compaction(revision):
                self._propose("compacting history", model.Compact(revision))
            self._maintain_access_keys()

    def _raise_version(self) -> int:
        """Propose the highest version that all members support and return it, or return 0 if it is in effect."""
        common_version = min(self._raft.status().common_version, versions.VERSION)
        if common_version <= self._machine.version:
            return 0
        self._propose(_RAISE_VERSION_TASK, model.RaiseVersion(common_version))
        return common_version

    def _maintain_access_keys(self) -> None:
        access = self._machine.access
        create_key = self._admin_keys.pending_request(access)
        if create_key is not None:
            self._propose("creating an admin key", create_key)
        expire_secret = access.secret_expiry_request(self._log_clock.now_ms())
        if expire_secret is not None:
            self._propose("expiring a secret", expire_secret)

    def _expire_leases(self) -> None:
        """Expire the leases that are due, with back-to-back entries if one is not enough."""
        if self._raft.accepting and self._machine.lease_expiry_due(self._log_clock.now_ms()):
            self._propose("expiring leases", model.ExpireLeases(), self._expire_leases)

    def _expire_sessions(self) -> None:
        if self._raft.accepting and self._machine.expiry_due(self._log_clock.now_ms()):
            self._propose("expiring sessions", model.ExpireSessions(), self._expire_sessions)

    def _propose(self, task: str, request: model.Mutation, repeat: Callable[[], None] | None = None) -> None:
        if task in self._in_flight:
            return
        self._in_flight.add(task)

        def done(response: codec.ServerFrame) -> None:
            self._in_flight.discard(task)
            if task == _RAISE_VERSION_TASK:  # it may have failed
                self._batcher.entry_version = self._machine.version
            self._log_failure(task, response)
            if repeat is not None and isinstance(response, codec.Answer) and self._countdown.is_pending:
                self._env.scheduler.call_soon(repeat)

        self._batcher.submit_internal(request, done)

    def _log_failure(self, task: str, response: codec.ServerFrame) -> None:
        """Log a failed task, ignoring failures due to shutdown. The next check retries the task if it is still due."""
        if isinstance(response, codec.Failure) and self._countdown.is_pending:
            self._log.warning("maintenance_failed", task=task, code=response.code, message=response.message)
        elif isinstance(response, codec.Answer):
            result = codec.decode_result(response.result)
            if isinstance(result, model.ErrorResult):
                self._log.error("maintenance_refused", task=task, code=result.code, message=result.message)
