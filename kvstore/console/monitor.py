"""Monitoring of node status and recent cluster statistics.

    monitor = Monitor(store)
    task = asyncio.create_task(monitor.run())
    view = await monitor.view()

Twice a second, the monitor takes a sample by fetching each node's status and timing one read and one write. All of a
visitor's tabs share these samples. Sampling stops after `IDLE_TIMEOUT_S` without a viewer.

The write renews a lease that does not exist. Because this is detected only when the entry is applied, the request is
fully replicated like any other write, yet creates no record or revision and needs no write permission. It leaves only a
small log entry, which is trimmed as usual.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from itertools import pairwise
from typing import Final, Literal

from msgspec import Struct

from kvstore.client.admin.members import member_status, probe_quorum
from kvstore.client.client import Client
from kvstore.console.probes import Probe
from kvstore.protocol import defaults
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import LEASE_ID_MAX, Member, NodeStatus

SAMPLE_INTERVAL_S: Final = 0.5  # short enough to show an election, which takes about a second
SAMPLE_WINDOW_S: Final = 60.0  # node metrics cover longer periods
IDLE_TIMEOUT_S: Final = 180.0  # avoids a gap in the plots when a visitor leaves briefly
VIEW_TIMEOUT_S: Final = 1.5  # the first sample can take `_STATUS_TIMEOUT_S` plus `_RESPONSE_WAIT_S`
_STALE_AFTER_S: Final = 2 * SAMPLE_INTERVAL_S  # allows for one late sample
_RESPONSE_WAIT_S: Final = 0.3  # slower responses go into the next sample
_STATUS_TIMEOUT_S: Final = 0.7  # enough for a busy node, yet detects a dead one within two samples
_PROBE_TIMEOUT_S: Final = defaults.TIMEOUT_S  # the client default, so the plots show what applications see
_UNUSED_LEASE_ID: Final = LEASE_ID_MAX  # generated lease ids are lower

Role = Literal["leader", "follower", "candidate", "learner", "down"]
# Any other role means that the node's disk has failed or that it was removed, and is shown as down.
_ACTIVE_ROLES: Final[dict[str, Role]] = {role: role for role in ("leader", "follower", "candidate", "learner")}


class NodeView(Struct, frozen=True):
    """The monitor's view of one member.

    - `told`: the most recent status that it reported, if any.
    - `lag`: the number of committed entries that it is not known to have, or 0 if there is no leader.
    - `down_for_s`: the time since it was last seen working, or since monitoring started.
    - `problem`: why it is down or behind. May be empty.
    - `responds`: whether it responded to the last request. A node with a failed disk responds, but counts as down.
    """

    member: Member
    role: Role
    told: NodeStatus | None
    lag: int
    down_for_s: float
    problem: str
    responds: bool

    @property
    def name(self) -> str:
        return self.member.name


class Sample(Struct, frozen=True):
    """Statistics at Unix time `at_s`. A value is None if no response has arrived since the previous sample.

    - `writes_per_s`: the cluster-wide write rate, derived from the leader's revision.
    - `write_ms`, `read_ms`: the latency of a write and a linearizable read, as measured by this process.
    """

    at_s: float
    writes_per_s: float | None
    write_ms: float | None
    read_ms: float | None
    leader: str


class Election(Struct, frozen=True):
    """A leader change: `old` was last seen at Unix time `lost_s`, and `new` first seen `within_s` later."""

    lost_s: float
    old: str
    new: str
    within_s: float


class ClusterView(Struct, frozen=True):
    """The cluster's state as of the latest sample. `samples` are oldest first, and `stored_bytes` includes history.

    If no node responds, `error` holds the error code, and the other fields describe the last known state. If any node
    rejects the access key, `error` is `unauthenticated`.
    """

    cluster_id: str = ""
    leader: str = ""
    term: int = 0
    revision: int = 0
    nodes: list[NodeView] = []
    alarms: list[str] = []
    stored_bytes: int = 0
    samples: list[Sample] = []
    error: str = ""

    @property
    def elections(self) -> list[Election]:
        """The leader changes in the samples, oldest first."""
        pairs = pairwise(sample for sample in self.samples if sample.leader)
        return [Election(a.at_s, a.leader, b.leader, b.at_s - a.at_s) for a, b in pairs if a.leader != b.leader]


class Monitor:
    """Samples the cluster for one session while it has a viewer."""

    def __init__(self, store: Client) -> None:
        self._store = store
        self._view = ClusterView(error="timeout")
        self._sampled_at = self._viewed_at = float("-inf")
        self._has_viewer = asyncio.Event()
        self._next_sample = asyncio.Event()

    async def run(self) -> None:
        """Take samples until cancelled. Store errors are reported in the view rather than raised."""
        while True:
            await self._has_viewer.wait()
            async with asyncio.TaskGroup() as group:
                sampler = _Sampler(self._store, group)
                while (started_at := time.monotonic()) < self._viewed_at + IDLE_TIMEOUT_S:
                    self._view, self._sampled_at = await sampler.sample(), time.monotonic()
                    self._next_sample.set()
                    self._next_sample = asyncio.Event()
                    await asyncio.sleep(started_at + SAMPLE_INTERVAL_S - time.monotonic())
                self._has_viewer.clear()

    async def view(self) -> ClusterView:
        """Return the latest view. If it is stale, wait up to `VIEW_TIMEOUT_S` for a new one."""
        self._mark_viewed()
        if time.monotonic() - self._sampled_at > _STALE_AFTER_S:
            try:
                await asyncio.wait_for(self.changed(), VIEW_TIMEOUT_S)
            except TimeoutError:
                return ClusterView(error="timeout")
        return self._view

    async def changed(self) -> None:
        """Wait for the next sample."""
        self._mark_viewed()
        await self._next_sample.wait()

    def _mark_viewed(self) -> None:
        self._viewed_at = time.monotonic()
        self._has_viewer.set()


class _Node:
    def __init__(self, store: Client, member: Member) -> None:
        self.member = member
        self.probe = Probe(lambda: member_status(store, self.member, timeout=_STATUS_TIMEOUT_S))
        self._last_up_at = time.monotonic()

    @property
    def status(self) -> NodeStatus | None:
        return None if self.probe.error else self.probe.response

    def view(self, leader: NodeStatus | None) -> NodeView:
        member = self.member
        status = self.status
        last_status = self.probe.response
        role = _ACTIVE_ROLES.get(status.role, "down") if status is not None else "down"
        if role == "leader" and status is not leader:  # superseded by a newer term, so this status is stale
            role = "down" if self.probe.is_in_flight else "follower"
        if role != "down":
            self._last_up_at = self.probe.responded_at
        applied_index = last_status.applied_index if last_status is not None else 0
        lag = 0
        if leader is not None and leader.name != member.name:
            # Prefer the leader's match index, which is consistent with its commit index. A new leader has none for a
            # dead node, so fall back to what the node last applied.
            replicated_index = max(
                [applied_index, *(peer.match_index for peer in leader.peers if peer.name == member.name)]
            )
            lag = max(0, leader.commit_index - replicated_index)
        down_for_s = round(time.monotonic() - self._last_up_at, 1) if role == "down" else 0.0
        if status is not None:
            problem = status.storage_error or status.behind
        else:  # hide timeout messages, which list every node that the client tried
            is_silent = self.probe.error in ("", "timeout", "unavailable")
            problem = "Not responding." if is_silent else self.probe.message
        return NodeView(member, role, last_status, lag, down_for_s, problem, status is not None)


class _Sampler:
    """Takes the samples for one continuous period of viewing, running its requests in `group`."""

    def __init__(self, store: Client, group: asyncio.TaskGroup) -> None:
        self._store = store
        self._group = group
        self._any_node = Probe(lambda: store.status(timeout=_STATUS_TIMEOUT_S))
        self._read = Probe(lambda: probe_quorum(store, timeout=_PROBE_TIMEOUT_S))
        self._write = Probe(self._noop_write)
        self._nodes: dict[str, _Node] = {}
        self._latest_status: NodeStatus | None = None  # the most up-to-date status from any node
        self._last_revision: tuple[float, int] | None = None  # when the leader last responded, and its revision
        self._samples: deque[Sample] = deque(maxlen=round(SAMPLE_WINDOW_S / SAMPLE_INTERVAL_S))

    async def sample(self) -> ClusterView:
        if not self._statuses():
            await self._find_members()
        tasks = [self._read.start(self._group), self._write.start(self._group)]
        for node in self._nodes.values():
            task = node.probe.start(self._group)
            if not node.probe.error:  # do not wait for a node that is down
                tasks.append(task)
        await asyncio.wait(tasks, timeout=_RESPONSE_WAIT_S)

        statuses = self._statuses()
        newest_status = max(
            statuses, key=lambda status: (status.term, status.role == "leader", status.applied_index), default=None
        )
        leader = newest_status if newest_status is not None and newest_status.role == "leader" else None
        name = leader.name if leader is not None else ""
        if newest_status is not None:
            self._update_members(newest_status)
        statistics = self._writes_per_s(leader), self._write.take_latency_ms(), self._read.take_latency_ms()
        self._samples.append(Sample(time.time(), *statistics, name))
        samples = list(self._samples)
        latest = self._latest_status
        error = "" if statuses else self._any_node.error or "timeout"
        if any(node.probe.error == "unauthenticated" for node in self._nodes.values()):
            error = "unauthenticated"  # one rejection is enough, because a partitioned node may still accept the key
        if latest is None:
            return ClusterView(samples=samples, error=error)
        return ClusterView(
            cluster_id=latest.cluster_id,
            leader=name,
            term=latest.term,
            revision=latest.revision,
            nodes=[node.view(leader) for _, node in sorted(self._nodes.items())],
            alarms=sorted({alarm for status in statuses for alarm in _alarms(status)}),
            stored_bytes=latest.size_bytes,
            samples=samples,
            error=error,
        )

    def _statuses(self) -> list[NodeStatus]:
        return [status for node in self._nodes.values() if (status := node.status) is not None]

    async def _find_members(self) -> None:
        """Fetch the member list from any node. Only the first sample waits for the response."""
        task = self._any_node.start(self._group)
        if not self._samples:
            await task
        status, self._any_node.response = self._any_node.response, None
        if status is not None:
            self._update_members(status)

    def _update_members(self, status: NodeStatus) -> None:
        if self._latest_status is not None and self._latest_status.cluster_id != status.cluster_id:  # after a restore
            self._nodes = {}
            self._last_revision = None
        self._latest_status = status
        self._nodes = {m.name: self._nodes.get(m.name) or _Node(self._store, m) for m in status.members}
        for member in status.members:
            self._nodes[member.name].member = member

    def _writes_per_s(self, leader: NodeStatus | None) -> float | None:
        """Return the revisions per second between the leader's last two responses."""
        node = self._nodes.get(leader.name) if leader is not None else None
        if leader is None or node is None:
            return None
        previous, self._last_revision = self._last_revision, (node.probe.responded_at, leader.revision)
        if previous is None or node.probe.responded_at <= previous[0]:
            return None
        return round(max(0, leader.revision - previous[1]) / (node.probe.responded_at - previous[0]), 1)

    async def _noop_write(self) -> None:
        try:
            await self._store.keep_lease(_UNUSED_LEASE_ID, timeout=_PROBE_TIMEOUT_S)
        except Refused as error:
            if error.code != "lease_not_found":
                raise


def _alarms(status: NodeStatus) -> tuple[str, ...]:
    return (*status.alarms, "storage_failed") if status.storage_error else status.alarms
