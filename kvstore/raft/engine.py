"""The consensus engine: pysyncobj 0.3.17, unchanged, with all around it replaced.

Only this file may import pysyncobj or use its private names.

The engine elects, replicates and commits. kvstore replaces these parts of it:

- **Transport**: messages that the engine sends come out as dicts through `emit`. Messages of peers go in through
  `deliver` and `deliver_ack`.
- **Journal**: our `Wal`.
- **Clock and randomness**: the clock is the caller's. Random numbers are always 0; the engine would only draw deadlines
  from them. `pysyncobj.syncobj` finds both as module globals, so each engine runs a private copy of that module. The
  process's own pysyncobj is not patched, and engines share nothing.
- **Pickle**: replaced by a codec that refuses. None of our entries is of a type that the engine would decode.
- **Commands**: the first byte of an entry is its `EntryKind`. The engine does not act on any of these kinds.
- **Members**: `set_members` tells the engine who they are. The engine never changes them by itself.
- **Elections**: the engine's own deadline is held at infinity. `tick(campaign=True)` sets it to 0 for one tick.
- **Dumps and compaction**: the engine never compacts, and its serializer has nothing to send.
- **Applying**: the node applies entries. The stock engine would tell all peers about each commit at once, and each peer
  would respond. Under load, the next append brings the same news a moment later. So here a commit only moves the next
  heartbeat forward (`NOTICE_DELAY_S`).
- **Lone entries**: a commit needs only a majority. If one entry follows the other closely, and the one before is
  acknowledged, only the fastest majority gets it at once. The other peers get several entries together, which saves
  them and the leader most of their messages and syncs. If a fast peer stalls, the others get the entry after
  `NOTICE_DELAY_S`, and whoever acknowledges first takes its place. This only delays messages, which Raft allows.
- **Ticks**: a whole tick is costly, so it runs only if it can have an effect. An acknowledgement of entries that are
  committed already needs none, and neither does a proposal.

A test fails if the installed version lacks a private name that is used here.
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
# Peers hear of a commit after this time at the latest. It is longer than a client takes to send its next write after a
# response. A replica's local reads may be this much older, and twice as much if it gets its entries together.
NOTICE_DELAY_S = 0.005

_FOLLOWER, _CANDIDATE, _LEADER = 0, 1, 2


class PickleRefused(Exception):
    """The engine tried to pickle or unpickle something. This must never happen with our entries."""


class _RefusingCodec:
    """Takes the place of pickle in the engine's module."""

    @staticmethod
    def loads(_data: object) -> Any:
        raise PickleRefused("loads")

    @staticmethod
    def dumps(_value: object, _protocol: object = None) -> bytes:
        raise PickleRefused("dumps")


class _Node(str, Node):  # type: ignore[misc]
    """A node whose id and hash cost no call of Python code. The engine needs each some fifty times for an entry."""

    id = property(attrgetter("_id"))


class _NoPoller:
    """The engine polls its sockets once a tick, but here it has no sockets."""

    def poll(self, _timeout: float) -> None:
        return


class _Proposed(deque[tuple[bytes, None]]):
    """Takes the place of the engine's queue of commands, which has a lock for threads. No command has a callback."""

    def get_nowait(self) -> tuple[bytes, None]:
        if not self:
            raise Empty
        return self.popleft()


class _NoSerializer:
    """Takes the place of the engine's own snapshots, which kvstore never uses."""

    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802
        return None

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802
        return


class _WalJournal(Journal):  # type: ignore[misc]  # pysyncobj has no types
    """Gives the engine our log as its journal."""

    def __init__(self, wal: Wal, changed: Callable[[], None]) -> None:
        self._wal = wal
        self._members_changed = changed

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._wal.append(command, idx, term)
        if command[0] == EntryKind.MEMBERS:
            self._members_changed()

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        self._wal.truncate_from(self._wal.first_index + entryFrom)
        self._members_changed()

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        raise AssertionError("the log removes its own old entries; the engine must not compact it")

    def clear(self) -> None:
        raise AssertionError("only an installed snapshot resets the log, and the engine does not install snapshots")

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        self._wal.set_term(term, votedForNodeId)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._wal.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._wal.voted_for

    # The commit index is not written. After a restart it is the last index that the state machine applied (fault 5).
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        return

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return 1

    def _destroy(self) -> None:
        return


def _journal_of(wal: Wal, members_changed: Callable[[], None]) -> _WalJournal:
    """Return a journal that reads the entries without a call of Python code. The engine reads some twenty times for
    each entry. Python looks for these two methods only in the class, so each log gets a class of its own."""

    class ReadJournal(_WalJournal):
        __getitem__ = wal.entries.__getitem__
        __len__ = wal.entries.__len__

    return ReadJournal(wal, members_changed)


class _EmittingTransport(Transport):  # type: ignore[misc]
    """Passes the engine's messages to `emit`. The engine opens no connections."""

    ready = True

    def __init__(self, emit: Callable[[str, dict[str, Any]], None]) -> None:
        super().__init__(None, None, [])
        self._emit = emit

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self._emit(node.id, message)
        return True


@functools.cache
def _compiled_module() -> tuple[ModuleSpec, CodeType]:
    """Compile `pysyncobj.syncobj` under another name. Done once, because a snapshot install builds an engine and
    must be quick."""
    spec = importlib.util.spec_from_file_location("pysyncobj.syncobj_of_kvstore", pysyncobj.syncobj.__file__)
    assert spec is not None
    code = cast(InspectLoader, spec.loader).get_code(spec.name)
    assert code is not None
    return spec, code


def _private_copy() -> ModuleType:
    """Execute the engine's module once more, and return this copy. Its globals can be replaced safely."""
    spec, code = _compiled_module()
    module = importlib.util.module_from_spec(spec)
    exec(code, vars(module))  # noqa: S102  # the installed package pysyncobj, as an import would run it
    return module


class Engine:
    """One node's consensus engine over its log.

    `tick` and `deliver` call `emit(peer, message)` with the engine's own message dicts. `members_changed()` is called
    when a configuration entered or left the log.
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
        """`applied_index` is what the state machine has applied. If it is not 0, the log must hold that entry."""
        if VERSION != PYSYNCOBJ_VERSION:
            raise StartupError(
                f"pysyncobj {VERSION} is installed, but kvstore needs {PYSYNCOBJ_VERSION}: install that version",
                code="engine_unsupported",
            )
        assert applied_index == 0 or wal.term_at(applied_index) is not None
        self.name = name
        self.wal = wal
        self._clock = clock
        self._node = functools.cache(_Node)
        self._proposed = _Proposed()
        self._heartbeat_s = heartbeat_s
        self._count_at = -math.inf  # when a leader must next count its peers: for a commit, and for its quorum
        self._notice_at = -math.inf  # the heartbeat that was moved forward last
        self._sent_index = 0  # the newest entry that was sent to any peer
        self._fastest: list[Node] = []  # the voters that have acknowledged it, in this order
        self._sent_to_all_index = 0
        self._race_at = -math.inf  # from then on, the next entry goes to all peers, which shows the fastest ones
        self._skipped: set[Node] = set()  # the peers that were left out of the last appends
        module = _private_copy()
        replaced = {
            "createJournal": lambda _file: _journal_of(wal, members_changed),
            "createPoller": lambda _kind: _NoPoller(),
            "monotonicTime": clock.monotonic,
            "pickle": _RefusingCodec,
            "random": SimpleNamespace(random=lambda: 0.0),  # the engine draws only deadlines, and all are overwritten
            "PIPE_NOTIFIER_ENABLED": False,  # each engine would leak two descriptors (fault 20)
        }
        assert replaced.keys() <= vars(module).keys(), "the engine has other names for these"
        vars(module).update(replaced)
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=APPEND_BYTES_MAX,
            appendEntriesPeriod=heartbeat_s,
            leaderFallbackTimeout=quorum_timeout_s,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            # The engine draws its own election deadlines from these two. Each is overwritten before it takes effect.
            raftMinTimeout=quorum_timeout_s,
            raftMaxTimeout=2 * quorum_timeout_s,
            connectionTimeout=2 * quorum_timeout_s,  # for its own transport. It refuses less than raftMaxTimeout
        )
        self._core = core = module.SyncObj(
            self._node(name), [], conf, transport=_EmittingTransport(emit), nodeClass=Node
        )
        core._SyncObj__serializer = _NoSerializer()
        core._SyncObj__commandsQueue = self._proposed
        core._SyncObj__tryLogCompaction = lambda: None
        core._SyncObj__applyLogEntries = self._note_commit
        self._send_to_connected = core._SyncObj__sendAppendEntries
        core._SyncObj__sendAppendEntries = self._send_appends
        core._SyncObj__needLoadDumpFile = False
        core._SyncObj__raftLastApplied = core._SyncObj__raftCommitIndex = max(1, applied_index)
        core._SyncObj__raftElectionDeadline = math.inf

    def _note_commit(self) -> bool:
        """Move the next heartbeat forward if the commit index has risen. Returns whether to send appends now: never."""
        core = self._core
        if core._SyncObj__raftLastApplied < core._SyncObj__raftCommitIndex:
            core._SyncObj__raftLastApplied = core._SyncObj__raftCommitIndex
            self._notify_soon()
        return False

    def _notify_soon(self) -> None:
        self._notice_at = min(self.next_heartbeat, self._clock.monotonic() + NOTICE_DELAY_S)
        self._core._SyncObj__newAppendEntriesTime = self._notice_at

    def _send_appends(self) -> None:
        """Send each peer the entries that it lacks, or a heartbeat. A lone entry goes only to the fastest majority."""
        connected: set[Node] = self._core._SyncObj__connectedNodes
        last_index = self.wal.last_index
        self._skipped = self._not_needed() if last_index != self._sent_index else set()
        if last_index != self._sent_index:
            self._sent_index, self._fastest = last_index, []
        connected -= self._skipped
        self._send_to_connected()
        if self._skipped:
            connected |= self._skipped
            self._notify_soon()
        else:
            self._sent_to_all_index = last_index

    def _not_needed(self) -> set[Node]:
        """Return the peers that may get the new entry later. A peer that is catching up is never among them."""
        core, now = self._core, self._clock.monotonic()
        connected, next_indexes = core._SyncObj__connectedNodes, core._SyncObj__raftNextIndex
        needed = (len(core._SyncObj__otherNodes) + 1) // 2
        fastest = self._fastest[:needed]
        if now >= self._race_at or not 0 < len(fastest) == needed or not connected.issuperset(fastest):
            self._race_at = now + NOTICE_DELAY_S
            return set()
        return {node for node in connected.difference(fastest) if next_indexes.get(node, 0) > self._sent_to_all_index}

    # --- the state of the engine --------------------------------------------------------------------------------------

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
        """The name of this term's leader as far as the engine knows; empty if it knows none."""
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

    # --- input to the engine ------------------------------------------------------------------------------------------

    def set_members(self, voters: Collection[str], learners: Collection[str]) -> None:
        """Set the other members. A learner is the engine's 'readonly node': it gets entries, but never counts."""
        core = self._core
        voting = {self._node(name) for name in voters if name != self.name}
        learning = {self._node(name) for name in learners if name != self.name}
        known: dict[Node, int] = core._SyncObj__raftNextIndex
        for node in known.keys() - voting - learning:
            known.pop(node, None)
            core._SyncObj__raftMatchIndex.pop(node, None)
        now = self._clock.monotonic()
        for node in voting | learning:
            known.setdefault(node, self.wal.last_index + 1)
            core._SyncObj__raftMatchIndex.setdefault(node, 0)
            # A new voter gets a full timeout to respond before the leader counts it as missing.
            core._SyncObj__lastResponseTime.setdefault(node, now)
        core._SyncObj__otherNodes = voting
        core._SyncObj__readonlyNodes = learning
        self._count_at = self._race_at = -math.inf

    def set_connected(self, peer: str, connected: bool) -> None:
        """Allow or forbid the engine to send to a peer."""
        nodes: set[Node] = self._core._SyncObj__connectedNodes
        (nodes.add if connected else nodes.discard)(self._node(peer))

    def heard_from(self, peer: str) -> None:
        """Note that a peer is alive although it acknowledged nothing, for example while it receives a snapshot."""
        self._core._SyncObj__lastResponseTime[self._node(peer)] = self._clock.monotonic()

    def forget_acks(self, peer: str) -> None:
        """Stop counting what a peer has acknowledged. The commit index stays."""
        self._core._SyncObj__raftMatchIndex[self._node(peer)] = 0

    def set_next_index(self, peer: str, index: int) -> None:
        """Send entries to this peer from `index` on."""
        node = self._node(peer)
        if node in self._core._SyncObj__raftNextIndex:
            self._core._SyncObj__raftNextIndex[node] = index

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        """Give the engine a message that passed the guard."""
        self._core._SyncObj__onMessageReceived(self._node(peer), message)

    def deliver_ack(self, peer: str, next_index: int, success: bool, is_news: bool = True) -> None:
        """Give the leader's engine an acknowledgement, or a refusal that says from which index to send again.

        An acknowledgement does not move the next index back while entries are in flight. The stock engine lets it, and
        so sends them again and again (fault 2). Pass `is_news=False` if the peer has not just sent it: then it does not
        count as a sign of life.
        """
        core, node = self._core, self._node(peer)
        next_indexes, heard = core._SyncObj__raftNextIndex, core._SyncObj__lastResponseTime
        before, heard_at = next_indexes.get(node, 0), heard.get(node)
        message = {"type": "next_node_idx", "next_node_idx": next_index, "reset": not success, "success": success}
        core._SyncObj__onMessageReceived(node, message)
        if not is_news and heard_at is not None:
            heard[node] = heard_at
        if success and before > next_indexes.get(node, 0):
            next_indexes[node] = before
        if success and next_index > core._SyncObj__raftCommitIndex + 1:
            self._count_at = -math.inf
        has_newest = success and next_index > self._sent_index
        if has_newest and node in core._SyncObj__otherNodes and node not in self._fastest:
            self._fastest.append(node)
        may_send = node in core._SyncObj__connectedNodes and node not in self._skipped
        if success and may_send and next_indexes[node] <= self.wal.last_index:
            # The peer catches up, and gets a part in each iteration. Otherwise the next part would wait for a
            # heartbeat.
            core._SyncObj__newAppendEntriesTime = -math.inf

    def adopt_term(self, term: int) -> None:
        """Step down and take over a higher term. The engine gets a vote request that cannot win: its log is empty."""
        message = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        self._core._SyncObj__onMessageReceived(self._node(self.name), message)

    def tell_commit(self) -> None:
        """If a peer was not sent the newest entries or commit index yet, send them now. It needs them for a read."""
        if self.is_leader and self._notice_at == self.next_heartbeat:
            self._send_appends()

    def queue_proposal(self, entry: bytes) -> None:
        """Have the next tick append `entry` to the log, if this node still leads then (see `drop_proposals`)."""
        self._proposed.append((entry, None))

    def drop_proposals(self) -> None:
        """Forget the proposals that the last tick did not append. The engine would send them to a later leader."""
        self._proposed.clear()

    def tick(self, *, campaign: bool = False) -> None:
        """Let the engine do one step: commit and send. If `campaign`, it starts an election first."""
        core = self._core
        if not (campaign or self._has_work()):
            if self._proposed:
                core._checkCommandsToApply()  # only the last part of a tick: append them, and send them
            return
        self._count_at = self._clock.monotonic() + self._heartbeat_s
        core._SyncObj__raftElectionDeadline = 0 if campaign else math.inf
        core.doTick(0)
        core._SyncObj__raftElectionDeadline = math.inf

    def _has_work(self) -> bool:
        """Return whether a tick could commit, send a heartbeat, or find that the quorum is lost."""
        core = self._core
        if core._SyncObj__raftState != _LEADER:
            return False
        if not core._SyncObj__otherNodes and self.commit_index < self.wal.last_index:
            return True  # the only voter waits for no acknowledgement
        now = self._clock.monotonic()
        return now > self._count_at or (now > core._SyncObj__newAppendEntriesTime and not self._proposed)
