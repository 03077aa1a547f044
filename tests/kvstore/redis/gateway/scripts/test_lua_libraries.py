"""Differential tests of the cjson, cmsgpack, struct and bit libraries against a real Redis server."""

from __future__ import annotations

from pathlib import Path
from random import Random

from tests.kvstore.redis.gateway.scripts.lua import SHOW, EnginePair, split_items
from tests.kvstore.redis.real_server import needs_redis, redis_server

NUMBERS = split_items(
    "1 | -1 | 0 | 1.5 | 0.1 | 1e15 | 1e100 | 2^53 | 2^31 | -2^31 | -2^63 | 2^64 | 1/0 | -1/0 | 0/0 | 5e-324 | 3.4e38"
)
VALUES = [
    *NUMBERS,
    *split_items(r'"a" | "\255\0/\"\\\127\n" | ("x"):rep(40) | true | false | nil | cjson.null | {} | -129 | 65536'),
]
NAMES = split_items('a= | [1]= | [2]= | [12]= | [1.5]= | [0]= | ["b c"]=')
STRINGS = split_items(r'"a" | "b" | "\u00e9" | "\ud83d\ude00" | "\ud83d" | "\n\/"')
TOKENS = split_items(
    r'"\x" | " | \ | 1 | -1.5 | 1e5 | 0x1F | 01 | 1. | - | +1 | -inf | nan | true | false | null | nul | x | 1-2 | {'
)
FORMATS = [*"bBhHiIlLTfdsx<>!%", "Bc0", "c3", "i3", "I5", "i8", "!8", "!2"]
BITS = split_items("1 | -1 | 255 | 65535 | 0x12345678 | -2^31 | 2^31 | 2.5 | -3.5 | 33 | 0/0 | 1e20 | 8 | 31 | 0")
BIT_FUNCTIONS = split_items("tobit | bnot | band | bor | bxor | lshift | rshift | arshift | rol | ror | bswap | tohex")
# Redis keeps cjson settings between scripts, so every script sets all of them.
SETTINGS = (
    "cjson.encode_invalid_numbers({}) cjson.encode_sparse_array({}, 2, 10) cjson.encode_max_depth({}) "
    "cjson.encode_number_precision({}) cjson.decode_invalid_numbers({}) "
)


class CallGenerator:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._choice = rng.choice

    def settings(self) -> str:
        choice = self._choice
        decode_invalid = choice(("true", "true", "false"))
        return SETTINGS.format(
            choice(("false", "false", "true", "'null'")),
            choice(("false", "true")),
            choice((2, 1000)),
            choice((5, 14)),
            decode_invalid,
        )

    def value(self, depth: int = 0) -> str:
        """Return a random value as Lua source."""
        if depth > 2 or self._rng.random() < 0.6:
            return self._choice(VALUES)
        names = self._choice((NAMES, ("",)))
        parts = [self._choice(names) + self.value(depth + 1) for _ in range(self._rng.randrange(5))]
        return "{" + ",".join(parts) + "}"

    def json(self, depth: int = 0) -> str:
        """Return random JSON, which may be malformed."""
        if depth > 2 or self._rng.random() < 0.4:
            return self._choice(self._choice((STRINGS, TOKENS)))
        parts = [self.json(depth + 1) for _ in range(self._rng.randrange(4))]
        if self._rng.random() < 0.5:
            return "[" + ", ".join(parts) + "]"
        return "{" + ",".join([f"{self._choice(STRINGS)} :{part}" for part in parts]) + self._choice(("}", " }", ""))

    def data(self) -> bytes:
        return bytes([self._choice((0, 1, 65, 255, self._rng.randrange(256))) for _ in range(self._rng.randrange(30))])

    def format(self) -> str:
        return "".join(self._choice(FORMATS) for _ in range(self._rng.randrange(1, 6)))

    def call(self) -> tuple[str, bytes]:
        """Return the Lua source of a random call, and its ARGV[1]."""
        choice = self._choice
        offset = self._rng.randrange(4)
        numbers = ", ".join(self._rng.choices([*NUMBERS, '"abc"'], k=6))
        bits = ", ".join(self._rng.choices(BITS, k=2))
        return choice(
            (
                lambda: (f"cjson.encode({self.value()})", b""),
                lambda: ("cjson.decode(ARGV[1])", self.json().encode()),
                lambda: (f"cmsgpack.pack({self.value()}, {self.value()})", b""),
                lambda: ("cmsgpack.unpack(ARGV[1])", self.data()[:12]),
                lambda: (f"cmsgpack.unpack_one(ARGV[1], {offset})", self.data()[:12]),
                lambda: (f"cmsgpack.unpack_limit(ARGV[1], {choice((1, 2))}, {offset})", self.data()[:12]),
                lambda: (f"struct.pack('{self.format()}', {numbers})", b""),
                lambda: (f"struct.unpack('{self.format()}', ARGV[1], {offset})", self.data()),
                lambda: (f"struct.size('{self.format()}')", b""),
                lambda: (f"bit.{choice(BIT_FUNCTIONS)}({bits})", b""),
            )
        )()


@needs_redis
def test_random_library_calls_match_redis(tmp_path: Path) -> None:
    calls = CallGenerator(Random(1))
    all_results = b"local function all(...) return show({select('#', ...), ...}) end "
    with redis_server(tmp_path) as redis:
        engines = EnginePair(redis)
        for _ in range(2_000):
            code, data = calls.call()
            engines.run(
                SHOW + all_results + f"{calls.settings()} return all(pcall(function() return {code} end))".encode(),
                [],
                [data],
            )
