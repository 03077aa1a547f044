"""Tests for the Redis checkers, with an invalid history for each rule and mutants that they must detect."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kvstore.redis.storage import table
from kvstore.redis.storage.database import KeyRecord, _encode
from kvstore.redis.storage.table import LargeTable
from tests.campaigns.simulation.faults.mutants import MUTANTS
from tests.support.checkers.history import Entry, History, Outcome
from tests.support.checkers.linearizability import check
from tests.support.checkers.redis.raffle import Draw, RaffleState, ReadNew, ReadRaffle, check_raffle
from tests.support.checkers.redis.redis_keys import Block, RedisModel
from tests.support.checkers.redis.redis_locks import Acquire, Extend, LockModel, ReadOwner, Release, TimedReply
from tests.support.checkers.redis.redis_records import check_records, leftovers
from tests.support.checkers.scenario import ok, unknown
from tests.support.checkers.verdict import Inconsistent
from tests.support.length import length
from tests.support.stores import embedded_store
from tests.support.workloads import redis_workloads
from tests.support.workloads.drive import drive
from tests.support.workloads.redis.redis_calls import UnexpectedReply

pytestmark = pytest.mark.slow

ROOT = b"redis/"


def broken(judge: Callable[[], object]) -> str:
    with pytest.raises(Inconsistent) as caught:
        judge()
    return caught.value.rule


# --- keys -------------------------------------------------------------------------------------------------------------


def block(text: str, *seen: Any) -> Block:
    return Block("g", tuple(tuple(command.encode().split()) for command in text.split(";")), seen)


def judge_keys(*entries: Entry) -> None:
    check(RedisModel(), entries)


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        ("SET s a; GET s; INCRBY n 2; INCRBY n 1; DEL s; GET s; DEL s", (b"OK", b"a", 2, 3, 1, None, 0)),
        ("HSET h f a g b; HSET h f c; HINCRBY h n 2; HDEL h g; HDEL h g", (2, 0, 2, 1, 0)),
        ("HSET h b 1 a 2; HGETALL h; HDEL h a; HDEL h b; HGETALL h", (2, ((b"a", b"2"), (b"b", b"1")), 1, 1, ())),
        ("RPUSH l a b; LPUSH l c d; LRANGE l 0 -1; LPOP l; RPOP l", (2, 4, (b"d", b"c", b"a", b"b"), b"d", b"b")),
        ("BLPOP l 1; RPUSH l a; BLPOP l 1; LPOP l", (None, 1, (b"l", b"a"), None)),
        (
            "ZADD z 2 a; ZADD z 1 b; ZADD z 1 a; ZPOPMIN z; ZRANGE z 0 -1 WITHSCORES; ZPOPMIN z; ZPOPMIN z",
            (1, 1, 0, (b"a", b"1"), (b"b", b"1"), (b"b", b"1"), ()),
        ),
    ],
)
def test_the_replies_of_commands(commands: str, replies: tuple[Any, ...]) -> None:
    judge_keys(ok(1, 2, block(commands), replies))
    for place in range(len(replies)):
        wrong = (*replies[:place], b"another", *replies[place + 1 :])
        assert broken(lambda wrong=wrong: judge_keys(ok(1, 2, block(commands), wrong))) == "linearizability"  # type: ignore[misc]


def test_a_block_takes_effect_at_one_moment() -> None:
    both, first, second = block("INCRBY n 1; INCRBY m 1"), block("GET n"), block("GET m")
    judge_keys(ok(1, 8, both, (1, 1)), ok(2, 3, first, (None,)), ok(4, 5, second, (b"1",)))
    halves = ok(1, 8, both, (1, 1)), ok(2, 3, first, (b"1",)), ok(4, 5, second, (None,))
    assert broken(lambda: judge_keys(*halves)) == "linearizability"


def test_a_watched_block_only_takes_effect_if_the_key_is_as_it_was_seen() -> None:
    change = block("GET n; INCRBY n 1", None)
    judge_keys(unknown(1, change), ok(2, 3, block("GET n"), (b"1",)))
    others = ok(1, 2, block("INCRBY n 5"), (5,)), ok(4, 5, block("GET n"), (b"6",))
    assert broken(lambda: judge_keys(others[0], unknown(3, change), others[1])) == "linearizability"


# --- locks ------------------------------------------------------------------------------------------------------------


def judge_locks(*entries: Entry) -> None:
    check(LockModel(), entries)


def take(at: int, token: bytes, value: bool = True) -> Entry:
    """Acquire the lock for 10 s. In these tests, an event's number is also its time in seconds."""
    return ok(at, at + 1, Acquire("l", token, 10.0, at), TimedReply(value, at + 1))


def look(at: int, token: bytes | None) -> Entry:
    return ok(at, at + 1, ReadOwner("l"), TimedReply(token, at + 1))


def test_a_lock_has_one_holder_until_its_time_is_over() -> None:
    judge_locks(take(1, b"a"), take(3, b"b", False), look(5, b"a"), take(12, b"b"), look(14, b"b"))
    judge_locks(take(1, b"a"), look(20, b"a"), look(22, None))  # log time may have fallen behind
    assert broken(lambda: judge_locks(take(1, b"a"), take(3, b"b"))) == "linearizability"
    assert broken(lambda: judge_locks(take(1, b"a"), look(3, None))) == "linearizability"


def test_a_key_that_was_gone_does_not_come_back() -> None:
    assert broken(lambda: judge_locks(take(1, b"a"), look(12, None), look(14, b"a"))) == "linearizability"


def test_only_the_holder_extends_and_releases() -> None:
    extend = ok(3, 4, Extend("l", b"a", 10.0, 3), TimedReply(True, 4))
    judge_locks(take(1, b"a"), extend, look(11, b"a"), look(14, None))
    assert broken(lambda: judge_locks(take(1, b"a"), extend, look(11, None))) == "linearizability"
    other = ok(3, 4, Release("l", b"b"), TimedReply(False, 4))
    own = ok(5, 6, Release("l", b"a"), TimedReply(True, 6))
    judge_locks(take(1, b"a"), other, own, take(7, b"b"))
    assert broken(lambda: judge_locks(take(1, b"a"), own, look(7, b"a"))) == "linearizability"
    wrong = ok(3, 4, Release("l", b"a"), TimedReply(False, 4))
    assert broken(lambda: judge_locks(take(1, b"a"), wrong)) == "linearizability"


def test_a_taker_whose_response_was_lost_may_hold_the_lock_later() -> None:
    lost = unknown(2, Acquire("l", b"b", 10.0, 2))
    judge_locks(take(1, b"a"), lost, look(13, b"b"), look(24, None))
    assert broken(lambda: judge_locks(take(1, b"a"), lost, look(5, b"b"))) == "linearizability"


# --- raffles ----------------------------------------------------------------------------------------------------------

TICKETS = frozenset({b"a", b"b"})


@pytest.mark.parametrize(
    ("rule", "standing"),
    [
        ("", RaffleState(frozenset({b"b"}), ((b"1-0", b"a"),), {b"a": b"1-0"})),
        ("raffle_differs", RaffleState(frozenset({b"a", b"b"}), ((b"1-0", b"a"),), {b"a": b"1-0"})),
        ("raffle_differs", RaffleState(frozenset(), ((b"1-0", b"a"),), {b"a": b"1-0"})),
        ("raffle_differs", RaffleState(frozenset({b"b"}), ((b"1-0", b"a"),), {b"a": b"2-0"})),
        ("lost_draw", RaffleState(frozenset({b"b"}), ((b"2-0", b"a"),), {b"a": b"2-0"})),
        ("lost_draw", RaffleState(TICKETS, (), {})),
    ],
)
def test_the_standing_of_a_raffle(rule: str, standing: RaffleState) -> None:
    entries = [ok(1, 2, Draw("r"), (b"1-0", b"a")), ok(3, 4, ReadRaffle("r"), standing)]
    if rule:
        assert broken(lambda: check_raffle(entries, TICKETS)) == rule
    else:
        check_raffle(entries, TICKETS)


def test_an_entry_is_read_once() -> None:
    entries = [ok(1, 2, ReadNew("r"), (b"1-0",)), ok(3, 4, ReadNew("r"), (b"2-0",))]
    check_raffle(entries, TICKETS)
    entries.append(ok(5, 6, ReadNew("r"), (b"2-0",)))
    assert broken(lambda: check_raffle(entries, TICKETS)) == "read_twice"


# --- records ----------------------------------------------------------------------------------------------------------


def test_members_belong_to_one_key() -> None:
    one, other = b"1" * 12, b"2" * 12

    def key(table_id: bytes, count: int) -> bytes:
        return _encode(KeyRecord(2, LargeTable(table_id, count)))

    records = {
        ROOT + b"0/a": key(one, 2),
        ROOT + b"*members/" + one + b"f": b"",
        ROOT + b"*members/" + one + b"g": b"",
        b"another": b"",
    }
    check_records(records, ROOT)
    for wrong in (
        {ROOT + b"0/a": key(one, 3)},
        {ROOT + b"0/b": key(one, 2)},
        {ROOT + b"0/b": key(other, 1)},
        {ROOT + b"*members/" + other + b"f": b""},
    ):
        assert broken(lambda wrong=wrong: check_records(records | wrong, ROOT)) == "redis_records"  # type: ignore[misc]
    assert leftovers(records, ROOT) == []
    assert leftovers(records | {ROOT + b"*garbage/" + one: b""}, ROOT) == [ROOT + b"*garbage/" + one]


# --- the workloads ----------------------------------------------------------------------------------------------------

STEPS = 150
RUNS_MAX = 30


@pytest.fixture
def _small_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "SMALL_MEMBERS_MAX", 3)


async def run_workloads(directory: Path, seed: int) -> History:
    async with embedded_store(directory / str(seed)) as kv:
        history = History(asyncio.get_running_loop().time)
        workloads = redis_workloads(history, Random(seed))
        await drive([kv] * 6, workloads, Random(seed), STEPS)
    for workload in workloads:
        workload.check()
    return history


@pytest.mark.usefixtures("_small_tables")
async def test_on_the_embedded_store_nothing_is_wrong(tmp_path: Path) -> None:
    for seed in range(length(short=1, long=5)):
        history = await run_workloads(tmp_path, seed)
        assert history.count(Outcome.OK) > STEPS
        assert history.count(Outcome.UNKNOWN, Outcome.OPEN) == 0


@pytest.mark.usefixtures("_small_tables")
@pytest.mark.parametrize(
    "name",
    [
        "watched_keys_may_change",
        "watched_keys_may_come_and_go",
        "scripts_get_other_random_numbers",
        "scripts_run_at_another_time",
        "keys_that_expire_sooner_are_forgotten",
        "ids_of_members_are_used_twice",
        "waiting_clients_miss_a_change",
    ][: length(short=1, long=None)],
)
async def test_a_fault_is_found(tmp_path: Path, name: str) -> None:
    """Detection depends on timing, so several seeds are tried."""
    with MUTANTS[name].applied():
        for seed in range(RUNS_MAX):
            try:
                await run_workloads(tmp_path, seed)
            except (Inconsistent, UnexpectedReply):  # a script that reads damaged records fails immediately
                return
    pytest.fail(f"the mutant survived {RUNS_MAX} runs")
