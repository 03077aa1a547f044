from __future__ import annotations

from pathlib import Path
from random import Random

from kvstore.redis.arguments.registry import COMMANDS
from tests.kvstore.redis.differential import store_pair
from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis

KEYS = (b"numbers", b"texts", b"set", b"scores", b"none", b"w_3", b"h_1")
TARGETS = (b"target", b"w_1")
ELEMENTS = (b"1", b"3", b"-2.5", b" 7", b"1e1", b"")
TEXTS = (b"b", b"a b", b"B", b"3", b"b")
# The weights are distinct because Redis orders ties arbitrarily. STORE may overwrite the first one.
WEIGHTS = {
    b"1": b"5", b"3": b"40", b"-2.5": b"inf", b" 7": b"-3", b"1e1": b"6", b"": b" 7", b"9": b"8", b"b": b"0.5",
    b"a b": b"1", b"B": b"",
}  # fmt: skip
SETUP_COMMANDS = (
    (b"DEL", b"numbers", b"texts", b"set", b"scores"),
    (b"RPUSH", b"numbers", *ELEMENTS),
    (b"RPUSH", b"texts", *TEXTS),
    (b"SADD", b"set", *ELEMENTS),
    (b"ZADD", b"scores", b"5", b"1", b"4", b"3", b"4", b"-2.5", b"-1", b"9"),
    *[(b"SET", b"w_" + element, weight) for element, weight in WEIGHTS.items()],
    *[(b"HSET", b"h_" + element, b"f", weight, b"->", b"arrow") for element, weight in WEIGHTS.items()],
)
PATTERNS = (b"w_*", b"h_*->f", b"h_*->", b"h_*->->", b"*", b"#", b"w_1", b"*_1")
OPTIONS = (
    (b"ASC",), (b"desc",), (b"ALPHA",), (b"alpha",), (b"LIMIT", b"1", b"3"), (b"limit", b"-1", b"2"),
    (b"LIMIT", b"2", b"-1"), (b"LIMIT", b"9", b"9"), (b"LIMIT", b"0", b"0"), (b"LIMIT", b"x", b"1"), (b"LIMIT", b"1"),
    (b"x",), (b"LIMIT", b"9223372036854775807", b"9223372036854775807"),
)  # fmt: skip


@needs_redis
def test_random_options_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores:
        for step in range(2_000):
            if step % 20 == 0:
                for command in SETUP_COMMANDS:
                    stores.run(*command)
            name, key = rng.choice((b"SORT", b"SORT", b"SORT_RO")), rng.choice(KEYS)
            parts = rng.choices(OPTIONS, k=rng.choice((0, 1, 1, 2, 3)))
            parts += [(b"GET", rng.choice(PATTERNS)) for _ in range(rng.choice((0, 0, 1, 2)))]
            if rng.random() < 0.5:
                # Redis returns an unsorted set in arbitrary order.
                parts.append((b"BY", rng.choice((b"w_*", b"w_*", b"h_*->f") + (b"nosort", b"#") * (key != b"set"))))
            if rng.random() < 0.2:
                parts.append((b"STORE", rng.choice(TARGETS)))
            rng.shuffle(parts)
            if rng.random() < 0.05:
                parts.append((rng.choice((b"BY", b"GET", b"STORE")),))
            stores.run(name, key, *[argument for part in parts for argument in part])
            stores.compare(TARGETS)
        stores.run(b"SORT", b"set", b"BY", b"nosort", b"DESC", b"LIMIT", b"1", b"3", b"STORE", b"target")
        stores.compare(TARGETS)


def test_list_can_be_sorted_in_place() -> None:
    store = Store()
    store.run([b"RPUSH", b"l", b"3", b"1", b"2"], [b"SORT", b"l", b"STORE", b"l"])
    assert store.run([b"LRANGE", b"l", b"0", b"-1"]) == [b"*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n"]


def test_sort_declares_its_keys_unless_it_uses_a_pattern() -> None:
    """A pattern can refer to any key, so the command then requires access to all keys."""
    keys = COMMANDS[b"SORT"].keys
    assert keys.extract([b"SORT", b"l"]) == [b"l"]
    assert keys.extract([b"SORT", b"l", b"BY", b"nosort", b"GET", b"#", b"store", b"m"]) == [b"l", b"m"]
    assert keys.extract([b"SORT", b"l", b"get", b"secret:*"]) == []
    assert keys.extract([b"SORT", b"l", b"BY", b"secret:*->f", b"STORE", b"m"]) == []
