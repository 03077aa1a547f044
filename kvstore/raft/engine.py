"""An adapter for the consensus engine, pysyncobj 0.3.17, parts of which are replaced at runtime.

Only this module may import pysyncobj or use its private names. A test checks that those names exist. The numbered
faults that this package cites are listed in docs/develop/raft.md.

pysyncobj keeps the term, the vote and the role. It requests and counts votes, tracks each peer's next and match index,
builds and stores appends, advances the commit index, and deposes a leader that has lost its quorum. `guard.py` first
decides which messages it sees.

Three of its private methods are replaced: `tryLogCompaction` does nothing, `applyLogEntries` only schedules a commit
notice, and `sendAppendEntries` is wrapped to defer some appends. So are these parts:

- **Transport**: outgoing messages are passed to `emit` as dicts. Incoming ones enter through `deliver` and
  `deliver_ack`.
- **Journal**: backed by `Wal`.
- **Clock and randomness**: the clock is injected, and random numbers, which pysyncobj uses only for deadlines, are
  always 0. Both are globals of `pysyncobj.syncobj`, so each engine runs a private copy of that module.
- **Pickle**: disabled. None of our entries is of a type that pysyncobj would decode.
- **Commands**: the first byte of an entry is an `EntryKind`, none of which pysyncobj acts on.
- **Membership**: changes only through `set_members`.
- **Elections**: start only through `tick(campaign=True)`.
- **Dumps and compaction**: disabled.
- **Applying**: the node applies entries itself.

Three optimisations reduce the cost per entry:

- **Commit notices**: pysyncobj would broadcast every commit immediately, although under load the next append carries
  the same information. Here a commit only brings the next heartbeat forward (`NOTICE_DELAY_S`).
- **Deferred appends**: if an entry closely follows an acknowledged one, only the fastest majority receives it
  immediately. The other peers receive entries in batches, which saves most of their messages and syncs. If a fast peer
  stalls, the others receive the entry after `NOTICE_DELAY_S`, and the first to acknowledge takes its place. This is
  safe because Raft tolerates delayed messages.
- **Ticks**: a full tick is expensive, so it is skipped for proposals and for acknowledgements of committed entries.

The first two would delay a follower's watches, so it can ask for *prompt notices* (`notify_promptly`). It then receives
each entry immediately, and is notified of a commit as soon as no later entry is pending.
"""

from __future__ import annotations

import functools
import importlib.util
import math
from collections import deque
from collections.abc import Callable, Collection
from importlib.abc import InspectLoader
from importlib.machinery import ModuleSpec
from operator import attrgetter
from queue import Empty
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any, cast

import pysyncobj.syncobj
from pysyncobj.config import SyncObjConf
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from kvstore.protocol.errors import StartupError
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.system.env import Clock

PYSYNCOBJ_VERSION = "0.3.17"

# Larger than our largest entry (1.5 MiB) with its batch, so the engine never splits an entry.
APPEND_BYTES_MAX = 2 * 1024 * 1024
# Maximum delay before peers are notified of a commit; longer than a client takes to send its next write. It adds this
# much staleness to a replica's local reads, or twice as much if its appends are deferred.
NOTICE_DELAY_S = 0.005
# The number of entries that one request for prompt notices covers. Idle watches renew it once a second, which is enough
# for a quiet cluster, and affects only a few percent of the entries of a busy one.
PROMPT_ENTRIES = 32

_FOLLOWER = 0
_CANDIDATE = 1
_LEADER = 2


class PickleDisabled(Exception):
    """The engine tried to pickle or unpickle something. This must never happen with our entries."""


class _DisabledPickle:
    @staticmethod
    def loads(_data: object) -> Any:
        raise PickleDisabled("the engine called pickle.loads(), which is disabled")

    @staticmethod
    def dumps(_value: object, _protocol: object = None) -> bytes:
        raise PickleDisabled("the engine called pickle.dumps(), which is disabled")


class _Node(str, Node):  # type: ignore[misc]
    """A node whose id and hash are implemented in C, because the engine uses each about 50 times per entry."""

    id = property(attrgetter("_id"))


class _NullPoller:
    """A no-op poller, because the engine has no sockets."""

    def poll(self, _timeout: float) -> None:
        return


class _CommandQueue(deque[tuple[bytes, None]]):
    """A replacement for the engine's command queue, without its lock or callbacks."""

    def get_nowait(self) -> tuple[bytes, None]:
        if not self:
            raise Empty
        return self.popleft()


class _NullSerializer:
    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802
        return None

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802
        return


class _WalJournal(Journal):  # type: ignore[misc]  # pysyncobj has no types
    def __init__(self, wal: Wal, members_changed: Callable[[], None]) -> None:
        self._wal = wal
        self._members_changed = members_changed

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._wal.append(command, idx, term)
        if command[0] == EntryKind.MEMBERS:
            self._members_changed()

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        self._wal.truncate_from(self._wal.first_index + entryFrom)
        self._members_changed()

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        raise AssertionError("the engine must not compact the log")

    def clear(self) -> None:
        raise AssertionError("the engine must not reset the log")

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        self._wal.set_term(term, votedForNodeId)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._wal.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._wal.voted_for

    # The commit index is not persisted. After a restart, it starts at the state machine's applied index (fault 5).
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        return

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return 1

    def _destroy(self) -> None:
        return


def _create_journal(wal: Wal, members_changed: Callable[[], None]) -> _WalJournal:
    """Create a journal whose reads bypass Python code, because the engine reads about 20 times per entry.

    Special methods are looked up on the class, so each log needs its own subclass.
    """

    class ReadJournal(_WalJournal):
        __getitem__ = wal.entries.__getitem__
        __len__ = wal.entries.__len__

    return ReadJournal(wal, members_changed)


class _EmittingTransport(Transport):  # type: ignore[misc]
    ready = True

    def __init__(self, emit: Callable[[str, dict[str, Any]], None]) -> None:
        super().__init__(None, None, [])
        self._emit = emit

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self._emit(node.id, message)
        return True


@functools.cache
def _compiled_module() -> tuple[ModuleSpec, CodeType]:
    """Compile `pysyncobj.syncobj` under another name. Cached, because every snapshot install builds a new engine."""
    spec = importlib.util.spec_from_file_location("pysyncobj.syncobj_of_kvstore", pysyncobj.syncobj.__file__)
    assert spec is not None
    code = cast(InspectLoader, spec.loader).get_code(spec.name)
    assert code is not None
    return spec, code


def _load_private_module() -> ModuleType:
    """Return a fresh copy of the engine's module, whose globals can safely be replaced."""
    spec, code = _compiled_module()
    module = importlib.util.module_from_spec(spec)
    exec(code, vars(module))  # noqa: S102  # equivalent to importing the installed pysyncobj
    return module


class Engine:
    """One node's consensus engine.

    `emit(peer, message)` receives outgoing messages in pysyncobj's dict format. `members_changed()` is called when a
    configuration may have been added to or removed from the log.
    """

    def __init__(
        self,
        name: str,
        wal: Wal,
        applied_index: int,
        *,
        clock: Clock,
        heartbeat_s: float,
        quorum_timeout_s: float,
        emit: Callable[[str, dict[str, Any]], None],
        members_changed: Callable[[], None],
    ) -> None:
        """Create the engine. The log must contain the entry at `applied_index`, unless that is 0."""
        if VERSION != PYSYNCOBJ_VERSION:
            raise StartupError(
                f"pysyncobj {VERSION} is installed, but kvstore needs {PYSYNCOBJ_VERSION}: install that version",
                code="engine_unsupported",
            )
        assert applied_index == 0 or wal.term_at(applied_index) is not None
        self.name = name
        self.wal = wal
        self._clock = clock
        self._emit = emit
        self._node = functools.cache(_Node)
        self._command_queue = _CommandQueue()
        self._heartbeat_s = heartbeat_s
        self._quorum_check_at = -math.inf  # when a leader must next recompute its commit index and check its quorum
        self._notice_at = -math.inf  # when the latest commit notice is due
        self._sent_index = 0  # the newest entry that was sent to any peer
        self._fastest_voters: list[Node] = []  # the voters that have acknowledged it, fastest first
        self._sent_to_all_index = 0
        self._next_broadcast_at = -math.inf  # when to send an entry to all peers again, to find the fastest
        self._deferred_peers: set[Node] = set()  # the peers whose appends are currently deferred
        self._prompt_until: dict[Node, int] = {}  # the last index for which each peer wants prompt notices
        module = _load_private_module()
        overrides = {
            "createJournal": lambda _file: _create_journal(wal, members_changed),
            "createPoller": lambda _kind: _NullPoller(),
            "monotonicTime": clock.monotonic,
            "pickle": _DisabledPickle,
            "random": SimpleNamespace(random=lambda: 0.0),  # only used for deadlines, which we overwrite
            "PIPE_NOTIFIER_ENABLED": False,  # each engine would leak two descriptors (fault 20)
        }
        assert overrides.keys() <= vars(module).keys(), "pysyncobj lacks a global that kvstore replaces"
        vars(module).update(overrides)
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=APPEND_BYTES_MAX,
            appendEntriesPeriod=heartbeat_s,
            leaderFallbackTimeout=quorum_timeout_s,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            # The election deadlines derived from these two are overwritten before they take effect.
            raftMinTimeout=quorum_timeout_s,
            raftMaxTimeout=2 * quorum_timeout_s,
            connectionTimeout=2 * quorum_timeout_s,  # unused, but must be at least raftMaxTimeout
        )
        self._core = core = module.SyncObj(
            self._node(name), [], conf, transport=_EmittingTransport(emit), nodeClass=Node
        )
        core._SyncObj__serializer = _NullSerializer()
        core._SyncObj__commandsQueue = self._command_queue
        core._SyncObj__tryLogCompaction = lambda: None
        core._SyncObj__applyLogEntries = self._on_commit
        self._send_to_connected = core._SyncObj__sendAppendEntries
        core._SyncObj__sendAppendEntries = self._send_appends
        core._SyncObj__needLoadDumpFile = False
        core._SyncObj__raftLastApplied = core._SyncObj__raftCommitIndex = max(1, applied_index)
        core._SyncObj__raftElectionDeadline = math.inf

    def _on_commit(self) -> bool:
        """Schedule a notice if the commit index has advanced. Return False, so that pysyncobj does not send one now."""
        core = self._core
        if core._SyncObj__raftLastApplied < core._SyncObj__raftCommitIndex:
            core._SyncObj__raftLastApplied = core._SyncObj__raftCommitIndex
            self._schedule_notice()
            if self._prompt_until:
                self._send_prompt_notices()
        return False

    def _send_prompt_notices(self) -> None:
        """Send the commit index to the peers that asked for it, unless a later append or commit will soon do so."""
        commit_index = self.commit_index
        if self.is_leader and commit_index == self.wal.last_index and not self._command_queue:
            notice = {
                "type": "append_entries",
                "term": self.term,
                "commit_index": commit_index,
                "prevLogIdx": commit_index,
                "prevLogTerm": self.wal.last_term,
                "entries": [],
            }
            for node in self._prompt_until:
                if node in self._core._SyncObj__connectedNodes and self.next_index(node.id) > commit_index:
                    self._emit(node.id, notice)
        self._prompt_until = {node: index for node, index in self._prompt_until.items() if index > commit_index}

    def _schedule_notice(self) -> None:
        self._notice_at = min(self.next_heartbeat, self._clock.monotonic() + NOTICE_DELAY_S)
        self._core._SyncObj__newAppendEntriesTime = self._notice_at

    def _send_appends(self) -> None:
        """Send missing entries or a heartbeat to each peer whose append cannot be deferred."""
        connected: set[Node] = self._core._SyncObj__connectedNodes
        last_index = self.wal.last_index
        self._deferred_peers = self._deferrable_peers() if last_index != self._sent_index else set()
        if last_index != self._sent_index:
            self._sent_index = last_index
            self._fastest_voters = []
        connected -= self._deferred_peers
        self._send_to_connected()
        if self._deferred_peers:
            connected |= self._deferred_peers
            self._schedule_notice()
        else:
            self._sent_to_all_index = last_index

    def _deferrable_peers(self) -> set[Node]:
        """Return the peers that can receive the new entry later, which excludes any that are catching up."""
        core = self._core
        now = self._clock.monotonic()
        connected = core._SyncObj__connectedNodes
        next_indexes = core._SyncObj__raftNextIndex
        acks_needed = (len(core._SyncObj__otherNodes) + 1) // 2
        fastest = self._fastest_voters[:acks_needed]
        if now >= self._next_broadcast_at or not 0 < len(fastest) == acks_needed or not connected.issuperset(fastest):
            self._next_broadcast_at = now + NOTICE_DELAY_S
            return set()
        others = connected.difference(fastest, self._prompt_until)
        return {node for node in others if next_indexes.get(node, 0) > self._sent_to_all_index}

    # --- engine state -------------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._core._SyncObj__raftCurrentTerm  # type: ignore[no-any-return]

    @property
    def is_leader(self) -> bool:
        return self._core._SyncObj__raftState == _LEADER  # type: ignore[no-any-return]

    @property
    def is_candidate(self) -> bool:
        return self._core._SyncObj__raftState == _CANDIDATE  # type: ignore[no-any-return]

    @property
    def leader(self) -> str:
        """The name of the current term's leader, or "" if unknown."""
        node = self._core._SyncObj__raftLeader
        return node.id if node is not None else ""

    @property
    def commit_index(self) -> int:
        return self._core._SyncObj__raftCommitIndex  # type: ignore[no-any-return]

    @property
    def next_heartbeat(self) -> float:
        """The monotonic time at which a leader sends its next append."""
        return self._core._SyncObj__newAppendEntriesTime  # type: ignore[no-any-return]

    def match_index(self, peer: str) -> int:
        return self._core._SyncObj__raftMatchIndex.get(self._node(peer), 0)  # type: ignore[no-any-return]

    def next_index(self, peer: str) -> int:
        return self._core._SyncObj__raftNextIndex.get(self._node(peer), 0)  # type: ignore[no-any-return]

    # --- engine input -------------------------------------------------------------------------------------------------

    def set_members(self, voters: Collection[str], learners: Collection[str]) -> None:
        """Set the other members. Learners map to pysyncobj's read-only nodes, which never count towards a quorum."""
        core = self._core
        voter_nodes = {self._node(name) for name in voters if name != self.name}
        learner_nodes = {self._node(name) for name in learners if name != self.name}
        next_indexes: dict[Node, int] = core._SyncObj__raftNextIndex
        for node in next_indexes.keys() - voter_nodes - learner_nodes:
            next_indexes.pop(node, None)
            core._SyncObj__raftMatchIndex.pop(node, None)
        now = self._clock.monotonic()
        for node in voter_nodes | learner_nodes:
            next_indexes.setdefault(node, self.wal.last_index + 1)
            core._SyncObj__raftMatchIndex.setdefault(node, 0)
            # A new voter gets a full timeout to respond before the leader counts it as missing.
            core._SyncObj__lastResponseTime.setdefault(node, now)
        core._SyncObj__otherNodes = voter_nodes
        core._SyncObj__readonlyNodes = learner_nodes
        self._quorum_check_at = self._next_broadcast_at = -math.inf

    def set_connected(self, peer: str, connected: bool) -> None:
        nodes: set[Node] = self._core._SyncObj__connectedNodes
        if connected:
            nodes.add(self._node(peer))
        else:
            nodes.discard(self._node(peer))

    def mark_alive(self, peer: str) -> None:
        """Mark a peer as alive without an acknowledgement, for example while it receives a snapshot."""
        self._core._SyncObj__lastResponseTime[self._node(peer)] = self._clock.monotonic()

    def forget_acks(self, peer: str) -> None:
        """Discard a peer's acknowledgements, without lowering the commit index."""
        self._core._SyncObj__raftMatchIndex[self._node(peer)] = 0

    def set_next_index(self, peer: str, index: int) -> None:
        node = self._node(peer)
        if node in self._core._SyncObj__raftNextIndex:
            self._core._SyncObj__raftNextIndex[node] = index

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        """Deliver a message that has passed the guard."""
        self._core._SyncObj__onMessageReceived(self._node(peer), message)

    def deliver_ack(self, peer: str, next_index: int, success: bool, is_fresh: bool = True) -> None:
        """Deliver an acknowledgement, or a rejection with the index to resend from.

        An acknowledgement never lowers the next index. pysyncobj allows that, and so keeps resending entries that are
        in flight (fault 2). Pass `is_fresh=False` for a replayed acknowledgement, which does not prove liveness.
        """
        core = self._core
        node = self._node(peer)
        next_indexes = core._SyncObj__raftNextIndex
        response_times = core._SyncObj__lastResponseTime
        old_next_index = next_indexes.get(node, 0)
        last_response_at = response_times.get(node)
        message = {"type": "next_node_idx", "next_node_idx": next_index, "reset": not success, "success": success}
        core._SyncObj__onMessageReceived(node, message)
        if not is_fresh and last_response_at is not None:
            response_times[node] = last_response_at
        if success and old_next_index > next_indexes.get(node, 0):
            next_indexes[node] = old_next_index
        if success and next_index > core._SyncObj__raftCommitIndex + 1:
            self._quorum_check_at = -math.inf
        has_newest = success and next_index > self._sent_index
        if has_newest and node in core._SyncObj__otherNodes and node not in self._fastest_voters:
            self._fastest_voters.append(node)
        may_send = node in core._SyncObj__connectedNodes and node not in self._deferred_peers
        if success and may_send and next_indexes[node] <= self.wal.last_index:
            # The peer is catching up, so send its next batch without waiting for a heartbeat.
            core._SyncObj__newAppendEntriesTime = -math.inf

    def adopt_term(self, term: int) -> None:
        """Step down and adopt a higher term, by injecting a vote request that cannot be granted."""
        message = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        self._core._SyncObj__onMessageReceived(self._node(self.name), message)

    def flush_commit_notice(self) -> None:
        """Send any deferred entries or commit notice now, because a peer needs them to serve a read."""
        if self.is_leader and self._notice_at == self.next_heartbeat:
            self._send_appends()

    def notify_promptly(self, peer: str) -> None:
        """Delay neither the next `PROMPT_ENTRIES` entries nor their commit notices for this peer."""
        self._prompt_until[self._node(peer)] = self.wal.last_index + PROMPT_ENTRIES

    def queue_proposal(self, entry: bytes) -> None:
        """Queue `entry` for the next tick, which appends it if this node is still the leader."""
        self._command_queue.append((entry, None))

    def drop_proposals(self) -> None:
        """Drop the proposals that the last tick did not append, which pysyncobj would forward to a later leader."""
        self._command_queue.clear()

    def tick(self, *, campaign: bool = False) -> None:
        """Advance the commit index and send what is due. With `campaign`, start an election first."""
        core = self._core
        if not (campaign or self._has_work()):
            if self._command_queue:
                core._checkCommandsToApply()  # the last phase of a tick, which appends and sends proposals
            return
        self._quorum_check_at = self._clock.monotonic() + self._heartbeat_s
        core._SyncObj__raftElectionDeadline = 0 if campaign else math.inf
        core.doTick(0)
        core._SyncObj__raftElectionDeadline = math.inf

    def _has_work(self) -> bool:
        """Return whether a tick could commit, send a heartbeat, or find that the quorum is lost."""
        core = self._core
        if core._SyncObj__raftState != _LEADER:
            return False
        if not core._SyncObj__otherNodes and self.commit_index < self.wal.last_index:
            return True  # a sole voter needs no acknowledgements
        now = self._clock.monotonic()
        return now > self._quorum_check_at or (now > core._SyncObj__newAppendEntriesTime and not self._command_queue)
