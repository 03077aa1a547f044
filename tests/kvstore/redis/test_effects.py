"""Tests for `_EFFECTS` and `_CHANGES` on a node, including malicious requests."""

from __future__ import annotations

from typing import Any

import hiredis
import pytest
from msgspec import Raw, msgpack

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import ANYBODY, EFFECTS, INT64_MAX, Block, Put, RunCommands, SetAccess
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.internal import effects
from kvstore.redis.internal.copies import decode_changes, decode_raw
from kvstore.redis.node.commands import NO_PERMISSION
from kvstore.redis.protocol import block_replies
from kvstore.server.assembly import open_machine
from kvstore.server.writes.quota import Quota
from kvstore.state import mvcc
from kvstore.state.access.keys import NODE
from kvstore.state.machine import DATA
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.node import Node, block
from tests.kvstore.state.model import Call, decode_results
from tests.support.fakes.storage import RecordingStorage

A, B = ROOT + b"0/a", ROOT + b"0/b"
DENIED = block_replies.REFUSED + NO_PERMISSION.encode()


class ExactClockNode(Node):
    """A node at the latest cluster version, whose Redis time has no uncertainty."""

    def __init__(self) -> None:
        super().__init__()
        self.execute(Call(model.RaiseVersion(versions.VERSION), credential_id=NODE))

    def run(self, *blocks: Block) -> list[bytes]:
        item = codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(RunCommands(ROOT, blocks))))
        payload = codec.encode_batch(
            self.now_ms, [item], versions.VERSION, codec.ClockStamp(self.now_ms, self.now_ms, 0)
        )
        (result,) = decode_results(self.machine.apply(self.machine.applied_index + 1, 1, DATA, payload))
        return list(result.answers)

    def changes_after(self, after: int, *preamble: str) -> list[dict[bytes, bytes | None]] | None:
        """Return the records changed by each entry after revision `after`, or None if they are unavailable."""
        reader = hiredis.Reader()
        reader.feed(*self.run_read(block(*preamble, f"_CHANGES {after}")))
        reply = reader.gets()
        changed = None if reply is None else decode_changes(reply).changed
        return None if changed is None else [decode_raw(entry).records for entry in changed]


def effects_block(written: Any, read: Any = None, from_ms: int = 0, until_ms: int = INT64_MAX) -> Block:
    return Block(0, 3, ((EFFECTS, msgpack.encode(effects.Effects(read or {}, written, from_ms, until_ms))),))


def test_effects_are_written_only_if_all_conditions_hold() -> None:
    node = ExactClockNode()
    both_absent = {A: 0, B: 0}
    now_ms = node.now_ms
    assert node.run(
        effects_block({A: b"0"}, from_ms=now_ms + 1),
        effects_block({A: b"0"}, until_ms=now_ms),
        effects_block({A: b"1"}, both_absent, now_ms, now_ms + 1),
        effects_block({B: b"2"}, both_absent),  # the previous block's write has not reached storage yet
        effects_block({A: None, B: b"3"}, {A: 1, B: 0}),
        effects_block({A: b"4"}, {A: 1}),
    ) == [block_replies.CHANGED, block_replies.CHANGED, b"", block_replies.CHANGED, b"", block_replies.CHANGED]
    node.restart()
    assert (node.keys(), node.value(B)) == ([B], b"3")


@pytest.mark.parametrize(
    "invalid",
    [
        effects_block({A: b"", b"redis0": b""}),
        effects_block({A: b"", b"redis": b""}),
        effects_block({A: b""}, {b"secret": 1}),
        effects_block({A + b"a" * 5000: b""}),
        effects_block({A: bytes(effects.PACKED_BYTES_MAX)}),
        effects_block({A + b"%d" % number: b"" for number in range(effects.RECORDS_MAX + 1)}),
        effects_block({A: 1}),
        Block(0, 3, ((EFFECTS,),)),
    ],
)
def test_invalid_effects_are_rejected(invalid: Block) -> None:
    node = ExactClockNode()
    assert node.run(invalid)[0].startswith(block_replies.REFUSED)
    assert not node.keys()


@pytest.mark.parametrize(
    "access",
    [
        SetAccess(ANYBODY, True, read=(ROOT,)),
        SetAccess(ANYBODY, True, read=(ROOT,), write=(ROOT + b"0/",)),
        SetAccess(ANYBODY, True, read=(ROOT + b"0/",), write=(ROOT,)),
    ],
)
def test_effects_and_changes_require_full_access_to_redis_keys(access: SetAccess) -> None:
    node = ExactClockNode()
    node.run(block("SET a 1"))
    node.apply(SetAccess("root", is_new=True, admin=True, secret=bytes(32)), Call(access, credential_id=NODE))
    assert node.run(effects_block({A: None})) == [DENIED]
    assert node.run_read(block("_CHANGES 0 a")) == [b"_\r\n"]


def test_full_store_rejects_effects() -> None:
    node = ExactClockNode()
    node.run(block("SET a 1"))
    quota = Quota(node.machine.state.size_bytes, node.machine, None)  # type: ignore[arg-type]
    quota.exceeded = True
    with pytest.raises(Refused, match="quota"):
        quota.check(RunCommands(ROOT, (effects_block({B: b""}),)))


def test_changes_contain_only_redis_records_and_whole_entries() -> None:
    node = ExactClockNode()
    node.apply(Put(A, b"1"), Put(b"secret", b"1"))
    node.apply(Put(B, b"1"), model.Delete(A))
    assert node.changes_after(0) == [{A: b"1"}, {B: b"1", A: None}]
    assert node.changes_after(4) == []
    assert node.changes_after(5) is None
    assert node.changes_after(0, "_AT 2") == [{A: b"1"}]
    assert node.changes_after(0, "_AT 3") is None
    node.restart()
    assert node.changes_after(2) is None


def test_mirror_is_reset_when_the_cluster_id_changes() -> None:
    mirror = Mirror()
    for name in ("old", "new"):
        node = ExactClockNode()
        node.run(block(f"SET a {name}"))

        def execute(database: int, commands: list[Any], node: Node = node, name: str = name) -> list[Any]:
            request = RunCommands(ROOT, (Block(database, 3, tuple(map(tuple, commands))),))
            result: Any = codec.decode_result(node.machine.reader.run_commands(request, 0, node.now_ms, None, name))
            reader = hiredis.Reader()
            reader.feed(*result.answers)
            return [reader.gets() for _ in commands]

        for _ in range(2):
            assert mirror.sync(execute, 0, [b"a"], 1)
            assert mirror.records[A] == node.value(A)


def test_failing_effects_cannot_cause_unbounded_prefetching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each block fails on its first condition, so the records prefetched for it are not charged as work."""
    monkeypatch.setattr(mvcc, "CACHE_GENERATION_BYTES", 10_000)
    monkeypatch.setattr(mvcc, "_PREFETCHED_BYTES_MAX", 10_000)
    node = ExactClockNode()
    groups = [[A + b"%d/%d" % (group, number) for number in range(16)] for group in range(4)]
    node.apply(*[Put(key, bytes(1000)) for keys in groups for key in keys])
    node.machine.close()
    storage = RecordingStorage(node.disk.open("state"))
    node.machine = open_machine(lambda *_: storage, "state")
    blocks = [effects_block(dict.fromkeys(keys), {B: 1}) for keys in groups] * 10
    assert node.run(*blocks) == [block_replies.CHANGED] * 40
    assert sum(map(len, storage.multi_gets)) < 64
