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
from tests.kvstore.redis.test_state import ROOT, Node, block
from tests.kvstore.state.model import Call, decode_results
from tests.kvstore.state.test_prefetch import Counted

A, B = ROOT + b"0/a", ROOT + b"0/b"
DENIED = block_replies.REFUSED + NO_PERMISSION.encode()


class SureNode(Node):
    """A node at the latest cluster version, whose Redis time has no uncertainty."""

    def __init__(self) -> None:
        super().__init__()
        self.do(Call(model.RaiseVersion(versions.VERSION), actor=NODE))

    def run(self, *blocks: Block) -> list[bytes]:
        item = codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(RunCommands(ROOT, blocks))))
        payload = codec.encode_batch(
            self.now_ms, [item], versions.VERSION, codec.ClockStamp(self.now_ms, self.now_ms, 0)
        )
        (result,) = decode_results(self.machine.apply(self.machine.applied_index + 1, 1, DATA, payload))
        return list(result.answers)

    def changed(self, after: int, *first: str) -> list[dict[bytes, bytes | None]] | None:
        """Return the records changed by each entry after revision `after`, or None if they are unavailable."""
        reader = hiredis.Reader()
        reader.feed(*self.look(block(*first, f"_CHANGES {after}")))
        reply = reader.gets()
        changed = None if reply is None else decode_changes(reply).changed
        return None if changed is None else [decode_raw(one).records for one in changed]


def writing(written: Any, read: Any = None, from_ms: int = 0, until_ms: int = INT64_MAX) -> Block:
    return Block(0, 3, ((EFFECTS, msgpack.encode(effects.Effects(read or {}, written, from_ms, until_ms))),))


def test_effects_are_written_only_if_all_conditions_hold() -> None:
    node = SureNode()
    both, now_ms = {A: 0, B: 0}, node.now_ms
    assert node.run(
        writing({A: b"0"}, from_ms=now_ms + 1),
        writing({A: b"0"}, until_ms=now_ms),
        writing({A: b"1"}, both, now_ms, now_ms + 1),
        writing({B: b"2"}, both),  # the previous block's write has not reached storage yet
        writing({A: None, B: b"3"}, {A: 1, B: 0}),
        writing({A: b"4"}, {A: 1}),
    ) == [block_replies.CHANGED, block_replies.CHANGED, b"", block_replies.CHANGED, b"", block_replies.CHANGED]
    node.restart()
    assert (node.keys(), node.value(B)) == ([B], b"3")


@pytest.mark.parametrize(
    "wrong",
    [
        writing({A: b"", b"redis0": b""}),
        writing({A: b"", b"redis": b""}),
        writing({A: b""}, {b"secret": 1}),
        writing({A + b"a" * 5000: b""}),
        writing({A: bytes(effects.PACKED_BYTES_MAX)}),
        writing({A + b"%d" % number: b"" for number in range(effects.RECORDS_MAX + 1)}),
        writing({A: 1}),
        Block(0, 3, ((EFFECTS,),)),
    ],
)
def test_wrong_effects_are_refused(wrong: Block) -> None:
    node = SureNode()
    assert node.run(wrong)[0].startswith(block_replies.REFUSED)
    assert not node.keys()


@pytest.mark.parametrize(
    "access",
    [
        SetAccess(ANYBODY, True, read=(ROOT,)),
        SetAccess(ANYBODY, True, read=(ROOT,), write=(ROOT + b"0/",)),
        SetAccess(ANYBODY, True, read=(ROOT + b"0/",), write=(ROOT,)),
    ],
)
def test_both_commands_need_all_rights_to_all_redis_keys(access: SetAccess) -> None:
    node = SureNode()
    node.run(block("SET a 1"))
    node.apply(SetAccess("root", is_new=True, admin=True, secret=bytes(32)), Call(access, actor=NODE))
    assert node.run(writing({A: None})) == [DENIED]
    assert node.look(block("_CHANGES 0 a")) == [b"_\r\n"]


def test_a_full_store_refuses_effects() -> None:
    node = SureNode()
    node.run(block("SET a 1"))
    quota = Quota(node.machine.size_bytes, lambda: node.machine, None)  # type: ignore[arg-type]
    quota.exceeded = True
    with pytest.raises(Refused, match="quota"):
        quota.check(RunCommands(ROOT, (writing({B: b""}),)))


def test_changes_have_only_redis_records_and_only_whole_entries() -> None:
    node = SureNode()
    node.apply(Put(A, b"1"), Put(b"secret", b"1"))
    node.apply(Put(B, b"1"), model.Delete(A))
    assert node.changed(0) == [{A: b"1"}, {B: b"1", A: None}]
    assert node.changed(4) == []
    assert node.changed(5) is None
    assert node.changed(0, "_AT 2") == [{A: b"1"}]
    assert node.changed(0, "_AT 3") is None
    node.restart()
    assert node.changed(2) is None


def test_a_mirror_does_not_take_the_records_of_one_cluster_for_those_of_the_next() -> None:
    mirror = Mirror()
    for name in ("old", "new"):
        node = SureNode()
        node.run(block(f"SET a {name}"))

        def ask(database: int, commands: list[Any], node: Node = node, name: str = name) -> list[Any]:
            request = RunCommands(ROOT, (Block(database, 3, tuple(map(tuple, commands))),))
            result: Any = codec.decode_result(node.machine.run_commands(request, 0, node.now_ms, None, name))
            reader = hiredis.Reader()
            reader.feed(*result.answers)
            return [reader.gets() for _ in commands]

        for _ in range(2):
            assert mirror.follow(ask, 0, [b"a"], 1)
            assert mirror.records[A] == node.value(A)


def test_effects_that_fail_cannot_make_a_node_read_without_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each block fails on its first condition, so the records prefetched for it are not charged as work."""
    monkeypatch.setattr(mvcc, "CACHE_GENERATION_BYTES", 10_000)
    monkeypatch.setattr(mvcc, "_PREFETCHED_BYTES_MAX", 10_000)
    node = SureNode()
    groups = [[A + b"%d/%d" % (group, number) for number in range(16)] for group in range(4)]
    node.apply(*[Put(key, bytes(1000)) for keys in groups for key in keys])
    node.machine.close()
    counted = Counted(node.disk.open("state"))
    node.machine = open_machine(lambda *_: counted, "state")
    blocks = [writing(dict.fromkeys(keys), {B: 1}) for keys in groups] * 10
    assert node.run(*blocks) == [block_replies.CHANGED] * 40
    assert sum(map(len, counted.together)) < 64
