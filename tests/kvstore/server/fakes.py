"""Fakes for testing the server, including a manually driven Raft node and a recording state machine.

Time is virtual and there are no threads, so a test fully controls the order of events.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import KvError, Unavailable
from kvstore.raft.log.wal import Wal
from kvstore.server.assembly import EXTENSION
from kvstore.shares import TimeShares
from kvstore.state.access.keys import NODE, Access
from kvstore.state.backup_notes import BackupNotes
from kvstore.state.entries import ProposedEntries
from kvstore.system.env import Environment, Files, Network, SystemFiles
from kvstore.system.timing.meters import Meter
from tests.support.fakes.network import VirtualTime


class World(VirtualTime):
    """Virtual time with a wall clock that can be offset by `wall_offset_ms`."""

    def __init__(self) -> None:
        super().__init__()
        self.wall_offset_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.wall_offset_ms

    def run_pending(self) -> None:
        self.advance(0.0)


def virtual_environment(world: World, network: Network | None = None, files: Files | None = None) -> Environment:
    missing = cast(Any, None)  # fails fast if an omitted component is used
    return Environment(world, random.Random(7), world, network or missing, files or missing)


def time_shares(world: World) -> TimeShares:
    return TimeShares(world.monotonic, world.call_later)


class FakeMachine:
    """A state machine that applies `Put` requests and records every batch."""

    damage = ""

    def __init__(self) -> None:
        self.revision = self.compacted_revision = 0
        self.log_time_ms = 1  # not 0, because a leader that has applied its first entry knows the log time
        self.extension = EXTENSION
        self.command_time = None
        self.stamped_index = 0
        self.applied_term = 1
        self.is_applying = False
        self.batches: list[codec.Batch] = []
        self.records: dict[bytes, model.Record] = {}
        self.expiry_from_ms = 0
        self.leases_due = 0  # how many ExpireLeases are still needed
        self.compaction: int | None = None
        self.access = Access({}, NODE)
        self.backups = BackupNotes()
        self.proposed = ProposedEntries()
        self.reader = self
        self.state = SimpleNamespace(size_bytes=0, storage=SimpleNamespace(statistics=dict))

    def apply(self, payload: bytes) -> list[bytes]:
        batch = codec.decode_batch(payload)
        self.batches.append(batch)
        self.log_time_ms = max(self.log_time_ms, batch.log_time_ms)
        self.stamped_index += 1
        return [codec.encode_result(self._apply(item.request)) for item in batch.items]

    def _apply(self, request: model.Mutation) -> model.Result:
        if isinstance(request, model.Put):
            self.revision += 1
            self.records[request.key] = model.Record(request.key, request.value, self.revision, self.revision, 1)
            return model.PutResult(self.revision)
        if isinstance(request, model.Compact):
            self.compaction = None
        elif isinstance(request, model.ExpireSessions):
            self.expiry_from_ms = 0
        elif isinstance(request, model.ExpireLeases):
            self.leases_due -= 1
        return model.DoneResult(self.revision)

    def authorize_read(self, request: model.Read, credential_id: int) -> bytes | None:
        return None

    def stored_response(self, write: codec.Write, credential_id: int) -> bytes | None:
        return None

    def prefetch(self, requests: Iterable[model.Read]) -> None:
        pass

    def describe(self, _with_keys: bool) -> dict[str, int | str]:
        names = ("records_bytes", "history_bytes", "sessions", "leases", "compacted_revision")
        return dict.fromkeys(names, 0)

    def read(self, request: model.Read, log_time_ms: int = 0) -> bytes:
        assert isinstance(request, model.Range)
        record = self.records.get(request.start)
        records = (record,) if record else ()
        return codec.encode_result(model.RangeResult(self.revision, records, len(records)))

    def expiry_due(self, log_time_ms: int) -> bool:
        return 0 < self.expiry_from_ms <= log_time_ms

    def lease_expiry_due(self, log_time_ms: int) -> bool:
        return self.leases_due > 0

    def log_time_due(self, log_time_ms: int) -> bool:
        return False

    def compaction_due(self, log_time_ms: int) -> int | None:
        return self.compaction

    @property
    def version(self) -> int:
        return versions.VERSION

    def digest(self) -> str:
        return f"digest-{self.revision}"


class FakeStatus:
    role = "leader"
    term = 1
    commit_index = applied_index = last_index = durable_index = 7
    peers: tuple[model.PeerStatus, ...] = ()
    storage_error = behind = ""
    alarms: tuple[str, ...] = ()
    common_version = versions.VERSION
    receiving_bytes = (0, 0)


class FakeTransport:
    """A transport with no reachable peers."""

    def accept_streams(self, purpose: object, acceptor: object) -> None: ...

    def connected(self, peer: str) -> bool:
        return False


class FakeClockPoller:
    def poll(self) -> None: ...

    def real_time(self) -> None: ...


class FakeRaft:
    """A Raft node that commits and confirms reads on demand, or immediately if `auto_complete` is set.

    `calls` records the administrative calls.
    """

    def __init__(self, auto_complete: bool = False) -> None:
        self.machine = FakeMachine()
        self.peers = SimpleNamespace(transport=FakeTransport())
        self.changes = self
        self.snapshots = SimpleNamespace(statistics=dict)
        self.auto_complete = auto_complete
        self.is_leader = True
        self.term = 1
        self.accepting = True
        self.leader = "n1"
        self.members: tuple[model.Member, ...] = (
            model.Member("n1", "127.0.0.1:1", "127.0.0.1:11", "a", True),
            model.Member("n2", "127.0.0.1:2", "127.0.0.1:12", "b", True),
        )
        self.proposed: list[tuple[bytes, Callable[[Any, KvError | None], None]]] = []
        self.barriers: list[Callable[[KvError | None], None]] = []
        self.calls: list[tuple[object, ...]] = []
        self.required_version = 0
        self.lag: KvError | None = None
        self.admin_error: KvError | None = None
        self.on_leadership: Callable[[bool], None] = lambda leading: None
        self.on_applied: Callable[[], None] = lambda: None
        self.on_fatal: Callable[[KvError], None] = lambda error: None
        self.failure: KvError | None = None
        self.clocks = FakeClockPoller()
        self.applier = SimpleNamespace(times=Meter())
        self.storage = SimpleNamespace(sync_times=Meter())
        self.node_id = "a"
        self.notice_request_count = 0
        self.running = False
        self.started = False
        self.data_dir = ""

    async def start(self) -> None:
        """Mark the node as running, and create a log if its data directory has none."""
        self.running = self.started = True
        if self.data_dir:
            Wal.open(SystemFiles(), f"{self.data_dir}/wal", node_id=self.node_id).release()

    async def stop(self) -> None:
        self.running = False

    def propose(self, payload: bytes, done: Callable[[Any, KvError | None], None]) -> None:
        if not self.accepting:
            done(None, Unavailable("injected failure", code="not_leader"))
            return
        self.proposed.append((payload, done))
        if self.auto_complete:
            self.commit()

    def commit(self, count: int = 1) -> None:
        """Apply the oldest proposals."""
        for _ in range(count):
            payload, done = self.proposed.pop(0)
            done(self.machine.apply(payload), None)
        self.on_applied()

    def lose_leadership(self, to: str = "n2") -> None:
        self.is_leader = self.accepting = False
        self.leader = to
        self.on_leadership(False)

    def request_prompt_notices(self) -> None:
        self.notice_request_count += 1

    def lag_error(self) -> KvError | None:
        return self.lag

    def read_index(self, done: Callable[[KvError | None], None]) -> None:
        self.barriers.append(done)
        if self.auto_complete:
            self.confirm()

    def confirm(self, error: KvError | None = None) -> None:
        """Complete the oldest read barrier, with `error` if given."""
        self.barriers.pop(0)(error)

    def status(self) -> FakeStatus:
        return FakeStatus()

    def add_learner(self, member: model.Member, done: Callable[[KvError | None], None], *, version: int = 0) -> None:
        self.required_version = version
        self._record_admin_call(done, "add_learner", member)

    def promote(self, name: str, done: Callable[[KvError | None], None], *, version: int = 0) -> None:
        self.required_version = version
        self._record_admin_call(done, "promote", name)

    def remove(self, name: str, done: Callable[[KvError | None], None], *, force: bool = False) -> None:
        self._record_admin_call(done, "remove", name, *(["force"] if force else []))

    def transfer(self, name: str, done: Callable[[KvError | None], None]) -> None:
        self._record_admin_call(done, "transfer", name)

    def _record_admin_call(self, done: Callable[[KvError | None], None], *call: object) -> None:
        self.calls.append(call)
        done(self.admin_error)


class RecordingReply:
    def __init__(self) -> None:
        self.frames: list[codec.ServerFrame] = []

    def __call__(self, frame: codec.ServerFrame) -> None:
        self.frames.append(frame)

    @property
    def ids(self) -> list[int]:
        return [frame.id for frame in self.frames]

    def result(self, position: int = -1) -> model.Result:
        frame = self.frames[position]
        assert isinstance(frame, codec.Answer), frame
        return codec.decode_result(frame.result)

    def failure(self, position: int = -1) -> codec.Failure:
        frame = self.frames[position]
        assert isinstance(frame, codec.Failure), frame
        return frame


class RecordingLog:
    """A `Log` that records its lines as (level, event, fields)."""

    def __init__(self) -> None:
        self.events: list[tuple[str, str, dict[str, Any]]] = []

    def info(self, event: str, /, **fields: Any) -> None:
        self.events.append(("info", event, fields))

    def warning(self, event: str, /, **fields: Any) -> None:
        self.events.append(("warning", event, fields))

    def error(self, event: str, /, **fields: Any) -> None:
        self.events.append(("error", event, fields))

    def names(self) -> list[str]:
        return [event for _, event, _ in self.events]
