"""Scripts run on a mirror (a sandbox's record cache) give the same replies and records as commands run on a node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.protocol.model import Block, Compact, Put, RunCommands
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.runs import Done, Failed, Part, Stale
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import DAMAGED
from kvstore.redis.protocol.reply import encode_error
from kvstore.redis.storage import counts
from kvstore.redis.storage import table as tables
from tests.kvstore.redis.cut_templates import TEMPLATES, WORDS
from tests.kvstore.redis.differential import random_commands
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.gateway.random_commands import ALL_KEYS, CommandGenerator
from tests.kvstore.redis.gateway.scripts.sandboxes import Store, script
from tests.kvstore.redis.node import block, numbers
from tests.support.length import length


def test_scripts_in_a_batch_see_different_times() -> None:
    limiter = script("local now = call('TIME') return call('ZADD', KEYS[1], now[1], now[1] .. now[2])", "window")
    done = Store().batch(limiter, limiter, limiter)
    assert isinstance(done, Done)
    assert done.replies == [b":1\r\n"] * 3


def test_mirror_is_reset_after_a_disk_rollback() -> None:
    old_store, store = Store("SET key lost"), Store("SET key kept")  # the same cluster and revision
    assert old_store.run_to_completion("return call('GET', KEYS[1])", "key").replies == [b"$4\r\nlost\r\n"]
    old_store.run_to_completion("return call('GET', KEYS[1])", "key")
    store.mirror = old_store.mirror
    assert store.run_to_completion("return call('GET', KEYS[1])", "key").replies == [b"$4\r\nkept\r\n"]


def test_busy_queue_needs_one_read_per_batch() -> None:
    store = Store(f"RPUSH jobs {numbers(200)}")
    for number in range(12):
        store.run(block(f"RPUSH jobs x{number}", f"SET job:x{number} {number}"))
        done = store.run_to_completion("return call('GETDEL', 'job:' .. call('RPOP', KEYS[1])) + 0", "jobs")
        assert done.effects
        assert (done.replies, store.commit(done)) == ([b":%d\r\n" % number], True)
    assert store.requests == 1


@pytest.mark.parametrize("reads", ["'GET', 'unknown'", "'HGET', KEYS[1], 'unknown'"])
def test_commit_fails_if_a_trusted_guess_was_wrong(reads: str) -> None:
    store = Store(f"HSET table unknown 1 {numbers(200, '{0} 1')}", "SET unknown 1")
    for _ in range(10):
        store.run(block("INCR other"))  # pushes the first writes out of the node's recent changes
    while not store.mirror.is_trusted:
        assert store.commit(store.run_to_completion("call('INCR', 'count')", "table"))
    done = store.run_to_completion(f"call('INCR', 'count') return call({reads})", "table")
    assert (done.replies, store.requests, store.commit(done)) == ([b"$-1\r\n"], 1, False)


@pytest.mark.parametrize("change", ["SET a 2", "DEL a", "SET none 1", "_SET_EVENTS KEA", 100])
def test_effects_are_rejected_if_the_script_read_stale_data(change: str | int) -> None:
    store = Store("SET a 1 PX 100")
    done = store.run_to_completion("call('SET', 'b', #call('MGET', 'a', 'none'))")
    assert done.effects
    if isinstance(change, int):
        store.now_ms += change
    else:
        store.run(block(change))
    assert not store.commit(done)


@pytest.mark.parametrize("source", ["call('SET', 'b', call('EXISTS', 'a'))", "return call('EXISTS', 'a')"])
def test_commit_fails_if_the_log_has_not_reached_an_observed_expiry(source: str) -> None:
    store = Store("SET a 1 PX 100")
    store.now_ms += 100
    done = store.run_to_completion(source, "a")
    store.now_ms -= 1  # the next leader's clock is behind
    assert not store.commit(done)


def test_trim_that_needs_a_sweep_is_sent_as_a_command() -> None:
    store = Store(f"RPUSH l {numbers(700)}")
    assert store.run_to_completion("call('LTRIM', 'l', 1, -1)", "l").effects
    assert store.run_to_completion("call('LTRIM', 'l', 600, -1)", "l").commands


@pytest.mark.parametrize(
    "source",
    [
        "call('SET', 'a', 1, 'PX', 9000)",
        "call('PEXPIRE', 'a', 9000)",
        "call('GETEX', 'a', 'PX', 9000)",
        "call('SET', 'b', 1, 'PX', 9000) call('COPY', 'b', 'c') call('RENAME', 'c', 'a') call('INCR', 'a')",
    ],
)
def test_ttl_counts_from_the_upper_bound_of_the_clock(source: str) -> None:
    store = Store("SET a 1 PX 9000")
    store.clock_uncertainty_ms = 20
    done = store.run_to_completion(source)
    assert done.effects
    assert store.commit(done)
    assert store.run(block("PTTL a")) == [b":9020\r\n"]


def test_slow_commit_shortens_a_ttl_by_less_than_a_tenth() -> None:
    store = Store()
    for ttl_ms, delay_ms, remaining_ms in ((100, 400, 100), (4999, 400, 4999), (5000, 499, 4501), (5000, 500, -2)):
        store.run(block("DEL a"))
        done = store.run_to_completion(f"call('SET', 'a', 1, 'PX', {ttl_ms})")
        store.now_ms += delay_ms
        store.commit(done)
        assert store.run(block("PTTL a")) == [b":%d\r\n" % remaining_ms]


@pytest.mark.parametrize("damaged", [b"0/a", b"*settings"])
def test_damaged_record_gives_the_same_error_as_on_a_node(damaged: bytes) -> None:
    store = Store("SET a 1")
    store.run_to_completion("return call('GET', 'a')")
    store.execute(Put(ROOT + damaged, b"damaged"))
    assert store.run(block("INCR a")) == [block_replies.REFUSED + DAMAGED.encode()]
    outcome = store.batch(script("return call('INCR', 'a')"))
    assert outcome == Failed(encode_error(DAMAGED))


def test_uncommitted_keys_do_not_accumulate_in_the_mirror(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.mirror._UNCOMMITTED_KEYS_MAX", 20)
    store = Store(f"SADD s {numbers(200)}")
    for number in range(4):
        names = numbers(100, f"'{number}:{{0}}',") + "'last'"
        source = f"call('SADD', 's', {names}) call('SMEMBERS', 's') call('SREM', 's', {names})"
        assert store.commit(store.run_to_completion(source))
    assert len(store.mirror.sorted_keys()) < 400


# --- random commands --------------------------------------------------------------------------------------------------

# The gateway handles CLIENT itself. The others depend on a seed, which a node derives from its revision.
EXCLUDED_COMMANDS = frozenset(b"CLIENT HRANDFIELD SPOP".split())
# These run without concurrent writes, because commits validate neither a flush's keys nor SCAN's page boundaries.
LISTING_COMMANDS = frozenset(b"DBSIZE FLUSHALL FLUSHDB KEYS SCAN".split())
TIME_TEMPLATES = [
    "PEXPIRE {key} {life}", "PEXPIRE {key} {life} GT", "PEXPIREAT {key} {soon}", "PTTL {key}", "PERSIST {key}",
    "SET string 1 PX {life}", "SET number 1 PXAT {soon}", "GETEX string PX {life}", "XADD stream * f v",
    "RENAME {key} {key}:2", "RENAME {key}:2 {key}", "MOVE {key} 1", "PUBLISH channel {key}",
]  # fmt: skip


class NodePair:
    """Two nodes that receive the same writes. Only `mirrored` uses a mirror; `outcomes` counts how batches ended."""

    def __init__(self, kind: str, seed: int) -> None:
        self.mirrored = Store()
        self.plain = Store()
        self.rng = CommandGenerator(f"{kind} {seed}")
        self.keys = list(ALL_KEYS) if kind == "all" else [b"k", b"copy"]
        self.commands = self._commands(kind)
        self.outcomes: Counter[str] = Counter()

    def _commands(self, kind: str) -> Iterator[Command]:
        rng = self.rng
        last_id = 40
        for args in iter(rng.command, None) if kind == "all" else random_commands(rng, TEMPLATES[kind], WORDS):
            last_id += b"next" in args
            ids = {b"next": last_id, b"id": last_id - rng.randrange(40)}
            if args[0].upper() not in EXCLUDED_COMMANDS and (
                args[0].upper() not in LISTING_COMMANDS or rng.random() < 0.2
            ):
                yield [b"%d-0" % ids[word] if word in ids else word for word in args]
            if rng.random() < (0.1 if kind == "all" else 0.02):
                key, ttl_ms = rng.choice(self.keys).decode(), rng.choice((100, 5000, 6000))
                soon_ms = self.mirrored.now_ms + rng.randrange(600)
                yield rng.choice(TIME_TEMPLATES).format(key=key, life=ttl_ms, soon=soon_ms).encode().split()

    def next_commands(self, limit: int) -> list[Command]:
        return [next(self.commands) for _ in range(self.rng.randint(1, limit))]

    def apply_to_both(self, request: Any) -> None:
        assert self.mirrored.execute(request) == self.plain.execute(request)

    def wait(self, time_ms: int) -> None:
        self.mirrored.now_ms = self.plain.now_ms = self.mirrored.now_ms + time_ms

    def interfere(self) -> None:
        """Simulate a concurrent action by another client, the background cleanup or an operator."""
        roll = self.rng.random()
        if roll < 0.4:
            self.apply_to_both(RunCommands(ROOT, tuple(Block(0, 3, (tuple(args),)) for args in self.next_commands(3))))
        elif roll < 0.93:
            self.apply_to_both(RunCommands(ROOT, (block(self.rng.choice(("_SWEEP", "_SWEEP", "_EXPIRE"))),)))
        elif roll < 0.96:
            self.apply_to_both(RunCommands(ROOT, (block(f"_SET_EVENTS {self.rng.choice(('', 'KEA', 'En'))}"),)))
        elif roll < 0.98:
            self.apply_to_both(Compact(self.mirrored.machine.revision))
        else:  # overflow the node's list of recent changes
            for _ in range(9):
                self.apply_to_both(Put(b"other", b""))

    def step(self) -> None:
        rng = self.rng
        mirrored = self.mirrored
        plain = self.plain
        while rng.random() < 0.4:
            self.interfere()
        self.wait(rng.choice((0, 0, 0, 1, 50, 200, 2000)))
        commands = self.next_commands(6)
        database = int(rng.random() < 0.05)
        part = Part(database, 3, commands, rng.sample(self.keys, rng.randrange(3)))
        probability = 0 if any(args[0].upper() in LISTING_COMMANDS for args in commands) else 0.2
        mirrored.between_requests = lambda: rng.random() < probability and self.interfere()  # type: ignore[func-returns-value]
        done = mirrored.batch(part)
        assert isinstance(done, (Done, Stale)), (done, commands)
        if isinstance(done, Stale):
            self.outcomes["stale"] += 1
            return
        if done.writes or not done.is_confirmed:
            mirrored.between_requests()
        mirrored.now_ms += rng.choice((0, 0, 0, 30, 300)) if done.effects else 0
        if not mirrored.commit(done):
            self.outcomes["lost"] += 1
        elif done.effects:
            self.outcomes["effects"] += 1
            assert done.replies == plain.run(Block(database, 3, tuple(map(tuple, commands)))), commands
        else:  # the node runs only the write commands, so compare with an unmirrored batch
            self.outcomes["commands" if done.writes else "reads"] += 1
            other = plain.batch(part, may_use_mirror=False)
            assert isinstance(other, Done)
            assert (done.replies, done.commands) == (other.replies, other.commands), commands
            assert plain.commit(other)
        self.wait(0)
        assert mirrored.records() == plain.records(), commands


@pytest.mark.parametrize("seed", range(length(short=1, long=4)))
@pytest.mark.parametrize("kind", ["all", *TEMPLATES])
def test_random_commands_leave_the_same_records_as_on_a_node(
    kind: str, seed: int, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed != 1:  # seed 1 uses the production limits
        request.getfixturevalue("small_limits")
        monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", seed)
        monkeypatch.setattr(counts, "CHILDREN_MAX", 4)
        if kind == "all":  # these commands produce hundreds of garbage records at a time
            monkeypatch.setattr("kvstore.redis.internal.expiry._SWEEP_BATCH_MAX", 500)
        monkeypatch.setattr("kvstore.redis.gateway.scripts.copy._PAGE_MIN", 2)
        monkeypatch.setattr("kvstore.redis.gateway.scripts.copy._PAGES_BEFORE_GUESSING", seed)
        monkeypatch.setattr("kvstore.redis.gateway.scripts.mirror._TRUST_THRESHOLD", seed)
    nodes = NodePair(kind, seed)
    steps = length(short=30, long=250)
    for _ in range(steps):
        nodes.step()
    assert nodes.outcomes["effects"] > steps // 10, nodes.outcomes
