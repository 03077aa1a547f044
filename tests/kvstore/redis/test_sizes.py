"""Checks the sizes promised in docs/store/redis.md, scaling down both the data and the work limit for speed."""

from __future__ import annotations

import pytest

from kvstore import work
from kvstore.protocol.model import Block
from tests.kvstore.redis.node import Node, block

SCALE = 40
# The text in parentheses, or else the whole command, is repeated with # replaced by a counter.
_FILL_SET = "SADD s (m#)"
_FILL_SORTED_SET = "ZADD z (# m#)"


def _block(template: str, count: int) -> Block:
    head, _, repeated = template.rstrip(")").partition("(")
    parts = [(repeated or template).replace("#", str(number)) for number in range(count if "#" in template else 1)]
    return block(head + " ".join(parts)) if repeated else block(*parts)


@pytest.mark.parametrize(
    ("size", "setup", "command"),
    [
        *[(120_000, "PING", command) for command in (_FILL_SET, "RPUSH l (m#)")],
        *[(120_000, _FILL_SET, command) for command in ("SUNIONSTORE t s", "SDIFFSTORE t s no", "COPY s t")],
        (80_000, "PING", "HSET h (f# v)"),
        (50_000, "PING", "MSET (k# v)"),
        (80_000, "RPUSH l (#)", "SORT l STORE t"),
        (50_000, "PING", _FILL_SORTED_SET),
        *[(50_000, _FILL_SORTED_SET, command) for command in ("ZUNIONSTORE t 1 z", "ZINTERSTORE t 1 z")],
        (50_000, "SET k# v EX 9", "DEL (k#)"),
        (30_000, _FILL_SORTED_SET, "ZREM z (m#)"),
        *[
            (50_000, "PING", command)
            for command in ("SET k# v EX 9", "HSET k# f v", "RPUSH l #", "XADD x * f #", "ZADD z # #")
        ],
    ],
)
def test_documented_size_fits_the_work_limit(
    size: int, setup: str, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node()
    node.run(_block(setup, size // SCALE))
    monkeypatch.setattr(work, "WORK_US_MAX", work.WORK_US_MAX // SCALE)
    assert node.run(_block(command, size // SCALE))[0][:1] in (b"+", b":", b"$")
