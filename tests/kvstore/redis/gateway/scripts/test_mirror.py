"""Scripts run on a mirror produce the same replies and records as commands run on a node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.protocol import codec, versions
from kvstore.protocol.model import EFFECTS, Block, Compact, Put, RaiseVersion, Range, RunCommands
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.hints import Hints
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.gateway.scripts.runs import Done, Failed, Outcome, Part, Query, Run, Stale, execute_task
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import DAMAGED
from kvstore.redis.protocol.reply import encode_error
from kvstore.redis.storage import counts
from kvstore.redis.storage import table as tables
from kvstore.state.access.keys import NODE
from kvstore.state.machine import DATA
from tests.kvstore.redis.alike import random_commands
from tests.kvstore.redis.gateway.scripts.test_copy import LUA, numbers, script
from tests.kvstore.redis.gateway.test_like_redis import ALL_KEYS, Chance
from tests.kvstore.redis.test_cuts import FORMS, WORDS, small  # noqa: F401  # a fixture
from tests.kvstore.redis.test_state import ROOT, Node, block
from tests.kvstore.state.model import Call, entry
from tests.support.length import length


class Store(Node):
    """A node and a sandbox's mirror of it. `between_requests` is called before every request except the first."""

    doubt_ms = 0

    def __init__(self, *commands: str) -> None:
        super().__init__()
        self.mirror, self.hints = Mirror(), Hints()
        self.between: Callable[[], object] = lambda: None
        self.requests = 0
        self.do(Call(RaiseVersion(versions.VERSION), actor=NODE))
        self.run(block("PING", *commands))

    def raw(self, *calls: Any, at_ms: int | None = None, version: int = versions.VERSION) -> list[bytes]:
        clocks = codec.ClockStamp(self.now_ms, self.now_ms + self.doubt_ms, 0)
        return self.machine.apply(self.machine.applied_index + 1, 1, DATA, entry(self.now_ms, calls, version, clocks))

    def batch(self, *parts: Part, may_follow: bool = True) -> Outcome:
        self.requests = 0
        return execute_task(Run(ROOT, 1, list(parts), may_follow), LUA, self.hints, self.mirror, self._ask)

    def done(self, text: str, *keys: str) -> Done:
        outcome = self.batch(script(text, *keys))
        assert isinstance(outcome, Done), outcome
        assert outcome.has_followed
        return outcome

    def commit(self, done: Done) -> bool:
        """Commit the outcome as the gateway would, and return whether it took effect."""
        if done.is_confirmed and not done.writes:
            return True
        commands = ((EFFECTS, done.effects),) if done.effects else (*done.listed, *done.commands)
        (response,) = self.run(Block(0, 3, commands, done.watched, done.now_ms, 1))
        assert response in (b"", block_replies.CHANGED)
        return not response

    def records(self) -> list[tuple[bytes, bytes, int]]:
        found = self.read(Range(b"", b""))
        assert not found.more
        return [(record.key, record.value, record.mod_revision) for record in found.records]

    def _ask(self, question: Query) -> bytes:
        if question.kind != "store":
            return question.args[0]
        if self.requests:
            self.between()
        self.requests += 1
        asked = Block(question.database, 3, tuple(map(tuple, question.commands)), (), question.at_ms)
        if (response := self._answer(asked)) != block_replies.NEEDS_LOG:
            return response
        self.run(block("PING"))  # records the current time in the log
        return self._answer(asked)

    def _answer(self, asked: Block) -> bytes:
        packed = self.machine.run_commands(RunCommands(ROOT, (asked,)), 0, self.now_ms, self.now_ms + self.doubt_ms)
        result: Any = codec.decode_result(packed)
        return bytes(result.answers[0])


def test_the_scripts_of_a_batch_get_different_times() -> None:
    limiter = script("local now = call('TIME') return call('ZADD', KEYS[1], now[1], now[1] .. now[2])", "window")
    done = Store().batch(limiter, limiter, limiter)
    assert isinstance(done, Done)
    assert done.replies == [b":1\r\n"] * 3


def test_a_mirror_begins_anew_if_the_disks_were_rolled_back() -> None:
    lost, store = Store("SET key lost"), Store("SET key kept")  # the same cluster and revision
    assert lost.done("return call('GET', KEYS[1])", "key").replies == [b"$4\r\nlost\r\n"]
    lost.done("return call('GET', KEYS[1])", "key")
    store.mirror = lost.mirror
    assert store.done("return call('GET', KEYS[1])", "key").replies == [b"$4\r\nkept\r\n"]


def test_a_busy_queue_needs_one_read_for_each_batch() -> None:
    store = Store(f"RPUSH jobs {numbers(200)}")
    for number in range(12):
        store.run(block(f"RPUSH jobs x{number}", f"SET job:x{number} {number}"))
        done = store.done("return call('GETDEL', 'job:' .. call('RPOP', KEYS[1])) + 0", "jobs")
        assert done.effects
        assert (done.replies, store.commit(done)) == ([b":%d\r\n" % number], True)
    assert store.requests == 1


@pytest.mark.parametrize("reads", ["'GET', 'unknown'", "'HGET', KEYS[1], 'unknown'"])
def test_the_commit_refuses_a_wrong_guess_that_was_trusted(reads: str) -> None:
    store = Store(f"HSET table unknown 1 {numbers(200, '{0} 1')}", "SET unknown 1")
    for _ in range(10):
        store.run(block("INCR other"))  # pushes the first writes out of the node's recent changes
    while not store.mirror.is_trusted:
        assert store.commit(store.done("call('INCR', 'count')", "table"))
    done = store.done(f"call('INCR', 'count') return call({reads})", "table")
    assert (done.replies, store.requests, store.commit(done)) == ([b"$-1\r\n"], 1, False)


@pytest.mark.parametrize("meanwhile", ["SET a 2", "DEL a", "SET none 1", "_SET_EVENTS KEA", 100])
def test_effects_are_refused_if_what_the_scripts_have_seen_is_no_longer_true(meanwhile: str | int) -> None:
    store = Store("SET a 1 PX 100")
    done = store.done("call('SET', 'b', #call('MGET', 'a', 'none'))")
    assert done.effects
    if isinstance(meanwhile, int):
        store.now_ms += meanwhile
    else:
        store.run(block(meanwhile))
    assert not store.commit(done)


@pytest.mark.parametrize("text", ["call('SET', 'b', call('EXISTS', 'a'))", "return call('EXISTS', 'a')"])
def test_a_key_has_expired_only_if_the_log_gets_this_time(text: str) -> None:
    store = Store("SET a 1 PX 100")
    store.now_ms += 100
    done = store.done(text, "a")
    store.now_ms -= 1  # the next leader's clock is behind
    assert not store.commit(done)


def test_only_a_node_leaves_records_to_the_sweep() -> None:
    store = Store(f"RPUSH l {numbers(700)}")
    assert store.done("call('LTRIM', 'l', 1, -1)", "l").effects
    assert store.done("call('LTRIM', 'l', 600, -1)", "l").commands


@pytest.mark.parametrize(
    "text",
    [
        "call('SET', 'a', 1, 'PX', 9000)",
        "call('PEXPIRE', 'a', 9000)",
        "call('GETEX', 'a', 'PX', 9000)",
        "call('SET', 'b', 1, 'PX', 9000) call('COPY', 'b', 'c') call('RENAME', 'c', 'a') call('INCR', 'a')",
    ],
)
def test_a_time_to_live_counts_from_the_latest_that_the_real_time_may_be(text: str) -> None:
    store = Store("SET a 1 PX 9000")
    store.doubt_ms = 20
    done = store.done(text)
    assert done.effects
    assert store.commit(done)
    assert store.run(block("PTTL a")) == [b":9020\r\n"]


def test_a_slow_commit_takes_little_or_nothing_from_a_time_to_live() -> None:
    store = Store()
    for life_ms, delay_ms, left_ms in ((100, 400, 100), (4999, 400, 4999), (5000, 499, 4501), (5000, 500, -2)):
        store.run(block("DEL a"))
        done = store.done(f"call('SET', 'a', 1, 'PX', {life_ms})")
        store.now_ms += delay_ms
        store.commit(done)
        assert store.run(block("PTTL a")) == [b":%d\r\n" % left_ms]


@pytest.mark.parametrize("damaged", [b"0/a", b"*settings"])
def test_a_damaged_record_gives_the_error_of_a_node(damaged: bytes) -> None:
    store = Store("SET a 1")
    store.done("return call('GET', 'a')")
    store.do(Put(ROOT + damaged, b"damaged"))
    assert store.run(block("INCR a")) == [block_replies.REFUSED + DAMAGED.encode()]
    outcome = store.batch(script("return call('INCR', 'a')"))
    assert outcome == Failed(encode_error(DAMAGED))


def test_names_that_the_store_never_gets_do_not_fill_the_mirror(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.mirror._UNCOMMITTED_KEYS_MAX", 20)
    store = Store(f"SADD s {numbers(200)}")
    for number in range(4):
        names = numbers(100, f"'{number}:{{0}}',") + "'last'"
        text = f"call('SADD', 's', {names}) call('SMEMBERS', 's') call('SREM', 's', {names})"
        assert store.commit(store.done(text))
    assert len(store.mirror.sorted_keys()) < 400


# --- random commands --------------------------------------------------------------------------------------------------

# The gateway handles CLIENT itself. The others depend on a seed, which a node derives from its revision.
LEFT_OUT = frozenset(b"CLIENT HRANDFIELD SPOP".split())
# These run without concurrent writes, because commits validate neither a flush's keys nor SCAN's page boundaries.
LISTING = frozenset(b"DBSIZE FLUSHALL FLUSHDB KEYS SCAN".split())
WITH_TIME = [
    "PEXPIRE {key} {life}", "PEXPIRE {key} {life} GT", "PEXPIREAT {key} {soon}", "PTTL {key}", "PERSIST {key}",
    "SET string 1 PX {life}", "SET number 1 PXAT {soon}", "GETEX string PX {life}", "XADD stream * f v",
    "RENAME {key} {key}:2", "RENAME {key}:2 {key}", "MOVE {key} 1", "PUBLISH channel {key}",
]  # fmt: skip


class Twins:
    """Two nodes that receive the same writes. Only `mirrored` uses a mirror; `outcomes` counts how batches ended."""

    def __init__(self, kind: str, seed: int) -> None:
        self.ours, self.plain = Store(), Store()
        self.rng = Chance(f"{kind} {seed}")
        self.keys = list(ALL_KEYS) if kind == "all" else [b"k", b"copy"]
        self.commands = self._commands(kind)
        self.seen: Counter[str] = Counter()

    def _commands(self, kind: str) -> Iterator[Command]:
        rng, last_id = self.rng, 40
        for args in iter(rng.command, None) if kind == "all" else random_commands(rng, FORMS[kind], WORDS):
            last_id += b"next" in args
            ids = {b"next": last_id, b"id": last_id - rng.randrange(40)}
            if args[0].upper() not in LEFT_OUT and (args[0].upper() not in LISTING or rng.random() < 0.2):
                yield [b"%d-0" % ids[word] if word in ids else word for word in args]
            if rng.random() < (0.1 if kind == "all" else 0.02):
                key, life_ms = rng.choice(self.keys).decode(), rng.choice((100, 5000, 6000))
                soon_ms = self.ours.now_ms + rng.randrange(600)
                yield rng.choice(WITH_TIME).format(key=key, life=life_ms, soon=soon_ms).encode().split()

    def some(self, most: int) -> list[Command]:
        return [next(self.commands) for _ in range(self.rng.randint(1, most))]

    def both(self, request: Any) -> None:
        assert self.ours.do(request) == self.plain.do(request)

    def wait(self, time_ms: int) -> None:
        self.ours.now_ms = self.plain.now_ms = self.ours.now_ms + time_ms

    def disturb(self) -> None:
        """Simulate a concurrent action by another client, the background cleanup or an operator."""
        way = self.rng.random()
        if way < 0.4:
            self.both(RunCommands(ROOT, tuple(Block(0, 3, (tuple(args),)) for args in self.some(3))))
        elif way < 0.93:
            self.both(RunCommands(ROOT, (block(self.rng.choice(("_SWEEP", "_SWEEP", "_EXPIRE"))),)))
        elif way < 0.96:
            self.both(RunCommands(ROOT, (block(f"_SET_EVENTS {self.rng.choice(('', 'KEA', 'En'))}"),)))
        elif way < 0.98:
            self.both(Compact(self.ours.machine.revision))
        else:  # overflow the node's list of recent changes
            for _ in range(9):
                self.both(Put(b"other", b""))

    def step(self) -> None:
        rng, ours, plain = self.rng, self.ours, self.plain
        while rng.random() < 0.4:
            self.disturb()
        self.wait(rng.choice((0, 0, 0, 1, 50, 200, 2000)))
        commands, database = self.some(6), int(rng.random() < 0.05)
        part = Part(database, 3, commands, rng.sample(self.keys, rng.randrange(3)))
        share = 0 if any(args[0].upper() in LISTING for args in commands) else 0.2
        ours.between = lambda: rng.random() < share and self.disturb()  # type: ignore[func-returns-value]
        done = ours.batch(part)
        assert isinstance(done, (Done, Stale)), (done, commands)
        if isinstance(done, Stale):
            self.seen["stale"] += 1
            return
        if done.writes or not done.is_confirmed:
            ours.between()
        ours.now_ms += rng.choice((0, 0, 0, 30, 300)) if done.effects else 0
        if not ours.commit(done):
            self.seen["lost"] += 1
        elif done.effects:
            self.seen["effects"] += 1
            assert done.replies == plain.run(Block(database, 3, tuple(map(tuple, commands)))), commands
        else:  # the node runs only the write commands, so compare with an unmirrored batch
            self.seen["commands" if done.writes else "reads"] += 1
            other = plain.batch(part, may_follow=False)
            assert isinstance(other, Done)
            assert (done.replies, done.commands) == (other.replies, other.commands), commands
            assert plain.commit(other)
        self.wait(0)
        assert ours.records() == plain.records(), commands


@pytest.mark.parametrize("seed", range(length(short=1, long=4)))
@pytest.mark.parametrize("kind", ["all", *FORMS])
def test_random_commands_leave_the_same_records_as_on_a_node(
    kind: str, seed: int, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed != 1:  # seed 1 uses the production limits
        request.getfixturevalue("small")
        monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", seed)
        monkeypatch.setattr(counts, "CHILDREN_MAX", 4)
        if kind == "all":  # these commands produce hundreds of garbage records at a time
            monkeypatch.setattr("kvstore.redis.internal.expiry._SWEEP_BATCH_MAX", 500)
        monkeypatch.setattr("kvstore.redis.gateway.scripts.copy._PAGE_MIN", 2)
        monkeypatch.setattr("kvstore.redis.gateway.scripts.copy._PAGES_BEFORE_GUESSING", seed)
        monkeypatch.setattr("kvstore.redis.gateway.scripts.mirror._TRUSTED_AFTER", seed)
    twins, steps = Twins(kind, seed), length(short=30, long=250)
    for _ in range(steps):
        twins.step()
    assert twins.seen["effects"] > steps // 10, twins.seen
