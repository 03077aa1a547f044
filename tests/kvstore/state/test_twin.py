"""Results, counted work and state depend only on the log and the stored state. `twin.py` describes the two replicas."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from msgspec import Raw, msgpack

from kvstore.protocol import codec, model, versions
from kvstore.protocol.model import Block, Put, Range, RunCommands, SetAccess, Txn
from kvstore.redis.internal import effects, uploads
from kvstore.redis.storage.database import REDIS_ROOT, Kind
from kvstore.server.assembly import open_machine
from kvstore.state.access.keys import NODE
from tests.campaigns.costs.inputs import SYNTAX
from tests.kvstore.state.model import Call, decode_results, encode_entry, error_code
from tests.kvstore.state.twin import REQUESTS_PER_ENTRY_MAX, Outcome, Twin, apply_as_leader, low_limits, start_twin
from tests.support.fakes.storage import MemoryDisk

pytestmark = pytest.mark.integration

SEED_COUNT = int(os.environ.get("TWIN_SEEDS", "20"))
ENTRIES_PER_LOG = 100
APP = SetAccess("app", True, (b"",), (b"data/", REDIS_ROOT), append=(b"audit/",), retention_ms=1000)
KEYS = [b"%b/%d" % (prefix, number) for prefix in (b"audit", b"data", b"data") for number in range(5)]
LEASES = [1, 2, 3]
# Alternatives for the placeholders in `SYNTAX`.
WORDS = {
    **{kind: f"{kind}|{kind}|{kind}2" for kind in ("string", "hash", "list", "set", "zset", "stream", "hll")},
    "any": "string|hash|list|set|zset|stream|new",
    "new": "new|string2|set2|zset2",
    "member": "a|b|c|d|e|f",
    "value": "a|b|7|KEA",
    "number": "0|1|2|3|-1|-3|9000",
    "score": "1|0.1|-2.5|1e-18|1e300|inf",
    "pattern": "*|*s*t*|[a-c]",
    "getter": "#|*",
    "id": "1-1|2-1|3-1",
}
FILL_COMMANDS = [
    "MSET string 10 string2 0.12",
    "HSET hash c 1 a 2 e 3 b 4",
    "RPUSH list c a b a e",
    "SADD set e c a b",
    "SADD set2 f b d a c",
    "ZADD zset 3 c 1 a 1 e 0.1 b 7 d",
    "ZADD zset2 0.2 b 0.3 a",
    "XADD stream 1-1 a b; XADD stream 2-1 a b; XADD stream * a b; XGROUP CREATE stream group 0",
    "XREADGROUP GROUP group a STREAMS stream >",
]


class Leader:
    """Builds a log and applies it. It starts with an admin key and the non-admin key `APP`."""

    def __init__(self, version: int = versions.VERSION) -> None:
        self.machine = open_machine(MemoryDisk().open, "state")
        self.now_ms = 1_000_000
        self.log: list[bytes] = []
        self.outcomes: list[Outcome] = []
        self.apply(model.RaiseVersion(version), SetAccess("root", True, admin=True), APP)

    def as_app(self, request: Any) -> Call:
        key = self.machine.access.by_name.get(APP.name)
        return Call(request, credential_id=key.number if key else 0)

    def apply(self, *requests: Any) -> list[Any]:
        """Apply one entry. Requests that are not wrapped in a `Call` come from an admin."""
        calls = [request if isinstance(request, Call) else Call(request, credential_id=NODE) for request in requests]
        self.log.append(encode_entry(self.now_ms, calls, clocks=codec.ClockStamp(self.now_ms, self.now_ms, 0)))
        self.outcomes.append(apply_as_leader(self.machine, self.log[-1]))
        return decode_results(self.outcomes[-1]["responses"])

    def assert_agrees_with(self, twin: Twin) -> None:
        for payload, ours, theirs in zip(self.log, self.outcomes, twin(self.log), strict=True):
            assert ours == theirs, codec.decode_batch(payload)


def commands(text: str) -> RunCommands:
    return RunCommands(REDIS_ROOT, (Block(0, 3, tuple(tuple(line.encode().split()) for line in text.split(";"))),))


class Workload:
    """Sends random requests, which refer to the leader's recent revisions and sessions."""

    def __init__(self, leader: Leader, seed: int) -> None:
        self.leader = leader
        self.rng = Random(seed)
        self.sessions: list[tuple[int, int]] = []  # (id, credential_id)

    def pick(self, *options: Any) -> Any:
        return self.rng.choice(options)

    def apply_entry(self) -> None:
        self.leader.now_ms += self.pick(*[0, 1, 600] * 8, -500, 31_000)
        native = [self.operation, self.txn, self.lease_request, self.session_request]
        sources = self.pick(
            [self.redis_request],
            [self.redis_request, self.admin_request, *native],
            [self.put, self.lease_request],
            [self.pick(*native)],
        )
        calls = [self.call(self.pick(*sources)()) for _ in range(self.rng.randint(1, REQUESTS_PER_ENTRY_MAX))]
        if APP.name not in self.leader.machine.access.by_name:
            calls[0] = Call(APP, credential_id=NODE)
        for call, result in zip(calls, self.leader.apply(*calls), strict=True):
            if isinstance(result, model.SessionResult):
                self.sessions.append((result.session, call.credential_id))

    def call(self, request: Any) -> Call:
        if isinstance(request, Call):
            return request
        call = self.leader.as_app(request) if self.rng.random() < 0.8 else Call(request, credential_id=NODE)
        session = self.pick(
            0, *[session for session, credential_id in self.sessions[-2:] if credential_id == call.credential_id]
        )
        seq = 8 * len(self.leader.log) + self.rng.randrange(16)
        return replace(call, session=session, seq=seq, acked_below=self.pick(0, seq - 8))

    def revision(self) -> int:
        return max(1, self.leader.machine.revision + self.rng.randint(-12, 2))

    def put(self) -> Put:
        return Put(self.pick(*KEYS), self.pick(b"1", b"22", b"x" * 600), self.pick(0, -1000, -30_000, *LEASES * 2))

    def operation(self) -> Any:
        key = self.pick(*KEYS)
        end = self.pick(None, None, b"data0")
        return self.pick(
            self.put(),
            model.Add(key, 9),
            model.Append(key, b"", self.pick(0, -1000, *LEASES)),
            model.PutOnce(key.ljust(model.ONCE_KEY_BYTES), b"result", self.pick(1000, 30_000)),
            model.Delete(key, end=end, prev=True),
            Range(key, end, self.pick(0, 2), self.revision(), reverse=self.pick(False, True)),
            Range(key, end, count_only=self.pick(False, True), sort=self.pick(*model.SortBy)),
        )

    def txn(self) -> Txn:
        compare = model.Compare(self.pick(*KEYS), model.Target.COUNT, model.Relation.GREATER, 1, b"data0")
        success = tuple(self.pick(self.txn, *[self.operation] * 6)() for _ in range(self.rng.randint(1, 3)))
        return Txn((compare,), success, (self.operation(),))

    def lease_request(self) -> Any:
        lease = self.pick(*LEASES)
        grant = model.GrantLease(self.pick(1000, 30_000, 100_000), self.pick(0, *LEASES * 2))
        expire = Call(model.ExpireLeases(), credential_id=NODE)
        return self.pick(*[grant, model.KeepLease(lease), expire] * 3, model.RevokeLease(lease))

    def session_request(self) -> Any:
        expire = Call(model.ExpireSessions(), credential_id=NODE)
        return self.pick(*[model.OpenSession(), expire] * 3, model.KeepSession(), model.CloseSession())

    def admin_request(self) -> Call:
        request = self.pick(
            model.RemoveAccess(APP.name),
            SetAccess(APP.name, False, write=self.pick(APP.write, (b"data/1", b"data/3", REDIS_ROOT + b"0/s"))),
            model.RevokeCertificates(self.pick("a", "b"), self.pick(0, 1)),
            model.NoteBackup(self.revision(), 0, True, clock_ms=self.leader.now_ms),
            model.Compact(self.revision()),
            self.pick(model.SkipRevisions(), model.Delete(REDIS_ROOT + b"*members/", end=REDIS_ROOT + b"*members0")),
        )
        return Call(request, credential_id=NODE)

    def redis_request(self) -> RunCommands:
        if self.rng.random() < 0.3:
            return commands(self.pick(*FILL_COMMANDS))
        (block,) = commands(f"{self.redis_command()}; {self.redis_command()}").blocks
        watched = model.WatchedKey(0, b"new", self.pick(0, -self.revision()))
        written = {REDIS_ROOT + b"0/" + name: self.pick(None, b"\x92\x01\xc4\x00") for name in (b"new", b"a", b"b")}
        packed = msgpack.encode(effects.Effects({}, written, 0, model.INT64_MAX))
        blocks = self.pick(
            *[(block,)] * 7,
            (Block(0, 2, block.commands, (watched,)),),
            (Block(0, 2, ((model.EFFECTS, packed),)),),
            tuple(Block(0, 2, (command,)) for command in uploads.build_commands(block, b"token")),
        )
        return RunCommands(REDIS_ROOT, blocks)

    def redis_command(self) -> str:
        """Return any command, with each repeatable group of arguments given twice."""
        tokens = iter(self.pick(*self.pick(*SYNTAX.values())))
        words = []
        for token in tokens:
            words += list(iter(tokens.__next__, ")")) * 2 if token == "(" else [token.replace("#", "2")]
        placeholders = [self.pick(*word.split("|")) for word in words]
        return " ".join(self.pick(*WORDS.get(word, word).split("|")) for word in placeholders)


@pytest.fixture(scope="module")
def twin() -> Iterator[Twin]:
    with start_twin() as twin:
        yield twin


@pytest.fixture
def leader() -> Iterator[Leader]:
    with low_limits():
        yield Leader()


@pytest.mark.parametrize("seed", range(SEED_COUNT))
def test_random_log(leader: Leader, twin: Twin, seed: int) -> None:
    workload = Workload(leader, seed)
    for _ in range(ENTRIES_PER_LOG):
        workload.apply_entry()
    leader.assert_agrees_with(twin)


def test_denied_renewal_of_a_lease_whose_keys_were_attached_out_of_order(leader: Leader, twin: Twin) -> None:
    puts = [Put(key, b"", 1) for key in (b"data/1", b"data/2", b"audit/1")]
    leader.apply(*map(leader.as_app, [model.GrantLease(60_000, 1), *puts]))
    (result,) = leader.apply(leader.as_app(model.KeepLease(1)))
    assert error_code(result) == "access_denied"
    leader.assert_agrees_with(twin)


@pytest.mark.parametrize(("version", "work_us"), [(14, 1), (15, 3)])
def test_denied_renewal_is_charged_for_all_keys_only_from_version_15(version: int, work_us: int) -> None:
    with low_limits():
        leader = Leader(version)
        puts = [Put(key, b"", 1) for key in (b"audit/1", b"data/1", b"data/2")]
        leader.apply(*map(leader.as_app, [model.GrantLease(60_000, 1), *puts]))
        leader.apply(leader.as_app(model.KeepLease(1)))
    assert leader.outcomes[-1]["counted work"] == work_us


def test_abandoned_lease_expires_after_a_failed_attempt_to_attach_a_record(leader: Leader, twin: Twin) -> None:
    leader.apply(leader.as_app(model.GrantLease(60_000, 1)), model.RemoveAccess(APP.name))
    result, _ = leader.apply(Txn(success=(Put(b"a", b"", 1), model.Add(b"b", 1, max=0))), model.ExpireLeases())
    assert error_code(result) == "out_of_range"
    assert leader.machine.describe(False)["leases"] == 0
    leader.assert_agrees_with(twin)


def test_abandoned_sessions_whose_ids_wrap_around(leader: Leader, twin: Twin) -> None:
    for _ in range(8):  # whether the ids wrap around depends on the entry's checksum
        leader.apply(*[leader.as_app(model.OpenSession())] * 6, model.RemoveAccess(APP.name), APP)
        for _ in range(6):
            leader.apply(model.ExpireSessions())
    leader.assert_agrees_with(twin)


# Both are within the leader's interpreter limits, and beyond the twin's.
NESTED = Raw(b"\x91" * 300 + b"\x00")
LONG_NUMBER = "0" * 700


@pytest.mark.parametrize(
    ("key", "record", "command"),
    [
        pytest.param(b"0/k", (Kind.STRING, b"", 0, 0, b"", 0, NESTED), "GET k", id="key"),
        pytest.param(b"0/k", (Kind.STRING, NESTED), "KEYS *", id="listed key"),
        pytest.param(b"0/k", (Kind.HASH, (b"id", 1, b"", None, None, NESTED)), "HLEN k", id="table"),
        pytest.param(b"0/k", (Kind.STREAM, {}, 0, 0, msgpack.encode([(0, b"", 0, NESTED)])), "XLEN k", id="stream"),
        pytest.param(b"*garbage/id", (b"", b"", b"", 0, b"", b"", NESTED), "_SWEEP", id="garbage"),
        pytest.param(b"*expiry/" + bytes(8) + LONG_NUMBER.encode(), 0, "_EXPIRE", id="stored number"),
        pytest.param(b"0/k", (Kind.STRING, b""), f"_KEYS k {LONG_NUMBER}", id="internal argument"),
        pytest.param(b"0/k", (Kind.LIST, {b"a": b""}), "LPOP k", id="assertion"),
        pytest.param(b"0/k", (Kind.STRING, b"1"), "INCRBYFLOAT k 1e-18", id="rounding"),
    ],
)
def test_interpreter_settings(leader: Leader, twin: Twin, key: bytes, record: object, command: str) -> None:
    leader.apply(Put(REDIS_ROOT + key, msgpack.encode(record)), commands(command))
    leader.assert_agrees_with(twin)
