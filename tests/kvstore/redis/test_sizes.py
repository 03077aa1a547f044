"""Checks the sizes promised in docs/store/redis.md, scaling down both the data and the work limit for speed."""

from __future__ import annotations

import pytest

from kvstore import work
from kvstore.protocol.model import Block
from tests.kvstore.redis.test_state import Node, block

PART = 40
# The text in parentheses, or else the whole command, is repeated with # replaced by a counter.
_SET, _SORTED = "SADD s (m#)", "ZADD z (# m#)"


def _block(text: str, count: int) -> Block:
    head, _, repeated = text.rstrip(")").partition("(")
    each = [(repeated or text).replace("#", str(number)) for number in range(count if "#" in text else 1)]
    return block(head + " ".join(each)) if repeated else block(*each)


@pytest.mark.parametrize(
    ("size", "before", "command"),
    [
        *[(120_000, "PING", command) for command in (_SET, "RPUSH l (m#)")],
        *[(120_000, _SET, command) for command in ("SUNIONSTORE t s", "SDIFFSTORE t s no", "COPY s t")],
        (80_000, "PING", "HSET h (f# v)"),
        (50_000, "PING", "MSET (k# v)"),
        (80_000, "RPUSH l (#)", "SORT l STORE t"),
        (50_000, "PING", _SORTED),
        *[(50_000, _SORTED, command) for command in ("ZUNIONSTORE t 1 z", "ZINTERSTORE t 1 z")],
        (50_000, "SET k# v EX 9", "DEL (k#)"),
        (30_000, _SORTED, "ZREM z (m#)"),
        *[(50_000, "PING", one) for one in ("SET k# v EX 9", "HSET k# f v", "RPUSH l #", "XADD x * f #", "ZADD z # #")],
    ],
)
def test_it_fits_into_the_work_of_a_request(
    size: int, before: str, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node()
    node.run(_block(before, size // PART))
    monkeypatch.setattr(work, "WORK_US_MAX", work.WORK_US_MAX // PART)
    assert node.run(_block(command, size // PART))[0][:1] in (b"+", b":", b"$")
