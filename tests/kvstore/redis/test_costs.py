"""Small requests cannot exhaust a node's memory or CPU time."""

from __future__ import annotations

import tracemalloc

import pytest

from kvstore import work
from kvstore.protocol import model
from kvstore.redis.protocol import block_replies
from kvstore.redis.storage.view import STEP_US
from tests.kvstore.redis.node import Node, block

LARGE_VALUE = "x" * 1_000_000
NUMBERS = " ".join(map(str, range(200)))


@pytest.mark.parametrize(
    "commands",
    [
        ["GET string"] * 100,
        ["GETRANGE string 1 -1"] * 100,
        ["HRANDFIELD hash -100 WITHVALUES"],
        ["SORT list ALPHA" + " GET #" * 100 + " STORE sorted"],
    ],
    ids=lambda commands: commands[0].split()[0],
)
def test_repeated_copies_of_a_large_value_use_bounded_memory(commands: list[str]) -> None:
    node = Node()
    node.run(
        block(f"SET string {LARGE_VALUE}"), block(f"HSET hash field {LARGE_VALUE}"), block(f"RPUSH list {LARGE_VALUE}")
    )
    tracemalloc.start()
    try:
        node.run(block(*commands))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20 * len(LARGE_VALUE)
    assert node.machine.revision == 3


@pytest.mark.parametrize(
    "commands",
    [
        ["SADD set a", "SRANDMEMBER set -20000"],
        ["RPUSH list 1 2 3 4 5", "SORT list" + " GET #" * 1000],
        [f"SADD set {NUMBERS}", *["COPY set other REPLACE"] * 10],
        [f"ZADD set {NUMBERS}", *["ZUNIONSTORE other 1 set"] * 20],
        ["SET a 1", "KEYS " + "*a" * 1000],
        ["SADD set " + "a" * 100_000, "SSCAN set 0 MATCH *" + "a" * 100 + "b"],
    ],
    ids=lambda commands: commands[1].split()[0],
)
def test_in_memory_work_counts_towards_the_limit(commands: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    expected = block_replies.REFUSED + b"ERR this needs too much time"
    monkeypatch.setattr(work, "WORK_US_MAX", 1000 * STEP_US)
    assert Node().run(block(*commands))[0].startswith(expected)


def test_blocks_in_one_read_share_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "SCANNED_MAX", 400)
    node = Node()
    node.run(block("SETBIT a 8000000 1"))
    for _ in range(2):
        assert node.run_read(*[block("BITCOUNT a")] * 3) == [b":1\r\n", b":1\r\n", block_replies.AGAIN]


def test_oversized_replies_count_towards_the_budget() -> None:
    node = Node()
    node.run(block(f"SET a {LARGE_VALUE}"))
    assert node.run(*[block("MGET a a")] * 2) == [block_replies.TOO_LARGE, block_replies.AGAIN]
