"""All work in a request is counted and limited. Long requests run in slices but remain atomic."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

import kvstore
from kvstore import work
from kvstore.protocol import codec, model
from kvstore.protocol.model import Block, Delete, Put, Range, RunCommands, Txn
from kvstore.redis.protocol import block_replies
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from kvstore.work import Slices, TooMuchWork, Work
from tests.kvstore.redis.test_state import ROOT, Node, block
from tests.kvstore.state.model import decode_results, encode_entry
from tests.support.patience import PATIENCE_S

TOO_MUCH = block_replies.REFUSED + b"ERR this needs too much time"


def numbers(count: int, form: str = "{}") -> str:
    return " ".join(form.format(number) for number in range(count))


def sliced(job: Callable[[], Any], between: Callable[[], object] = lambda: None) -> tuple[Any, int]:
    """Run a job in slices, and return its result and the number of pauses."""
    slices, pauses = Slices(), 0
    result = slices.start(job)
    while slices.is_paused:
        pauses += 1
        between()
        result = slices.resume()
    return result, pauses


def applying(node: Node, *requests: Any) -> Callable[[], list[bytes]]:
    payload = encode_entry(node.now_ms, requests)
    return partial(node.machine.apply, node.machine.applied_index + 1, 1, DATA, payload)


@pytest.fixture
def little_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "WORK_US_MAX", 50_000)


# --- counting ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reverse", [False, True])
def test_sorting_in_slices_keeps_equal_items_in_order(reverse: bool) -> None:
    chance = Random(1)
    items = [(chance.randrange(100), at) for at in range(20_000)]
    found, pauses = sliced(lambda: Work().sorted(items, lambda item: item[0], reverse))
    assert found == sorted(items, key=lambda item: item[0], reverse=reverse)
    assert pauses > 5


def test_the_limit_is_exact() -> None:
    counted = Work()
    counted.allow(1000)
    for _ in range(1000):
        counted.spend(1)
    with pytest.raises(TooMuchWork):
        counted.spend(1)


def test_slices_keep_nothing_of_a_job_and_survive_its_error() -> None:
    slices, result = Slices(), Random()
    alive = weakref.ref(result)
    assert slices.start(partial(lambda found: found, result)) is result
    del result
    gc.collect(0)
    assert alive() is None
    with pytest.raises(ZeroDivisionError):
        slices.start(lambda: 1 // 0)
    assert slices.start(lambda: 2) == 2


@pytest.mark.usefixtures("little_work")
@pytest.mark.parametrize(
    "commands",
    [
        ["SINTERCARD 300" + " set" * 300],
        ["ZINTERCARD 300" + " set" * 300],
        ["SDIFF set" + " other" * 300],
        [f"PFADD hll{number} a" for number in range(2000)],
        ["PFADD hll " + "a" * 1_000_000],
        ["ZADD zset " + numbers(20_000, "{0} a")],
        ["BITFIELD bits" + " INCRBY u8 0 1" * 10_000],
        ["SORT set BY *" + "a" * 10_000],
        ["ZADD zset 1 " + "a" * 100_000, "ZRANDMEMBER zset -1000"],
        ["SSCAN set 0 MATCH " + "*a" * 10_000],
        ["HINCRBYFLOAT hash a 1", "HSET hash b 0." + "1" * 100_000 + "x", *["HINCRBYFLOAT hash b 1"] * 100],
    ],
    ids=lambda commands: commands[0].split()[0],
)
def test_costly_commands_are_refused_and_change_nothing(commands: list[str]) -> None:
    node = Node()
    node.run(block("SADD set " + numbers(500)), block("SADD other " + numbers(500, "x{}")))
    assert node.run(block("SET changed 1", *commands))[0].startswith(TOO_MUCH)
    assert node.machine.revision == 2


def test_one_set_a_hundred_thousand_times() -> None:
    """Regression test: this used to block every replica for half an hour."""
    node = Node()
    node.run(block("SADD s " + numbers(20_000)))
    results, pauses = sliced(applying(node, RunCommands(ROOT, (block("SINTERCARD 100000" + " s" * 100_000),))))
    assert decode_results(results)[0].answers[0].startswith(TOO_MUCH)
    assert 100 < pauses <= work.WORK_US_MAX // work.SLICE_US


def test_thousands_of_ordinary_commands_in_one_transaction_take_effect() -> None:
    node = Node()
    node.run(block("PFADD hll " + numbers(1000)))
    request = RunCommands(ROOT, (block(*[f"PFADD hll a{number}" for number in range(9900)]),))
    results, pauses = sliced(applying(node, request))
    assert len(decode_results(results)[0].answers[0]) == 9900 * len(b":1\r\n")
    assert pauses > 100


@pytest.mark.usefixtures("little_work")
def test_a_costly_entry_still_takes_cheap_requests() -> None:
    node = Node()
    node.run(block("SADD set " + numbers(500)))
    costly = block("SINTERCARD 300" + " set" * 300)
    first, second, cheap = node.run(costly, costly, block("SET a 1"))
    assert (first[: len(TOO_MUCH)], second, cheap) == (TOO_MUCH, block_replies.AGAIN, b"+OK\r\n")


@pytest.mark.usefixtures("little_work")
def test_native_requests_count_as_well() -> None:
    node = Node()
    puts = tuple(Put(b"%d" % number, b"") for number in range(500))
    compared = Txn(success=(Delete(b"", b""),) * 500, failure=puts)  # each range is compared with each key
    for _ in range(3):
        compared = Txn(success=(compared,))
    assert node.do(compared).code == "range_too_large"
    node.do(Txn(success=puts))
    for _ in range(18):
        node.do(Txn(success=puts))
    assert node.do(Txn(success=(Range(b"", b"", revision=1), Put(b"a", b"")))).code == "range_too_large"
    assert len(node.read(Range(b"", b"", revision=1)).records) == 500


def test_an_entry_changes_only_as_much_as_the_storage_writes_in_a_short_step() -> None:
    node = Node()
    requests = [Txn(success=tuple(Put(b"%d/%d" % (at, n), b"") for n in range(1000))) for at in range(18)]
    assert [getattr(result, "code", "") for result in node.apply(*requests)] == [""] * 17 + ["overloaded"]
    assert node.run(*[block("SETRANGE a 1000000 b")] * 10)[-1] == block_replies.AGAIN


@pytest.mark.parametrize("decode", [codec.decode_mutation, codec.decode_read])
def test_a_request_of_countless_parts_is_refused_before_it_is_decoded(decode: Callable[[bytes], object]) -> None:
    many = Txn(success=(Txn(success=(Txn(),) * 1000),) * 100)
    for request in (many, RunCommands(ROOT, (Block(0, 3, ((b"",),) * 9000),) * 9), Txn(failure=(Txn(),) * 30_000)):
        encoded = codec.encode_request(request)
        for spelled in (encoded, b"\xdc\x00" + bytes([encoded[0] & 15]) + b"\xd1\x00" + encoded[1:]):
            with pytest.raises(kvstore.Refused, match="too many parts"):
                decode(spelled)
    largest = RunCommands(ROOT, (Block(0, 3, ((b"GET", b"a key"),) * 2),) * model.BLOCKS_MAX)
    assert decode(codec.encode_request(largest)) == largest


# --- pauses -----------------------------------------------------------------------------------------------------------


def test_nobody_sees_half_of_an_entry() -> None:
    node, whole = Node(), Node()
    request = RunCommands(ROOT, (block("SET a 1"), block("SADD set " + numbers(3000))))

    def look() -> None:
        assert node.machine.is_applying
        assert node.run_read(block("EXISTS a set")) == [b":0\r\n"]
        assert node.machine.flush() == 0
        assert node.keys() == []

    results, pauses = sliced(applying(node, request), look)
    assert pauses > 3
    assert results == whole.raw(request)
    assert node.machine.digest() == whole.machine.digest()


def test_an_entry_that_is_cancelled_leaves_nothing() -> None:
    node, slices = Node(), Slices()
    empty = node.machine.digest()
    slices.start(applying(node, model.OpenSession(), RunCommands(ROOT, (block("SADD set " + numbers(3000)),))))
    slices.cancel()
    node.machine.close()
    node.machine = open_machine(node.disk.open, "state")
    assert node.machine.digest() == empty


@pytest.mark.parametrize("kind", ["commands", "ranges", "past"])
def test_a_paused_read_stays_at_its_revision(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    node, chance = Node(), Random(1)
    node.run(block("SADD a " + numbers(300)), block("SADD b " + numbers(300)))
    node.run(block("SREM a 1 2 3"))
    commands = RunCommands(ROOT, (block("SINTER a b", "SMEMBERS b", "KEYS *"),))
    ranges = Txn(success=(Range(b"", b"", revision=2 if kind == "past" else 0),) * 3)
    machine = node.machine
    read = partial(machine.run_commands, commands, 0, 0) if kind == "commands" else partial(machine.read, ranges)
    expected = read()
    monkeypatch.setattr(work, "SLICE_US", 100)

    def write() -> None:
        at = chance.randrange(300)
        node.run(block(f"SREM a {at}", f"SREM b {at}", f"SADD b x{at}", f"SET new{at} 1"))

    found, pauses = sliced(read, write)
    assert pauses > 3
    assert found == expected


async def test_a_node_answers_others_during_long_work(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as kv:
        node = kv._embedded_connector.node
        await kv.run_commands(RunCommands(ROOT, (block("SADD s " + numbers(1000)),)), writes=True)
        for writes in (True, False):
            request = RunCommands(ROOT, (block("SINTERCARD 50" + " s" * 50), *[block("DEL none")] * writes))
            long = kv.run_commands(request, writes=writes, timeout=PATIENCE_S)
            while writes and not node.machine.is_applying:
                assert not long.done(), "the entry was applied without a pause"
                await asyncio.sleep(0)
            for _ in range(3):
                await kv.get(b"a", level="local")
            assert not long.done()
            assert (await long).answers[0] == b":1000\r\n"
        assert (await kv.status(digest=True)).digest


# --- size limits ------------------------------------------------------------------------------------------------------

LONG_KEYS = "MSET " + " ".join(f"{number:03}{'k' * 3600} 1" for number in range(400))


def test_many_messages_become_several_records() -> None:
    node = Node()
    assert node.run(block("_SET_EVENTS AKE", LONG_KEYS)) == [b"+OK\r\n+OK\r\n"]
    records = [node.value(ROOT + b"*messages" + end) for end in (b"", b"/1", b"/2")]
    assert all(record and len(record) <= model.VALUE_BYTES_MAX for record in records)
    assert sum(len(msgspec.msgpack.decode(record)) for record in records if record) == 800
    assert node.run(block("PUBLISH a " + "b" * model.VALUE_BYTES_MAX))[0].startswith(block_replies.REFUSED)


@pytest.mark.parametrize(
    ("making", "before", "cleanup"),
    [
        ("SETRANGE k{0} 1000000 a;PEXPIRE k{0} 5", "PING", "_EXPIRE"),
        ("SETRANGE k{} 1000000 a", "PING", "_FLUSHDB"),
        ("HSET h {} " + "a" * 1_000_000, "DEL h", "_SWEEP"),
    ],
    ids=["expire", "flush", "sweep"],
)
def test_large_values_do_not_stop_the_cleaning_for_ever(making: str, before: str, cleanup: str) -> None:
    node = Node()
    for number in range(36):
        node.run(block(*making.format(number).split(";")))
    node.run(block(before))
    node.now_ms += 10
    for _ in range(19):
        assert node.run(block(cleanup))[0].startswith(b":")
    assert node.keys() == []


def test_the_answers_of_all_blocks_fit_into_a_frame() -> None:
    node, large = Node(), Block(0, 3, ((b"GET", b"a"),))
    node.run(block("SET a " + "a" * 1_048_500))
    blocks = (large, *[block("PING")] * 9, block("GET a", *["PING"] * 1000), *[Block(0, 3, ())] * model.BLOCKS_MAX)
    assert len(node.raw(RunCommands(ROOT, blocks[: model.BLOCKS_MAX]))[0]) < codec.FRAME_BYTES_MAX - 32
