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


def violated_rule(run_check: Callable[[], object]) -> str:
    with pytest.raises(Inconsistent) as caught:
        run_check()
    return caught.value.rule


# --- keys -------------------------------------------------------------------------------------------------------------


def block(text: str, *seen: Any) -> Block:
    return Block("g", tuple(tuple(command.encode().split()) for command in text.split(";")), seen)


def check_keys(*entries: Entry) -> None:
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
def test_model_accepts_only_the_correct_replies(commands: str, replies: tuple[Any, ...]) -> None:
    check_keys(ok(1, 2, block(commands), replies))
    for index in range(len(replies)):
        wrong = (*replies[:index], b"another", *replies[index + 1 :])
        assert violated_rule(lambda wrong=wrong: check_keys(ok(1, 2, block(commands), wrong))) == "linearizability"  # type: ignore[misc]


def test_transaction_must_be_atomic() -> None:
    both = block("INCRBY n 1; INCRBY m 1")
    first = block("GET n")
    second = block("GET m")
    check_keys(ok(1, 8, both, (1, 1)), ok(2, 3, first, (None,)), ok(4, 5, second, (b"1",)))
    torn = ok(1, 8, both, (1, 1)), ok(2, 3, first, (b"1",)), ok(4, 5, second, (None,))
    assert violated_rule(lambda: check_keys(*torn)) == "linearizability"


def test_transaction_takes_effect_only_if_watched_key_is_unchanged() -> None:
    change = block("GET n; INCRBY n 1", None)
    check_keys(unknown(1, change), ok(2, 3, block("GET n"), (b"1",)))
    others = ok(1, 2, block("INCRBY n 5"), (5,)), ok(4, 5, block("GET n"), (b"6",))
    assert violated_rule(lambda: check_keys(others[0], unknown(3, change), others[1])) == "linearizability"


# --- locks ------------------------------------------------------------------------------------------------------------


def check_locks(*entries: Entry) -> None:
    check(LockModel(), entries)


def acquire(at: int, token: bytes, value: bool = True) -> Entry:
    """Acquire the lock for 10 s. In these tests, an event's number is also its time in seconds."""
    return ok(at, at + 1, Acquire("l", token, 10.0, at), TimedReply(value, at + 1))


def read_owner(at: int, token: bytes | None) -> Entry:
    return ok(at, at + 1, ReadOwner("l"), TimedReply(token, at + 1))


def test_lock_has_one_holder_until_it_expires() -> None:
    check_locks(acquire(1, b"a"), acquire(3, b"b", False), read_owner(5, b"a"), acquire(12, b"b"), read_owner(14, b"b"))
    check_locks(acquire(1, b"a"), read_owner(20, b"a"), read_owner(22, None))  # Redis time may have fallen behind
    assert violated_rule(lambda: check_locks(acquire(1, b"a"), acquire(3, b"b"))) == "linearizability"
    assert violated_rule(lambda: check_locks(acquire(1, b"a"), read_owner(3, None))) == "linearizability"


def test_expired_lock_must_not_reappear() -> None:
    assert (
        violated_rule(lambda: check_locks(acquire(1, b"a"), read_owner(12, None), read_owner(14, b"a")))
        == "linearizability"
    )


def test_only_the_holder_can_extend_and_release() -> None:
    extend = ok(3, 4, Extend("l", b"a", 10.0, 3), TimedReply(True, 4))
    check_locks(acquire(1, b"a"), extend, read_owner(11, b"a"), read_owner(14, None))
    assert violated_rule(lambda: check_locks(acquire(1, b"a"), extend, read_owner(11, None))) == "linearizability"
    foreign_release = ok(3, 4, Release("l", b"b"), TimedReply(False, 4))
    holder_release = ok(5, 6, Release("l", b"a"), TimedReply(True, 6))
    check_locks(acquire(1, b"a"), foreign_release, holder_release, acquire(7, b"b"))
    assert (
        violated_rule(lambda: check_locks(acquire(1, b"a"), holder_release, read_owner(7, b"a"))) == "linearizability"
    )
    failed_release = ok(3, 4, Release("l", b"a"), TimedReply(False, 4))
    assert violated_rule(lambda: check_locks(acquire(1, b"a"), failed_release)) == "linearizability"


def test_unknown_acquire_may_take_effect_after_expiry() -> None:
    unknown_acquire = unknown(2, Acquire("l", b"b", 10.0, 2))
    check_locks(acquire(1, b"a"), unknown_acquire, read_owner(13, b"b"), read_owner(24, None))
    assert (
        violated_rule(lambda: check_locks(acquire(1, b"a"), unknown_acquire, read_owner(5, b"b"))) == "linearizability"
    )


# --- raffles ----------------------------------------------------------------------------------------------------------

TICKETS = frozenset({b"a", b"b"})


@pytest.mark.parametrize(
    ("rule", "state"),
    [
        ("", RaffleState(frozenset({b"b"}), ((b"1-0", b"a"),), {b"a": b"1-0"})),
        ("raffle_differs", RaffleState(frozenset({b"a", b"b"}), ((b"1-0", b"a"),), {b"a": b"1-0"})),
        ("raffle_differs", RaffleState(frozenset(), ((b"1-0", b"a"),), {b"a": b"1-0"})),
        ("raffle_differs", RaffleState(frozenset({b"b"}), ((b"1-0", b"a"),), {b"a": b"2-0"})),
        ("lost_draw", RaffleState(frozenset({b"b"}), ((b"2-0", b"a"),), {b"a": b"2-0"})),
        ("lost_draw", RaffleState(TICKETS, (), {})),
    ],
)
def test_raffle_state_must_match_the_draws(rule: str, state: RaffleState) -> None:
    entries = [ok(1, 2, Draw("r"), (b"1-0", b"a")), ok(3, 4, ReadRaffle("r"), state)]
    if rule:
        assert violated_rule(lambda: check_raffle(entries, TICKETS)) == rule
    else:
        check_raffle(entries, TICKETS)


def test_detects_stream_entry_read_twice() -> None:
    entries = [ok(1, 2, ReadNew("r"), (b"1-0",)), ok(3, 4, ReadNew("r"), (b"2-0",))]
    check_raffle(entries, TICKETS)
    entries.append(ok(5, 6, ReadNew("r"), (b"2-0",)))
    assert violated_rule(lambda: check_raffle(entries, TICKETS)) == "read_twice"


# --- records ----------------------------------------------------------------------------------------------------------


def test_members_must_belong_to_exactly_one_key() -> None:
    first_id = b"1" * 12
    second_id = b"2" * 12

    def key(table_id: bytes, count: int) -> bytes:
        return _encode(KeyRecord(2, LargeTable(table_id, count)))

    records = {
        ROOT + b"0/a": key(first_id, 2),
        ROOT + b"*members/" + first_id + b"f": b"",
        ROOT + b"*members/" + first_id + b"g": b"",
        b"another": b"",
    }
    check_records(records, ROOT)
    for wrong in (
        {ROOT + b"0/a": key(first_id, 3)},
        {ROOT + b"0/b": key(first_id, 2)},
        {ROOT + b"0/b": key(second_id, 1)},
        {ROOT + b"*members/" + second_id + b"f": b""},
    ):
        assert violated_rule(lambda wrong=wrong: check_records(records | wrong, ROOT)) == "redis_records"  # type: ignore[misc]
    assert leftovers(records, ROOT) == []
    assert leftovers(records | {ROOT + b"*garbage/" + first_id: b""}, ROOT) == [ROOT + b"*garbage/" + first_id]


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
async def test_redis_workloads_pass_on_the_embedded_store(tmp_path: Path) -> None:
    for seed in range(length(short=1, long=5)):
        history = await run_workloads(tmp_path, seed)
        assert history.count(Outcome.OK) > STEPS
        assert history.count(Outcome.UNKNOWN, Outcome.OPEN) == 0


@pytest.mark.usefixtures("_small_tables")
@pytest.mark.parametrize(
    "name",
    [
        "ignore_watched_key_changes",
        "watch_misses_create_then_delete",
        "replay_ignores_seed",
        "replay_ignores_timestamp",
        "cleanup_ignores_shortened_ttl",
        "member_ids_are_reused",
        "blocked_client_misses_wakeup",
    ][: length(short=1, long=None)],
)
async def test_redis_workloads_detect_mutant(tmp_path: Path, name: str) -> None:
    """Detection depends on timing, so several seeds are tried."""
    with MUTANTS[name].applied():
        for seed in range(RUNS_MAX):
            try:
                await run_workloads(tmp_path, seed)
            except (Inconsistent, UnexpectedReply):  # a script that reads damaged records fails immediately
                return
    pytest.fail(f"the mutant survived {RUNS_MAX} runs")
