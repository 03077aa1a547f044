"""The nodes of the store, and its statistics of the last minute.

    monitor = Monitor(store)
    running = asyncio.create_task(monitor.run())
    view = await monitor.view()

Twice a second the monitor takes a *sample*: it asks each node for its status, and times one read and one write. All
tabs of a visitor share these requests. If nobody has looked for `VIEWED_WITHIN_S`, it sends none.

The write renews a lease that does not exist. The store finds that out only when it applies the request. So the request
takes the whole way of a write: to the leader, and onto the disks of a majority. But it makes no record and no revision,
and needs no right to write. It leaves one small entry in the log, which the nodes trim as they do with all others.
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

SAMPLE_EVERY_S: Final = 0.5  # an election takes about a second, so it shows in the plots
SAMPLES_FOR_S: Final = 60.0  # for longer times, there are the metrics of the nodes
VIEWED_WITHIN_S: Final = 180.0  # somebody who comes back from another page finds the plots without a gap
VIEW_WITHIN_S: Final = (
    1.5  # above `_STATUS_TIMEOUT_S` and `_RESPONSES_WITHIN_S` together, which a first sample may take
)
_FRESH_S: Final = 2 * SAMPLE_EVERY_S  # one sample may be late
_RESPONSES_WITHIN_S: Final = 0.3  # a later response counts for the next sample
_STATUS_TIMEOUT_S: Final = 0.7  # a busy node responds sooner. A dead one is down in the second sample after its death
_PROBE_TIMEOUT_S: Final = defaults.TIMEOUT_S  # as long as programs wait. So the plots show how long they were held up
_NO_LEASE: Final = LEASE_ID_MAX  # the store counts its own ids up from 1

Role = Literal["leader", "follower", "candidate", "learner", "down"]
# A node has another role if its disk has failed, or if it was removed. Then it counts as down.
_WORKING: Final[dict[str, Role]] = {role: role for role in ("leader", "follower", "candidate", "learner")}


class NodeView(Struct, frozen=True):
    """A member of the cluster. If it is down, `told` is the status that it told last, if any.

    - `lag`: the number of committed entries that the node is not known to have. 0 if there is no leader.
    - `down_for_s`: the time since the monitor last saw it working, or since the monitor first asked it.
    - `problem`: why it is down or behind, in words. May be empty.
    - `responds`: it has responded to the last request. So does a node whose disk has failed, though it counts as down.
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
    """The statistics at one moment, `at_s` seconds after 1970. A figure is None if no response came since the last
    sample.

    - `writes_per_s`: the transactions of all clients that changed something, by the leader's revision.
    - `write_ms`, `read_ms`: the time of one write and of one linearizable read, as this process saw it.
    """

    at_s: float
    writes_per_s: float | None
    write_ms: float | None
    read_ms: float | None
    leader: str


class Election(Struct, frozen=True):
    """The leader `old` was last seen at `lost_s`, in seconds since 1970. `new` was first seen `within_s` later."""

    lost_s: float
    old: str
    new: str
    within_s: float


class ClusterView(Struct, frozen=True):
    """The cluster at the newest sample. `samples` has the oldest first.

    If no node responds, `error` is the code of the store's error. The other fields then have what was known before.
    If one node refuses the access key, `error` is `unauthenticated`.
    `stored_bytes` is the size of all records, with the history that is kept.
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
        """The changes of the leader that the samples show, the oldest first."""
        led = pairwise(sample for sample in self.samples if sample.leader)
        return [Election(a.at_s, a.leader, b.leader, b.at_s - a.at_s) for a, b in led if a.leader != b.leader]


class Monitor:
    """Takes samples while somebody looks. Each session has one."""

    def __init__(self, store: Client) -> None:
        self._store = store
        self._view = ClusterView(error="timeout")
        self._sampled_s = self._viewed_s = float("-inf")
        self._looked = asyncio.Event()
        self._next_sample = asyncio.Event()

    async def run(self) -> None:
        """Take samples until cancelled. Errors of the store are shown in the view, and are not raised."""
        while True:
            await self._looked.wait()
            async with asyncio.TaskGroup() as group:
                sampler = _Sampler(self._store, group)
                while (began_s := time.monotonic()) < self._viewed_s + VIEWED_WITHIN_S:
                    self._view, self._sampled_s = await sampler.sample(), time.monotonic()
                    self._next_sample.set()
                    self._next_sample = asyncio.Event()
                    await asyncio.sleep(began_s + SAMPLE_EVERY_S - time.monotonic())
                self._looked.clear()

    async def view(self) -> ClusterView:
        """Return the newest view. If it is old, wait for the next sample, but at most `VIEW_WITHIN_S`."""
        self._note_viewer()
        if time.monotonic() - self._sampled_s > _FRESH_S:
            try:
                await asyncio.wait_for(self.changed(), VIEW_WITHIN_S)
            except TimeoutError:
                return ClusterView(error="timeout")
        return self._view

    async def changed(self) -> None:
        """Return after the next sample."""
        self._note_viewer()
        await self._next_sample.wait()

    def _note_viewer(self) -> None:
        self._viewed_s = time.monotonic()
        self._looked.set()


class _Node:
    """A member, and what it has told."""

    def __init__(self, store: Client, member: Member) -> None:
        self.member = member
        self.probe = Probe(lambda: member_status(store, self.member, timeout=_STATUS_TIMEOUT_S))
        self._worked_s = time.monotonic()

    @property
    def status(self) -> NodeStatus | None:
        """The node's status. None if its last request failed."""
        return None if self.probe.error else self.probe.response

    def view(self, leader: NodeStatus | None) -> NodeView:
        member, status, told = self.member, self.status, self.probe.response
        role = _WORKING.get(status.role, "down") if status is not None else "down"
        if role == "leader" and status is not leader:  # there is a newer term. A dead leader does not say so itself
            role = "down" if self.probe.is_waiting else "follower"
        if role != "down":
            self._worked_s = self.probe.responded_s
        applied = told.applied_index if told is not None else 0
        lag = 0
        if leader is not None and leader.name != member.name:
            # The leader's own numbers are of one moment. But a new leader does not know what a dead node has.
            held = max([applied, *(peer.match_index for peer in leader.peers if peer.name == member.name)])
            lag = max(0, leader.commit_index - held)
        down_for_s = round(time.monotonic() - self._worked_s, 1) if role == "down" else 0.0
        if status is not None:
            problem = status.storage_error or status.behind
        else:  # the message of a timeout lists all nodes that the client has tried
            is_silent = self.probe.error in ("", "timeout", "unavailable")
            problem = "It does not respond." if is_silent else self.probe.message
        return NodeView(member, role, told, lag, down_for_s, problem, status is not None)


class _Sampler:
    """Takes the samples from the moment when somebody looks until nobody does. Its requests are tasks of `group`."""

    def __init__(self, store: Client, group: asyncio.TaskGroup) -> None:
        self._store = store
        self._group = group
        self._any_node = Probe(lambda: store.status(timeout=_STATUS_TIMEOUT_S))
        self._read = Probe(lambda: probe_quorum(store, timeout=_PROBE_TIMEOUT_S))
        self._write = Probe(self._write_nothing)
        self._nodes: dict[str, _Node] = {}
        self._known: NodeStatus | None = None  # the status that knows most
        self._counted: tuple[float, int] | None = None  # a time, and the leader's revision then
        self._samples: deque[Sample] = deque(maxlen=round(SAMPLES_FOR_S / SAMPLE_EVERY_S))

    async def sample(self) -> ClusterView:
        """Take a sample, and return the view with it."""
        if not self._statuses():
            await self._find_members()
        awaited = [self._read.start(self._group), self._write.start(self._group)]
        for node in self._nodes.values():
            asking = node.probe.start(self._group)
            if not node.probe.error:  # do not wait for a node that is down
                awaited.append(asking)
        await asyncio.wait(awaited, timeout=_RESPONSES_WITHIN_S)

        statuses = self._statuses()
        best = max(statuses, key=lambda one: (one.term, one.role == "leader", one.applied_index), default=None)
        leader = best if best is not None and best.role == "leader" else None
        name = leader.name if leader is not None else ""
        if best is not None:
            self._learn(best)
        statistics = self._writes_per_s(leader), self._write.take_ms(), self._read.take_ms()
        self._samples.append(Sample(time.time(), *statistics, name))
        samples, known = list(self._samples), self._known
        error = "" if statuses else self._any_node.error or "timeout"
        if any(node.probe.error == "unauthenticated" for node in self._nodes.values()):
            error = "unauthenticated"  # a node that is cut off still responds, because it does not know that yet
        if known is None:
            return ClusterView(samples=samples, error=error)
        return ClusterView(
            cluster_id=known.cluster_id,
            leader=name,
            term=known.term,
            revision=known.revision,
            nodes=[node.view(leader) for _, node in sorted(self._nodes.items())],
            alarms=sorted({alarm for one in statuses for alarm in _alarms(one)}),
            stored_bytes=known.size_bytes,
            samples=samples,
            error=error,
        )

    def _statuses(self) -> list[NodeStatus]:
        return [status for node in self._nodes.values() if (status := node.status) is not None]

    async def _find_members(self) -> None:
        """Ask any node for the members. Only the first sample waits for the response."""
        asking = self._any_node.start(self._group)
        if not self._samples:
            await asking
        told, self._any_node.response = self._any_node.response, None
        if told is not None:
            self._learn(told)

    def _learn(self, status: NodeStatus) -> None:
        """Take the members from a status."""
        if self._known is not None and self._known.cluster_id != status.cluster_id:  # as after a restore
            self._nodes, self._counted = {}, None
        self._known = status
        self._nodes = {one.name: self._nodes.get(one.name) or _Node(self._store, one) for one in status.members}
        for member in status.members:
            self._nodes[member.name].member = member

    def _writes_per_s(self, leader: NodeStatus | None) -> float | None:
        """Return the revisions in a second between the leader's newest response and the one before."""
        node = self._nodes.get(leader.name) if leader is not None else None
        if leader is None or node is None:
            return None
        before, self._counted = self._counted, (node.probe.responded_s, leader.revision)
        if before is None or node.probe.responded_s <= before[0]:
            return None
        return round(max(0, leader.revision - before[1]) / (node.probe.responded_s - before[0]), 1)

    async def _write_nothing(self) -> None:
        try:
            await self._store.keep_lease(_NO_LEASE, timeout=_PROBE_TIMEOUT_S)
        except Refused as refused:
            if refused.code != "lease_not_found":
                raise


def _alarms(status: NodeStatus) -> tuple[str, ...]:
    return (*status.alarms, "storage_failed") if status.storage_error else status.alarms
