"""An access key that is limited to some Redis keys cannot reach any others."""

from __future__ import annotations

import pytest

from kvstore.protocol.model import ANYBODY, Add, Put, RunCommands, SetAccess
from kvstore.redis.protocol import block_replies
from kvstore.state.access.keys import NODE
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.node import Node, block, revision_of
from tests.kvstore.state.model import Call

DENIED = block_replies.REFUSED + b"NOPERM"


@pytest.fixture
def node() -> Node:
    """Return a node whose clients own database 1 and the key `own`, and may read the key `lock`."""
    node = Node()
    prefixes = (b"redis/1/", b"redis/0/own")
    node.run(block("SET own 1", "SET lock 1 EX 100", "HSET other field " + "secret" * 500))
    node.restrict_access(read=(*prefixes, b"redis/0/lock"), write=prefixes)
    return node


def test_failed_select_does_not_bypass_permission_checks(node: Node) -> None:
    assert node.run_read(block("SELECT 01", "HGETALL other"))[0].startswith(DENIED)
    assert node.run(block("select 01", "DEL other"))[0].startswith(DENIED)
    assert node.run(block("SELECT 1", "DEL other")) == [b"+OK\r\n:0\r\n"]


def test_members_of_a_small_key_do_not_expose_other_keys(node: Node) -> None:
    request = block(f"_MEMBERS own {revision_of(node, b'own')}   0 10")
    assert node.run_read(request) == node.run(request) == [b"_\r\n"]


def test_reader_cannot_expire_a_key_by_forging_the_time(node: Node) -> None:
    node.run(block("GET lock", at_ms=2 * node.now_ms))
    assert node.run_read(block("EXISTS lock")) == [b":1\r\n"]


def test_native_counter_cannot_be_written_as_a_redis_key(node: Node) -> None:
    """Such a record would make SCAN and the cleanup fail for all clients."""
    assert node.execute(Add(b"redis/1/a", 1)).code == "access_denied"


def test_custom_root_does_not_allow_writes_outside_the_prefix() -> None:
    node = Node()
    prefixes = (b"tenant/7/", b"cart/")
    node.restrict_access(read=prefixes, write=prefixes)
    commands = block("SELECT 7", "SADD a " + "b" * 3000, "EXPIRE a 9")
    for root in (b"tenant/", b"cart/"):
        assert node.execute(RunCommands(root, (commands,))).answers[0].startswith(DENIED)
    assert node.keys() == []
    node.execute(Call(RunCommands(b"tenant/", (commands,)), credential_id=NODE))
    written = node.keys()
    assert [key[:10] for key in written] == [b"tenant/*ex", b"tenant/*me", b"tenant/7/a"]


def test_write_only_access_cannot_forge_a_key_to_read_another(node: Node) -> None:
    node.apply(Call(SetAccess(ANYBODY, is_new=False, write=(ROOT,)), credential_id=NODE))
    # The record is guessable, because it is derived from a revision.
    forged = Put(ROOT + b"0/own", node.value(ROOT + b"0/other") or b"")
    assert node.execute(forged).code == "access_denied"
    node.execute(Call(forged, credential_id=NODE))
    assert b"secret" in node.run_read(block("HGETALL own"))[0]
