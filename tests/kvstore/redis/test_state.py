"""Tests for Redis commands in the state machine, both through the log and as reads."""

from __future__ import annotations

import pytest
from msgspec import msgpack

from kvstore.protocol import codec, limits, model, versions
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Block, Put, RunCommands, WatchedKey
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import DAMAGED
from kvstore.redis.storage.database import STRING_BYTES_MAX, Kind
from kvstore.state.access.keys import NODE
from kvstore.state.machine import LOG_TIME_INTERVAL_MS
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.node import Node, block, revision_of
from tests.kvstore.state.model import Call


@pytest.fixture
def node() -> Node:
    return Node()


def test_time_calls_in_one_entry_return_increasing_microseconds(node: Node) -> None:
    node.execute(Call(model.RaiseVersion(versions.VERSION), credential_id=NODE))
    microseconds = [int(reply.split()[4]) for reply in node.run(*[block("TIME")] * 1002)]
    assert microseconds == [*range(1000), 999, 999]
    assert node.run_read(block("TIME"), now_ms=node.now_ms) == [block_replies.NEEDS_LOG]  # a read would restart at 0


def test_script_with_a_time_far_ahead_of_the_log_is_retried(node: Node) -> None:
    node.execute(Call(model.RaiseVersion(versions.VERSION), credential_id=NODE))
    assert node.run(block("SET lock 1 PX 200", at_ms=node.now_ms + 3_600_000)) == [block_replies.CHANGED]
    assert node.run(block("SET lock 1 NX PX 200", at_ms=node.now_ms + 100), block("EXISTS lock")) == [b"", b":1\r\n"]


def test_blocks_in_a_request_run_independently(node: Node) -> None:
    replies = node.run(block("SET a 1", "INCR a", "NOPE"), block("GET a"), block("INCR a"))
    assert replies[0].startswith(b"+OK\r\n:2\r\n-ERR unknown command 'NOPE'")
    assert replies[1:] == [b"$1\r\n2\r\n", b":3\r\n"]
    assert node.machine.revision == 2  # one per block that wrote
    node.restart()
    assert node.run_read(block("GET a")) == [b"$1\r\n3\r\n"]


def test_replies_use_the_requested_protocol_version(node: Node) -> None:
    assert node.run(Block(3, 2, ((b"HSET", b"h", b"f", b"v"), (b"HGETALL", b"h"), (b"GET", b"no")))) == [
        b":1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n$-1\r\n"
    ]
    assert node.run_read(block("SELECT 3", "HGETALL h", "GET no")) == [b"+OK\r\n%1\r\n$1\r\nf\r\n$1\r\nv\r\n_\r\n"]


def test_block_runs_only_if_its_watched_keys_are_unchanged(node: Node) -> None:
    node.run(block("SET a 1"))
    watched = (WatchedKey(0, b"a", revision_of(node, b"a")), WatchedKey(0, b"b", 0))
    assert node.run(block("SET c 1", watched=watched)) == [b"+OK\r\n"]
    node.run(block("SET b 1"))
    assert node.run(block("SET c 2", watched=watched)) == [block_replies.CHANGED]
    assert node.run_read(block("GET c", watched=watched)) == [block_replies.CHANGED]
    assert node.run_read(block("GET c")) == [b"$1\r\n1\r\n"]


def test_expiry_of_a_watched_key_counts_as_a_change(node: Node) -> None:
    node.run(block("SET a 1 PX 10"))
    watched = (WatchedKey(0, b"a", revision_of(node, b"a")),)
    node.now_ms += 10
    assert node.run(block("SET b 1", watched=watched)) == [block_replies.CHANGED]
    assert node.run(block("SET b 1", watched=(WatchedKey(0, b"a", 0),))) == [b"+OK\r\n"]


def test_watched_key_created_and_deleted_counts_as_changed(node: Node) -> None:
    """A client watching a missing key may have read it while it existed."""
    node.run(block("SET other 1"))
    watched = (WatchedKey(0, b"a", -node.machine.revision),)
    assert node.run(block("SET b 1", watched=watched)) == [b"+OK\r\n"]
    assert node.run(block("SET a 1"), block("SET b 2", watched=watched), block("DEL a")) == [
        b"+OK\r\n",
        block_replies.CHANGED,
        b":1\r\n",
    ]
    assert node.run_read(block("GET b", watched=watched)) == [block_replies.CHANGED]
    watched = (WatchedKey(0, b"a", -node.machine.revision),)
    assert node.run_read(block("GET b", watched=watched)) == [b"$1\r\n1\r\n"]
    assert node.run(block("SET a 1"), block("DEL a"), block("SET b 2", watched=watched))[2] == block_replies.CHANGED
    node.restart()
    assert node.run_read(block("GET b", watched=watched)) == [block_replies.CHANGED]


def test_script_is_retried_if_a_key_expired_while_it_ran(node: Node) -> None:
    """The script saw the key as expired, but its commands, replayed at its start time, would still find it."""
    start_ms = node.now_ms
    node.run(block("SET a 5 PX 10"))
    node.now_ms += 20
    watched = (WatchedKey(0, b"a", 0),)
    assert node.run(block("INCR a", watched=watched, at_ms=start_ms)) == [block_replies.CHANGED]
    assert node.run(block("INCR a", watched=watched, at_ms=node.now_ms), block("GET a")) == [b"", b"$1\r\n1\r\n"]


def test_ttl_set_by_a_script_counts_from_its_commit(node: Node) -> None:
    """The script may have read from a lagging node, which must not make a lock expire early."""
    start_ms = node.now_ms - 5_000
    node.run(block("SET a 1 PX 100", "SET b 1", "PEXPIRE b 100", "SET c 1", "EXPIRE c 0", "INCR c", at_ms=start_ms))
    node.now_ms += 99
    assert node.run(block("GET a", "GET b", "GET c")) == [b"$1\r\n1\r\n$1\r\n1\r\n$1\r\n1\r\n"]
    node.now_ms += 1
    assert node.run(block("GET a", "GET b", "GET c")) == [b"_\r\n_\r\n$1\r\n1\r\n"]


def test_redis_reads_trigger_log_time_updates(node: Node) -> None:
    """A restarted node would otherwise revive keys that expired while the log was idle."""
    node.run(block("SET a 1 PX 10"))
    late_ms = node.now_ms + LOG_TIME_INTERVAL_MS
    assert not node.machine.log_time_due(late_ms)
    node.run_read(block("GET b"))
    assert node.machine.log_time_due(late_ms)
    assert not node.machine.log_time_due(late_ms - 1)


def test_watched_key_expires_only_once_the_log_reaches_its_expiry(node: Node) -> None:
    node.run(block("SET a 1 PX 10"))
    request = block("GET b", watched=(WatchedKey(0, b"a", 0),))
    assert node.run_read(request, now_ms=node.now_ms + 10) == [block_replies.NEEDS_LOG]


def test_read_hides_a_key_only_once_the_log_reaches_its_expiry(node: Node) -> None:
    node.run(block("SET a 1 PX 10"))
    expiry_ms = node.now_ms + 10
    assert node.run_read(block("GET a"), now_ms=expiry_ms - 1) == [b"$1\r\n1\r\n"]
    assert node.run_read(block("GET a"), block("GET b"), now_ms=expiry_ms) == [block_replies.NEEDS_LOG, b"_\r\n"]
    node.now_ms = expiry_ms
    assert node.run(block("GET a")) == [b"_\r\n"]
    assert node.run_read(block("GET a"), now_ms=expiry_ms - 5) == [b"_\r\n"]  # this node's clock is behind


def test_read_request_cannot_write(node: Node) -> None:
    (response,) = node.run_read(block("GET a", "SET a 1"))
    assert response == block_replies.REFUSED + b"ERR SET is not allowed in a read-only request"
    assert node.run_read(block("EXISTS a")) == [b":0\r\n"]
    assert node.machine.revision == 0


def test_script_commands_replay_deterministically() -> None:
    """The gateway has already run these commands with the same time and seed, and replies with those results."""
    results = set()
    for _ in range(2):
        node = Node()
        node.run(block("SADD s " + " ".join(map(str, range(100)))))
        node.now_ms += 5000  # the commit is delayed
        node.run(block("SPOP s", "SPOP s", "XADD x * f v", at_ms=1_000_007, seed=42))
        results.add(node.run(block("SMEMBERS s", "XRANGE x - +"))[0])
    assert len(results) == 1
    assert b"$9\r\n1000007-0\r\n" in results.pop()


def test_block_with_an_oversized_reply_changes_nothing(node: Node) -> None:
    value = "x" * 600_000
    node.run(block(f"SET a {value}"), block(f"RPUSH l {value}"))
    node.run(block(f"RPUSH l {value}"))
    assert node.run(block("LPOP l 2")) == [block_replies.TOO_LARGE]
    assert node.run(block("INCR n", "GET a", "GET a")) == [block_replies.TOO_LARGE]
    assert node.run_read(block("MGET" + " a" * 1000)) == [block_replies.TOO_LARGE]
    assert node.run_read(block("LLEN l"), block("EXISTS n")) == [b":2\r\n", b":0\r\n"]


def test_blocks_that_do_not_fit_in_the_result_are_retried(node: Node) -> None:
    node.run(block("SET a " + "x" * 600_000))
    replies = node.run(block("GET a"), block("GET a"), block("INCR n"))
    assert replies[2] == block_replies.AGAIN
    assert node.run_read(block("EXISTS n")) == [b":0\r\n"]


def test_block_that_writes_too_many_records_is_rejected(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.run(block(*[f"SET {number} v" for number in range(2000)]))
    monkeypatch.setattr(model, "BLOCK_RECORDS_MAX", 1999)
    assert b"may write and delete" in node.run(block("FLUSHDB"))[0]
    assert node.run_read(block("DBSIZE")) == [b":2000\r\n"]


def test_permissions_are_checked_for_each_block(node: Node) -> None:
    node.run(block("SET user:1 a", "SET order:1 b"))
    node.restrict_access(read=(b"redis/0/user:",), write=(b"redis/0/user:1",))
    denied = block_replies.REFUSED + b"NOPERM this user has no permissions to access one of the keys used as arguments"
    replies = node.run(
        block("SET user:1 c"),
        block("SET user:2 c"),
        block("GET order:1"),
        block("KEYS *"),
        block("MGET user:1 order:1"),
    )
    assert replies == [b"+OK\r\n", denied, denied, denied, denied]
    assert node.run_read(block("GET user:2"), block("SCAN 0"), block("SELECT 1", "GET user:1")) == [
        b"_\r\n",
        denied,
        denied,
    ]
    assert node.run(block("COPY user:1 user:1 DB 2 REPLACE"), block("PUBLISH c m")) == [denied, denied]


def test_redis_commands_leave_native_records_untouched(node: Node) -> None:
    node.apply(Put(b"redis", b"1"), Put(b"redis0", b"2"))
    node.run(block("SET a 1"))
    assert node.run(block("KEYS *", "FLUSHALL")) == [b"*1\r\n$1\r\na\r\n+OK\r\n"]
    assert node.keys() == [b"redis", b"redis0"]


@pytest.mark.parametrize(
    "malformed",
    [
        RunCommands(b"", (block("GET a"),)),
        RunCommands(ROOT, (Block(16, 3, ((b"GET", b"a"),)),)),
        RunCommands(ROOT, (Block(0, 4, ((b"GET", b"a"),)),)),
        RunCommands(ROOT, (Block(0, 3, ((),)),)),
        RunCommands(ROOT, (block("GET a", watched=(WatchedKey(-1, b"a", 0),)),)),
        RunCommands(ROOT, (Block(0, 3, ((b"PING",),) * (model.COMMANDS_MAX + 1)),)),
    ],
)
def test_malformed_request_is_rejected(malformed: RunCommands) -> None:
    with pytest.raises(Refused):
        limits.check_mutation(malformed, 100)


@pytest.mark.parametrize(
    "junk", [b"", b"hello", codec.encode_request(Put(b"a", b"b")), b"\x95\x02\x93\x01\x02\x03\x00\x00\xc4\x00"]
)
def test_junk_under_the_redis_prefix_does_not_crash_a_node(node: Node, junk: bytes) -> None:
    """A client with write access to `redis/` can store anything there through the native protocol."""
    node.apply(Put(ROOT + b"0/a", junk), Put(ROOT + b"*settings", junk))
    for reply in (*node.run_read(block("GET a")), *node.run(block("SET b 1", "INCR a"), block("DEL a"))):
        assert reply.startswith(block_replies.REFUSED + b"ERR the records of a key are damaged"), reply
    node.apply(model.Delete(ROOT, end=model.prefix_end(ROOT)))
    assert node.run(block("INCR a")) == [b":1\r\n"]


def test_orphaned_expiry_record_is_cleaned_up(node: Node) -> None:
    """Regression test: the cleanup used to revisit the record forever, writing to the log each time."""
    node.run(block("SET a 1 PX 10"))
    node.apply(model.Delete(ROOT + b"0/a"))
    node.now_ms += 10
    assert node.run(block("_EXPIRE")) == [b":1\r\n"]
    assert node.run(block("_NEXT_CHORE")) == [b":-1\r\n"]
    assert not node.keys()


def test_largest_record_fits_in_a_records_reply(node: Node) -> None:
    node.now_ms = 1_800_000_000_000  # the reply includes the time and the revision
    node.run(*[block("INCR n")] * 100)
    node.run(block("SET a " + "x" * STRING_BYTES_MAX + " EX 100"))
    (reply,) = node.run_read(block("_RECORDS a"))
    assert reply.startswith(b"*3\r\n:")


def test_scripts_without_keys_need_no_permissions(node: Node) -> None:
    node.restrict_access(read=(b"redis/0/user:",))
    assert node.run_read(block("_RECORDS"))[0].startswith(b"*1\r\n:")
    (reply,) = node.run_read(block("PING", watched=(WatchedKey(0, b"order:1", 0),)))
    assert reply.startswith(block_replies.REFUSED + b"NOPERM")


def test_new_command_requires_a_new_cluster_version() -> None:
    assert len(COMMANDS) == 196, "a new command needs a new version: see kvstore/protocol/versions.py"


@pytest.mark.parametrize(
    "command",
    [
        "SETRANGE k{} 1000000 x",
        "SETBIT k{} 8000000 1",
        "COPY large k{}",
        "COPY large k{} DB 1",
        "BITOP NOT k large",
        "INCRBYFLOAT large 1",
    ],
)
@pytest.mark.integration
def test_short_commands_cannot_exhaust_memory_or_cpu_time(node: Node, command: str) -> None:
    node.run(block("SETRANGE large 1000000 x"))
    (response,) = node.run(block(*[command.format(number) for number in range(300)]))
    assert response.startswith(block_replies.REFUSED + b"ERR this needs too much time or memory")
    assert node.machine.revision == 1


def test_restricted_access_key_cannot_forge_redis_records(node: Node) -> None:
    """By copying another Redis key's record, the client could read that key's members."""
    prefixes = (b"redis/0/user:", b"own/")
    node.restrict_access(read=prefixes, write=prefixes)
    put = Put(b"redis/0/user:1", b"made up")
    for request in (put, model.Txn(failure=(put,)), RunCommands(b"redis/0/user:", (block("SET a 1"),))):
        assert node.execute(request).code == "access_denied"
    node.apply(Put(b"own/1", b""), RunCommands(ROOT, (block("SET user:2 1"),)))
    assert node.machine.revision == 2


@pytest.mark.parametrize(
    ("record", "command", "old_reply"),
    [
        ((Kind.STRING, b"v", 0, 0, b"", 0, "unknown"), "STRLEN k", b":1\r\n"),
        ((Kind.HASH, (b"id", 7, b"", (([b""], [7], [], b"", "unknown"), b""))), "HLEN k", b":7\r\n"),
        ((Kind.STRING, None), "KEYS *", b"*1\r\n$1\r\nk\r\n"),
        ((Kind.SET, {bytes([number]): b"" for number in range(129)}), "KEYS *", b"*1\r\n$1\r\nk\r\n"),
        ((Kind.STRING, b"v"), "_KEYS k " + "0" * 21, b"*0\r\n"),
    ],
)
def test_decoding_is_strict_only_from_version_15(node: Node, record: object, command: str, old_reply: bytes) -> None:
    node.apply(model.RaiseVersion(14), Put(ROOT + b"0/k", msgpack.encode(record)))
    assert node.run(block(command)) == [old_reply]
    node.apply(model.RaiseVersion(15))
    assert node.run(block(command)) == [block_replies.REFUSED + DAMAGED.encode()]
