"""Scripts fetch their records in few requests, and neither guessing nor prefetching changes their results.

A script runs on a partial copy of the data. A guess is the assumption that a record not yet fetched does not exist.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvstore.protocol.model import ANYBODY, Block, SetAccess
from kvstore.redis.gateway.scripts.runs import Failed, Part, Stale
from kvstore.redis.protocol import block_replies
from kvstore.redis.storage import counts
from kvstore.redis.storage import table as tables
from kvstore.state.access.keys import NODE
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.gateway.random_commands import UNORDERED_COMMANDS, CommandGenerator
from tests.kvstore.redis.gateway.scripts.sandboxes import Sandbox, script
from tests.kvstore.redis.node import block, numbers
from tests.kvstore.state.model import Call


@pytest.fixture
def tiny_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", 2)


@pytest.mark.parametrize(
    ("body", "requests_max"),
    [
        ("n = call('DEL', unpack(names))", 5),
        ("for _, name in ipairs(names) do n = n + call('DEL', 'cache:' .. name) end", 5),
        ("for _, name in ipairs(names) do n = n + call('GET', 'cache:' .. name) end", 5),  # fails on a missing value
        ("for _, name in ipairs(names) do n = n + call('HGET', 'table', name) end", 6),
        ("for _, name in ipairs(names) do n = n + call('EXISTS', call('GET', name) or 'none') end", 7),
        ("for _, name in ipairs(names) do n = n + 1 - call('EXISTS', name:gsub('.', {['1'] = 'x'}) .. 'x') end", 8),
        ("for _, name in ipairs(names) do n = n + (call('LPOP', 'list') and 1) end", 7),
    ],
)
def test_script_with_many_keys_or_members_needs_few_requests(body: str, requests_max: int) -> None:
    sandbox = Sandbox(
        f"SADD names {numbers(500)}",
        f"MSET {numbers(500, '{0} cache:{0} cache:{0} 1')}",
        f"HSET table {numbers(500, '{0} 1')}",
        f"RPUSH list {numbers(500)}",
    )
    done = sandbox.run_to_completion(script(f"local n, names = 0, call('SMEMBERS', KEYS[1]) {body} return n", "names"))
    assert done.replies == [b":500\r\n"]
    assert sandbox.requests <= requests_max


@pytest.mark.usefixtures("tiny_tables")
def test_pages_of_many_tables_are_fetched_together() -> None:
    sandbox = Sandbox(*[f"SADD set{number} a b c" for number in range(200)])
    done = sandbox.run_to_completion(
        script("local n = 0 for i = 0, 199 do n = n + #call('SMEMBERS', 'set' .. i) end return n")
    )
    assert (done.replies, sandbox.requests < 15) == ([b":600\r\n"], True)


def test_computed_members_are_prefetched_if_guess_aborts_script() -> None:
    sandbox = Sandbox(f"HSET table {numbers(500, '{0} 1')}")
    done = sandbox.run_to_completion(
        script("local n = 0 for i = 0, 499 do n = n + call('HGET', 'table', i) end return n", "table")
    )
    assert (done.replies, sandbox.requests < 25) == ([b":500\r\n"], True)


def test_hints_let_queue_workers_run_without_retries() -> None:
    sandbox = Sandbox(f"RPUSH jobs {numbers(300, 'x{0}')}", f"MSET {numbers(300, 'job:x{0}:data {0} w{0}:lock 1')}")
    source = (
        "assert(call('GET', KEYS[2] .. ':lock')) return call('GET', 'job:' .. call('LPOP', KEYS[1]) .. ':data') + 0"
    )
    for first in (0, 20):
        done = sandbox.run_to_completion(*[script(source, "jobs", f"w{first + number}") for number in range(20)])
        assert done.replies == [b":%d\r\n" % (first + number) for number in range(20)]
        assert sandbox.commit(done) != block_replies.CHANGED
    assert sandbox.requests == 2
    assert len(done.watched) == 41  # the declared keys `w…` were not read


@pytest.mark.parametrize(
    "source",
    [
        "return call('GET', 'a') + 0",
        "if not call('GET', 'a') then call('SET', 'wrong', 1) error('no') end return 1",
        "local is_done, found = pcall(call, 'LINDEX', 'l', 0) call('GET', 'a') return found + 0",
        "local found = call('GET', 'a') while not found do end return 1",
        "while not call('GET', 'a') do pcall(call, 'PING') end return 1",
        "local i = 0 while call('EXISTS', 'k' .. i) == 0 do i = i + 1 end return i - 2",
        "return call('GET', call('GET', 'a') and 'a' or 'secret') + 0",
        "if not call('GET', 'a') then call('GET', 'secret') call('KEYS', '*') end return 1",
    ],
)
def test_wrong_guess_has_no_side_effects(source: str) -> None:
    sandbox = Sandbox("SET a 1", "SET k3 1", "SET secret 7", "RPUSH l 1")
    sandbox.node.apply(SetAccess("root", is_new=True, admin=True, secret=bytes(32)))
    readable = tuple(ROOT + b"0/" + name for name in (b"a", b"k", b"l"))
    sandbox.node.apply(Call(SetAccess(ANYBODY, is_new=True, read=readable), credential_id=NODE))
    done = sandbox.run_to_completion(script(source))
    assert (done.replies, done.commands) == ([b":1\r\n"], [])
    assert sandbox.node.run_read(Block(0, 3, (), done.watched)) == [b""]
    for forbidden in ("call('GET', 'a') return redis.pcall('GET', 'secret')", "return call('EXISTS', 'none')"):
        failed = sandbox.run(script(forbidden))
        assert isinstance(failed, Failed)
        assert failed.reply.startswith(b"-NOPERM")


def test_loop_that_skips_forbidden_keys_succeeds() -> None:
    sandbox = Sandbox(f"RPUSH a {numbers(50, 'a{0} b{0}')}", f"MSET {numbers(50, 'a{0} 1 b{0} 2')}")
    sandbox.node.restrict_access(read=(ROOT + b"0/a",))
    source = (
        "local n, all = 0, call('LRANGE', 'a', 0, -1) for i = 1, #all, 2 do n = n + call('STRLEN', all[i]) end return n"
    )
    assert (sandbox.run_to_completion(script(source, "a")).replies, sandbox.requests < 15) == ([b":50\r\n"], True)


def test_hint_for_a_forbidden_key_is_harmless() -> None:
    sandbox = Sandbox("MSET a:more 1 b:more 1")
    source = "return KEYS[1] == 'a' and call('GET', 'a:more') or 0"
    sandbox.run_to_completion(script(source, "a"))
    sandbox.node.restrict_access(read=(ROOT + b"0/a",))
    sandbox.hints.predict = lambda calls, db: iter([b"b:more", b"a:more"])  # type: ignore[method-assign]
    assert sandbox.run_to_completion(script(source, "a")).replies == [b"$1\r\n1\r\n"]


def test_commit_pops_the_same_random_member_as_the_script() -> None:
    sandbox = Sandbox(f"SADD s {numbers(100)}")
    done = sandbox.run_to_completion(script("call('SRANDMEMBER', 's') return call('SPOP', 's') + 0"))
    sandbox.commit(done)
    assert sandbox.node.run_read(block(f"SISMEMBER s {int(done.replies[0][1:])}", "SCARD s")) == [b":0\r\n:99\r\n"]


def test_guessed_key_is_watched_like_a_read() -> None:
    sandbox = Sandbox("PING")
    done = sandbox.run_to_completion(script("return call('SETNX', 'a', 1)"))
    sandbox.node.run(block("SET a 2"))
    assert sandbox.commit(done) == block_replies.CHANGED


@pytest.mark.usefixtures("tiny_tables")
def test_script_never_sees_a_partial_change() -> None:
    """A large key may change or be renamed between the reads of the key and of its members."""
    sandbox = Sandbox("SADD s a b c d", "RPUSH l a b c d")
    sandbox.between_requests = lambda: sandbox.node.run(block("SPOP s"))
    assert isinstance(sandbox.run(script("return call('SMEMBERS', KEYS[1])", "s")), Stale)
    assert isinstance(sandbox.run(script("return call('SISMEMBER', KEYS[1], 'a')", "s")), Stale)
    sandbox.between_requests = lambda: sandbox.node.run(block("LSET l 0 new", "RENAME l other"))
    assert isinstance(sandbox.run(script("return call('LINDEX', 'other', 0)", "l")), Stale)


def test_listed_key_is_watched_only_if_the_script_reads_it() -> None:
    sandbox = Sandbox("SET a 1", "SET b 2", "SET gone 1 PX 10")
    sandbox.node.now_ms += 10
    sandbox.node.run(block("SET c 3"))
    done = sandbox.run_to_completion(script("return table.concat(call('KEYS', '*')) .. call('GET', 'b')"))
    assert (done.replies, sandbox.requests) == ([b"$4\r\nabc2\r\n"], 2)
    assert [watched.key for watched in done.watched] == [b"b"]


@pytest.mark.usefixtures("tiny_tables")
@pytest.mark.parametrize("seed", range(2))
def test_random_commands_get_the_same_replies_on_a_copy(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.copy._PAGE_MIN", 2)
    monkeypatch.setattr("kvstore.redis.gateway.scripts.copy._PAGES_BEFORE_GUESSING", 1)
    rng = CommandGenerator(seed)
    sandbox = Sandbox("PING")

    def is_comparable(command: Sequence[bytes]) -> bool:
        """Exclude replies whose order changes when a table becomes large, as well as flushes and SELECT."""
        return command[0].upper() not in {*UNORDERED_COMMANDS, b"FLUSHDB", b"FLUSHALL", b"SELECT"}

    for _ in range(40):
        commands = [list(command) for _ in range(25) if is_comparable(command := rng.command())]
        done = sandbox.run_to_completion(
            Part(0, 3, commands, rng.sample([b"list", b"list:2", b"zset", b"hash", b"stream"], 3))
        )
        direct = sandbox.node.run(Block(0, 3, tuple(map(tuple, commands)), done.watched))
        assert done.replies == direct, commands


def test_rank_lookup_needs_one_request_per_index_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counts, "BUCKET_SIZE", 4)
    monkeypatch.setattr(counts, "CHILDREN_MAX", 8)
    sandbox = Sandbox(f"ZADD z {numbers(2048, '{0} m{0}')}")
    done = sandbox.run_to_completion(
        script("return {call('ZCOUNT', KEYS[1], 1002, 'inf'), call('ZRANGE', KEYS[1], 1003, 1003)}", "z")
    )
    assert done.replies == [b"*2\r\n:1046\r\n*1\r\n$5\r\nm1003\r\n"]
    assert sandbox.requests <= 8


def test_script_sees_its_writes_into_a_large_removed_range() -> None:
    sandbox = Sandbox("ZADD z " + numbers(2000, "{0} m{0}"), "RPUSH l " + numbers(2000), *["XADD s * f v"] * 2000)
    source = """return {call('ZREMRANGEBYSCORE', 'z', 0, 999), call('ZSCORE', 'z', 'm5'), call('ZADD', 'z', 7, 'm7'),
        call('ZRANK', 'z', 'm1500'), call('LTRIM', 'l', 1000, -1), call('LPUSH', 'l', 'x'), call('LINDEX', 'l', 1),
        call('XTRIM', 's', 'MAXLEN', 1000)}"""
    done = sandbox.run_to_completion(script(source, "z", "l", "s"))
    assert done.replies == [b"*8\r\n:1000\r\n$-1\r\n:1\r\n:501\r\n+OK\r\n:1001\r\n$4\r\n1000\r\n:1000\r\n"]
    sandbox.commit(done)
    assert sandbox.node.run_read(block("ZCARD z", "LLEN l", "XLEN s")) == [b":1001\r\n:1001\r\n:1000\r\n"]


def test_repeated_command_is_sent_only_if_it_changes_something() -> None:
    sandbox = Sandbox(f"SADD s {numbers(100)}")
    done = sandbox.run_to_completion(
        script(
            "for _, score in ipairs({1, 1, 2, 2}) do call('ZADD', 'z', score, 'a') call('SREM', 'none', 'a') end "
            "call('ZADD', 'z', 'INCR', -2, 'a') call('DEL', 'z') call('ZADD', 'z', 'INCR', 0, 'a') "
            "return call('SPOP', 's')"
        )
    )
    assert [b" ".join(command) for command in done.commands] == [
        b"ZADD z 1 a", b"SREM none a", b"ZADD z 2 a", b"ZADD z INCR -2 a", b"DEL z", b"ZADD z INCR 0 a", b"SPOP s",
    ]  # fmt: skip
    assert sandbox.commit(done) == b""
    popped = done.replies[0].split()[1].decode()
    assert sandbox.run_read(block(f"SISMEMBER s {popped}")) == [b":0\r\n"]


@pytest.mark.usefixtures("tiny_tables")
def test_list_push_and_xadd_need_only_one_request() -> None:
    sandbox = Sandbox("RPUSH l 1 2 3", *[f"XADD x {number} a b" for number in (1, 2, 3)])
    source = "return {call('LPUSH', 'l', 0), call('RPUSH', 'l', 4), call('XADD', 'x', 4, 'a', 'b'), call('XLEN', 'x')}"
    assert sandbox.run_to_completion(script(source, "l", "x")).replies == [b"*4\r\n:4\r\n:5\r\n$3\r\n4-0\r\n:4\r\n"]
    assert sandbox.requests == 1
