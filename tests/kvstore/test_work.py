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
from bench.rig.patience import PATIENCE_S
from kvstore import work
from kvstore.protocol import codec, model
from kvstore.protocol.model import Block, Delete, Put, Range, RunCommands, Txn
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.numbers import decimal_sum
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from kvstore.work import Slices, TooMuchWork, Work
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.node import Node, block, numbers
from tests.kvstore.state.model import decode_results, encode_entry

TOO_MUCH_WORK = block_replies.REFUSED + b"ERR this needs too much time"


def run_sliced(job: Callable[[], Any], on_pause: Callable[[], object] = lambda: None) -> tuple[Any, int]:
    """Run a job in slices, and return its result and the number of pauses."""
    slices = Slices()
    pauses = 0
    result = slices.start(job)
    while slices.is_paused:
        pauses += 1
        on_pause()
        result = slices.resume()
    return result, pauses


def apply_job(node: Node, *requests: Any) -> Callable[[], list[bytes]]:
    payload = encode_entry(node.now_ms, requests)
    return partial(node.machine.apply, node.machine.applied_index + 1, 1, DATA, payload)


@pytest.fixture
def low_work_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "WORK_US_MAX", 50_000)


# --- counting ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("is_ascending", [False, True])
def test_sliced_sort_is_stable(reverse: bool, is_ascending: bool) -> None:
    rng = Random(1)
    items = [(index // 100 if is_ascending else rng.randrange(100), index) for index in range(20_000)]
    result, pauses = run_sliced(lambda: Work().sorted(items, lambda item: item[0], reverse))
    assert result == sorted(items, key=lambda item: item[0], reverse=reverse)
    assert pauses > 5


def test_adding_long_numbers_pauses() -> None:
    increment = b"0." + b"5".ljust(100_000, b"0")
    sums, pauses = run_sliced(lambda: {decimal_sum(b"1", increment) for _ in range(20)})
    assert sums == {b"1.5"}
    assert pauses >= 4


def test_work_limit_is_exact() -> None:
    budget = Work()
    budget.allow(1000)
    for _ in range(1000):
        budget.spend(1)
    with pytest.raises(TooMuchWork):
        budget.spend(1)


def test_slices_release_finished_jobs_and_survive_errors() -> None:
    slices = Slices()
    result = Random()
    reference = weakref.ref(result)
    assert slices.start(partial(lambda value: value, result)) is result
    del result
    gc.collect(0)
    assert reference() is None
    with pytest.raises(ZeroDivisionError):
        slices.start(lambda: 1 // 0)
    assert slices.start(lambda: 2) == 2


@pytest.mark.usefixtures("low_work_limit")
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
def test_costly_commands_are_rejected_and_change_nothing(commands: list[str]) -> None:
    node = Node()
    node.run(block("SADD set " + numbers(500)), block("SADD other " + numbers(500, "x{}")))
    assert node.run(block("SET changed 1", *commands))[0].startswith(TOO_MUCH_WORK)
    assert node.machine.revision == 2


def test_intersecting_a_set_with_itself_100000_times_is_rejected() -> None:
    """Regression test: this used to block every replica for half an hour."""
    node = Node()
    node.run(block("SADD s " + numbers(20_000)))
    results, pauses = run_sliced(apply_job(node, RunCommands(ROOT, (block("SINTERCARD 100000" + " s" * 100_000),))))
    assert decode_results(results)[0].answers[0].startswith(TOO_MUCH_WORK)
    assert 100 < pauses <= work.WORK_US_MAX // work.SLICE_US


def test_transaction_with_thousands_of_cheap_commands_succeeds() -> None:
    node = Node()
    node.run(block("PFADD hll " + numbers(1000)))
    request = RunCommands(ROOT, (block(*[f"PFADD hll a{number}" for number in range(9900)]),))
    results, pauses = run_sliced(apply_job(node, request))
    assert len(decode_results(results)[0].answers[0]) == 9900 * len(b":1\r\n")
    assert pauses > 100


@pytest.mark.usefixtures("low_work_limit")
def test_cheap_block_still_runs_after_costly_ones_in_an_entry() -> None:
    node = Node()
    node.run(block("SADD set " + numbers(500)))
    costly = block("SINTERCARD 300" + " set" * 300)
    first, second, cheap = node.run(costly, costly, block("SET a 1"))
    assert (first[: len(TOO_MUCH_WORK)], second, cheap) == (TOO_MUCH_WORK, block_replies.AGAIN, b"+OK\r\n")


@pytest.mark.usefixtures("low_work_limit")
def test_native_requests_are_subject_to_the_work_limit() -> None:
    node = Node()
    puts = tuple(Put(b"%d" % number, b"") for number in range(500))
    quadratic = Txn(success=(Delete(b"", end=b""),) * 500, failure=puts)  # each range is compared with each key
    for _ in range(3):
        quadratic = Txn(success=(quadratic,))
    assert node.execute(quadratic).code == "range_too_large"
    node.execute(Txn(success=puts))
    for _ in range(18):
        node.execute(Txn(success=puts))
    assert node.execute(Txn(success=(Range(b"", b"", revision=1), Put(b"a", b"")))).code == "range_too_large"
    assert len(node.read(Range(b"", b"", revision=1)).records) == 500


def test_total_writes_per_entry_are_limited() -> None:
    node = Node()
    requests = [Txn(success=tuple(Put(b"%d/%d" % (index, n), b"") for n in range(1000))) for index in range(18)]
    assert [getattr(result, "code", "") for result in node.apply(*requests)] == [""] * 17 + ["overloaded"]
    assert node.run(*[block("SETRANGE a 1000000 b")] * 10)[-1] == block_replies.AGAIN


@pytest.mark.parametrize("decode", [codec.decode_mutation, codec.decode_read])
def test_request_with_too_many_parts_is_rejected_before_decoding(decode: Callable[[bytes], object]) -> None:
    nested = Txn(success=(Txn(success=(Txn(),) * 1000),) * 100)
    for request in (nested, RunCommands(ROOT, (Block(0, 3, ((b"",),) * 9000),) * 9), Txn(failure=(Txn(),) * 30_000)):
        encoded = codec.encode_request(request)
        for variant in (encoded, b"\xdc\x00" + bytes([encoded[0] & 15]) + b"\xd1\x00" + encoded[1:]):
            with pytest.raises(kvstore.Refused, match="too many parts"):
                decode(variant)
    largest = RunCommands(ROOT, (Block(0, 3, ((b"GET", b"a key"),) * 2),) * model.BLOCKS_MAX)
    assert decode(codec.encode_request(largest)) == largest


# --- pauses -----------------------------------------------------------------------------------------------------------


def test_partly_applied_entry_is_invisible() -> None:
    node = Node()
    reference = Node()
    request = RunCommands(ROOT, (block("SET a 1"), block("SADD set " + numbers(3000))))

    def assert_unchanged() -> None:
        assert node.machine.is_applying
        assert node.run_read(block("EXISTS a set")) == [b":0\r\n"]
        assert node.machine.flush() == 0
        assert node.keys() == []

    results, pauses = run_sliced(apply_job(node, request), assert_unchanged)
    assert pauses > 3
    assert results == reference.apply_raw(request)
    assert node.machine.digest() == reference.machine.digest()


def test_cancelled_entry_leaves_no_changes() -> None:
    node = Node()
    slices = Slices()
    empty = node.machine.digest()
    slices.start(apply_job(node, model.OpenSession(), RunCommands(ROOT, (block("SADD set " + numbers(3000)),))))
    slices.cancel()
    node.machine.close()
    node.machine = open_machine(node.disk.open, "state")
    assert node.machine.digest() == empty


@pytest.mark.parametrize("kind", ["commands", "ranges", "past"])
def test_paused_read_stays_at_its_revision(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    rng = Random(1)
    node.run(block("SADD a " + numbers(300)), block("SADD b " + numbers(300)))
    node.run(block("SREM a 1 2 3"))
    commands = RunCommands(ROOT, (block("SINTER a b", "SMEMBERS b", "KEYS *"),))
    ranges = Txn(success=(Range(b"", b"", revision=2 if kind == "past" else 0),) * 3)
    machine = node.machine
    read = (
        partial(machine.reader.run_commands, commands, 0, 0)
        if kind == "commands"
        else partial(machine.reader.read, ranges)
    )
    expected = read()
    monkeypatch.setattr(work, "SLICE_US", 100)

    def write() -> None:
        index = rng.randrange(300)
        node.run(block(f"SREM a {index}", f"SREM b {index}", f"SADD b x{index}", f"SET new{index} 1"))

    result, pauses = run_sliced(read, write)
    assert pauses > 3
    assert result == expected


async def test_node_serves_other_requests_during_long_work(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as kv:
        node = kv._embedded_connector.node
        await kv.run_commands(RunCommands(ROOT, (block("SADD s " + numbers(1000)),)), writes=True)
        for writes in (True, False):
            request = RunCommands(ROOT, (block("SINTERCARD 50" + " s" * 50), *[block("DEL none")] * writes))
            long_request = kv.run_commands(request, writes=writes, timeout=PATIENCE_S)
            while writes and not node.machine.is_applying:
                assert not long_request.done(), "the entry was applied without yielding to the event loop"
                await asyncio.sleep(0)
            for _ in range(3):
                await kv.get(b"a", level="local")
            assert not long_request.done()
            assert (await long_request).answers[0] == b":1000\r\n"
        assert (await kv.status(digest=True)).digest


# --- size limits ------------------------------------------------------------------------------------------------------

LONG_KEYS = "MSET " + " ".join(f"{number:03}{'k' * 3600} 1" for number in range(400))


def test_large_message_batch_is_split_across_records() -> None:
    node = Node()
    assert node.run(block("_SET_EVENTS AKE", LONG_KEYS)) == [b"+OK\r\n+OK\r\n"]
    records = [node.value(ROOT + b"*messages" + suffix) for suffix in (b"", b"/1", b"/2")]
    assert all(record and len(record) <= model.VALUE_BYTES_MAX for record in records)
    assert sum(len(msgspec.msgpack.decode(record)) for record in records if record) == 800
    assert node.run(block("PUBLISH a " + "b" * model.VALUE_BYTES_MAX))[0].startswith(block_replies.REFUSED)


@pytest.mark.parametrize(
    ("setup", "before", "cleanup"),
    [
        ("SETRANGE k{0} 1000000 a;PEXPIRE k{0} 5", "PING", "_EXPIRE"),
        ("SETRANGE k{} 1000000 a", "PING", "_FLUSHDB"),
        ("HSET h {} " + "a" * 1_000_000, "DEL h", "_SWEEP"),
    ],
    ids=["expire", "flush", "sweep"],
)
def test_large_values_do_not_stall_cleanup(setup: str, before: str, cleanup: str) -> None:
    node = Node()
    for number in range(36):
        node.run(block(*setup.format(number).split(";")))
    node.run(block(before))
    node.now_ms += 10
    for _ in range(19):
        assert node.run(block(cleanup))[0].startswith(b":")
    assert node.keys() == []


def test_responses_of_all_blocks_fit_in_one_frame() -> None:
    node = Node()
    large = Block(0, 3, ((b"GET", b"a"),))
    node.run(block("SET a " + "a" * 1_048_500))
    blocks = (large, *[block("PING")] * 9, block("GET a", *["PING"] * 1000), *[Block(0, 3, ())] * model.BLOCKS_MAX)
    assert len(node.apply_raw(RunCommands(ROOT, blocks[: model.BLOCKS_MAX]))[0]) < codec.FRAME_BYTES_MAX - 32
