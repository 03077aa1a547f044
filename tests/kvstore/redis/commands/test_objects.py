from __future__ import annotations

import pytest

from tests.kvstore.redis.fakes import Store


@pytest.mark.parametrize("options", [[], [b"SAMPLES", b"0"], [b"samples", b"10000"]])
@pytest.mark.parametrize("members", [0, 20, 500])
def test_memory_usage_is_proportional_to_value_size(members: int, options: list[bytes]) -> None:
    store = Store()
    for number in range(members):
        store.run([b"HSET", b"key", b"%03d" % number, b"x" * 97])
    if not members:
        store.run([b"SET", b"key", b"x" * 100])
    (reply,) = store.run([b"MEMORY", b"USAGE", b"key", *options])
    size_bytes = 100 * max(members, 1)
    assert size_bytes < int(reply[1:]) < 2 * size_bytes
