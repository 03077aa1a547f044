from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from random import Random

from kvstore.redis.arguments.registry import COMMANDS
from tests.kvstore.redis.differential import StorePair, assert_same_events, store_pair
from tests.kvstore.redis.fakes import FakeView, Store
from tests.kvstore.redis.real_server import needs_redis, now_ms

KEYS = (b"a", b"b", b"c", b"none", b"text")
GROUPS = (b"g", b"h", b"g", b"none")
CONSUMERS = (b"ann", b"bob", b"cy", b"ann")
FIELDS = (b"f", b"g", b"", b"l" * 40)
NUMBERS = (b"0", b"1", b"2", b"3", b"5", b"60", b"-1", b"x", b"100000")
IDLE_MS = (b"0", b"0", b"-1", b"30000", b"30000", b"x")
BAD_IDS = (
    b"x",
    b"",
    b"1-",
    b"-1",
    b"1-2-3",
    b"18446744073709551616",
    b"(",
    b"$",
    b">",
    b"01-+1",
    b" 1-1",
    b"*",
    b"1-*",
)
# `k` is any key, `s` a stream key, and so on (see `CommandGenerator.argument`). `?` stands for random options.
TEMPLATES = (
    "XADD k n f f", "XADD k n f f f f", "XADD s n f f", "XADD s n f f", "XADD k NOMKSTREAM n f f",
    "XADD s MAXLEN m n f f", "XADD s MINID = i n f f", "XADD s ? n f f", "XADD k * f", "XADD s f", "XTRIM s MAXLEN m",
    "XTRIM s MINID i", "XTRIM k ?", "XTRIM s maxlen ~ 10000 limit m", "XDEL s i", "XDEL s i i i", "XDEL k i", "XLEN k",
    "XRANGE s r r", "XRANGE k r r count m", "XREVRANGE s r r COUNT m", "XREVRANGE s r r ?", "XSETID k n",
    "XSETID s n ENTRIESADDED m MAXDELETEDID i", "XREAD STREAMS s i", "XREAD COUNT m STREAMS a b c i i i", "XREAD ? k i",
    "XGROUP CREATE s G i", "XGROUP CREATE s G $", "XGROUP CREATE k G i MKSTREAM ENTRIESREAD m", "XGROUP CREATE k G i ?",
    "XGROUP SETID s G i", "XGROUP SETID k G r ENTRIESREAD m", "XGROUP SETID s G $ ?", "XGROUP DESTROY k G",
    "XGROUP CREATECONSUMER k G C", "XGROUP DELCONSUMER k G C", "XGROUP x k", "XGROUP DESTROY k", "XGROUP",
    "XREADGROUP GROUP G C COUNT m STREAMS s >", "XREADGROUP GROUP g C COUNT 3 STREAMS s >",
    "XREADGROUP GROUP g C COUNT 3 STREAMS a b > >", "XREADGROUP GROUP g C COUNT 2 NOACK STREAMS s >",
    "XREADGROUP GROUP G C STREAMS s i", "XREADGROUP GROUP g C count m STREAMS a b 0 >", "XREADGROUP GROUP g C ? s >",
    "XACK s G i", "XACK s g i i i i", "XACK k G i", "XPENDING k G", "XPENDING s g r r m", "XPENDING s g r r 9 C",
    "XPENDING s G IDLE t r r m C", "XPENDING s g ?", "XCLAIM s g C t i i i", "XCLAIM s G C t i ?",
    "XCLAIM s g C 0 i i i FORCE", "XCLAIM s g C 0 i i IDLE 50000 JUSTID", "XCLAIM s g C t i retrycount m LASTID i",
    "XCLAIM s g C t i TIME t FORCE ?", "XAUTOCLAIM s g C t r", "XAUTOCLAIM s g C t 0 COUNT m",
    "XAUTOCLAIM k G C t r ? JUSTID", "XINFO STREAM k", "XINFO GROUPS k", "XINFO CONSUMERS k G", "XINFO STREAM s ?",
    "XINFO x", "XINFO STREAM", "DEL k", "COPY k k", "RENAME k k", "EXPIRE k 1000", "TYPE k",
)  # fmt: skip
OPTIONS = (
    "MAXLEN", "minid", "=", "LIMIT", "NOMKSTREAM", "COUNT", "streams", "GROUP", "NOACK", "FORCE", "JUSTID", "IDLE",
    "TIME", "RETRYCOUNT", "LASTID", "MKSTREAM", "ENTRIESREAD", "FULL", "ENTRIESADDED", "m", "m", "i", "i", "g", "C",
)  # fmt: skip
# Values that cannot match Redis: times, which differ by a few milliseconds, and radix tree statistics. Delivery and
# idle times are recognised by the integer that follows them.
IGNORED_VALUES = re.compile(rb"((?:idle|seen-time|radix-tree-keys|radix-tree-nodes)\r\n):\d+|:\d+(?=\r\n:\d)")


class CommandGenerator(Random):
    """Generates random commands. `last_id_ms` is the timestamp of the latest entry id."""

    last_id_ms = 1

    def arguments(self, template: str) -> list[bytes]:
        args = []
        for part in template.split():
            if part == "?":
                args += [self.argument(option) for option in self.choices(OPTIONS, k=self.choice((0, 1, 2, 2, 4)))]
            else:
                args.append(self.argument(part))
        return args

    def argument(self, part: str) -> bytes:
        if part == "n":
            self.last_id_ms += self.random() < 0.7
            return b"%d-%b" % (self.last_id_ms, self.choice((b"*", b"*", b"%d" % self.randrange(5))))
        if part in ("i", "r"):
            entry_id = b"%d-%d" % (
                self.last_id_ms - int(self.expovariate(0.1)) % self.last_id_ms,
                self.choice((0, 0, 0, 1, 2)),
            )
            roll = self.random()
            if part == "r" and roll < 0.7:
                return self.choice((b"-", b"+", b"0", b"(" + entry_id, entry_id.split(b"-")[0]))
            return entry_id if roll < 0.97 else self.choice(BAD_IDS)
        kinds = {"k": KEYS, "s": KEYS[:2], "G": GROUPS, "C": CONSUMERS, "f": FIELDS, "m": NUMBERS, "t": IDLE_MS}
        return self.choice(kinds[part]) if part in kinds else part.encode()


def run(stores: StorePair, *args: bytes) -> None:
    stores.ours.now_ms = now_ms()
    theirs = stores.theirs.call(*args)
    (ours,) = stores.ours.run(args)
    assert IGNORED_VALUES.sub(rb"\1", ours) == IGNORED_VALUES.sub(rb"\1", theirs), args


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = CommandGenerator(1)
    with store_pair(tmp_path) as stores, assert_same_events(stores, tmp_path):
        for step in range(2_000):
            if step % 300 == 0:
                run(stores, b"SET", b"text", b"v")
                run(stores, b"XGROUP", b"CREATE", b"a", b"g", b"0", b"MKSTREAM")
                for _ in range(150):
                    run(stores, *rng.arguments("XADD a n f f"))
            run(stores, *rng.arguments(rng.choice(TEMPLATES)))
            run(stores, b"XINFO", b"STREAM", rng.choice(KEYS), b"FULL", b"COUNT", b"0" if step % 20 == 0 else b"4")


EDGE_CASES = """
XADD s LIMIT 1 1 f v | XADD s LIMIT 0 1 f v | XADD s MAXLEN 1 LIMIT 0 1 f v | XADD s MAXLEN 1 MINID 1 2 f v
XADD s LIMIT 1 x f v | XADD s MAXLEN -1 1 f v | XADD s MAXLEN ~ x 1 f v | XADD s MAXLEN ~ 1 LIMIT -1 1 f v
XADD s 0-0 f v | XADD s 0-* f v | XADD s 1-18446744073709551615 f v | XADD s 2 f v | XADD s MAXLEN ~ 1 f
XTRIM s LIMIT 0 | XTRIM s LIMIT 1 | XTRIM s MAXLEN | XTRIM s MINID 0 | XTRIM s MINID 2-0 LIMIT 1 | XTRIM s x 1
XRANGE s (18446744073709551615-18446744073709551615 + | XREVRANGE s (0-0 - | XRANGE s ( + | XRANGE s 3 1
XRANGE s - + x | XRANGE s 01 +2 | XRANGE s 1-0 18446744073709551616
XREAD STREAMS s $ | XREAD STREAMS s > | XREAD STREAMS s text 0 0 | XREAD GROUP g c STREAMS s 0 | XREAD NOACK STREAMS s 0
XREAD COUNT -1 STREAMS s 0 | XREAD STREAMS s 18446744073709551615-18446744073709551615 | XREAD COUNT 1 COUNT 2
XREAD BLOCK 0 STREAMS s $ | XREAD BLOCK -1 STREAMS s $ | XREAD BLOCK x STREAMS s $ | XREAD BLOCK 1 STREAMS s 0 0
XREADGROUP COUNT 1 NOACK STREAMS s > | XREADGROUP GROUP g c STREAMS s > | XREADGROUP GROUP g c BLOCK 5 STREAMS text >
XGROUP CREATE s g 0 ENTRIESREAD -2 | XGROUP CREATE s g 0 ENTRIESREAD x | XGROUP CREATE s g 0 ENTRIESREAD
XGROUP CREATE s g 0 MKSTREAM MKSTREAM ENTRIESREAD 1 | XGROUP CREATE s g - | XGROUP CREATE s g 0 ENTRIESREAD 1
XGROUP SETID s g 0 ENTRIESREAD 1 ENTRIESREAD 0 | XGROUP SETID s g 0 MKSTREAM | XGROUP SETID s g + | XGROUP SETID s g 0
XREADGROUP GROUP g c STREAMS s $ | XREADGROUP GROUP g c BLOCK 5 COUNT 9 STREAMS s > | XREADGROUP GROUP g c STREAMS s x
XREADGROUP GROUP g c BLOCK 5 STREAMS s > | XREADGROUP GROUP g c BLOCK 5 STREAMS s 9 | XPENDING s g | XPENDING s g - +
XPENDING s g IDLE 0 - + | XPENDING s g IDLE x - + | XPENDING s g - + x | XPENDING s g - + -1 | XPENDING s g (1 + 9 x
XCLAIM s g c 0 1-0 x | XCLAIM s g c x 1 | XCLAIM s g c 0 1 IDLE x | XCLAIM s g c 0 1 TIME | XCLAIM s g c 0 JUSTID
XAUTOCLAIM s g c x 0 | XAUTOCLAIM s g c 0 0 COUNT 0 | XAUTOCLAIM s g c 0 0 COUNT 9223372036854775807
XAUTOCLAIM s g c 0 (18446744073709551615-18446744073709551615 | XAUTOCLAIM s g c 0 x COUNT 0 | XAUTOCLAIM s none c 0 -
XSETID none 1 | XSETID s 1 | XSETID s 5 ENTRIESADDED 1 | XSETID s 5 ENTRIESADDED -1 | XSETID s 5 MAXDELETEDID 6
XSETID s 5 MAXDELETEDID | XSETID s 18446744073709551615-18446744073709551615 | XADD s * f v
XINFO STREAM s | XINFO GROUPS s | XINFO stream s full | XINFO STREAM s FULL COUNT
XINFO STREAM s FULL COUNT x | XINFO x y
"""


@needs_redis
def test_edge_cases_match_redis(tmp_path: Path) -> None:
    with store_pair(tmp_path) as stores:
        run(stores, b"SET", b"text", b"v")
        for line in EDGE_CASES.replace("|", "\n").split("\n"):
            args = line.encode().split()
            if b"BLOCK" in args:
                stores.run(*args, may_wait=True)
            elif args:
                run(stores, *args)


@needs_redis
def test_approximate_trimming_removes_whole_blocks(tmp_path: Path) -> None:
    with store_pair(tmp_path) as stores:
        for number in range(1, 751):
            run(stores, b"XADD", b"s", b"MAXLEN", b"~", b"250", b"%d" % number, b"f", b"v")
        for trim in ("MAXLEN ~ 249", "MAXLEN ~ 50 LIMIT 99", "MINID ~ 600", "MINID ~ 601", "MAXLEN ~ 0 LIMIT 149",
                     "MAXLEN ~ 1", "MAXLEN ~ 0 LIMIT 49", "MINID ~ 751"):  # fmt: skip
            run(stores, b"XTRIM", b"s", *trim.encode().split())
            run(stores, b"XLEN", b"s")


def test_approximate_minid_trims_when_a_block_fills() -> None:
    store = Store()
    for number in range(1, 200):
        store.run([b"XADD", b"s", b"MINID", b"~", b"150", b"%d" % number, b"f", b"v"])
    assert store.run([b"XLEN", b"s"]) == [b":99\r\n"]


def test_generated_id_uses_request_time_but_never_decreases() -> None:
    store = Store()
    store.now_ms = 5000
    add = [b"XADD", b"s", b"*", b"f", b"v"]
    assert store.run(add, add) == [b"$6\r\n5000-0\r\n", b"$6\r\n5000-1\r\n"]
    store.now_ms = 4000
    assert store.run(add) == [b"$6\r\n5000-2\r\n"]


def test_read_commands_declare_their_keys_and_timeout() -> None:
    args = [b"xreadgroup", b"GROUP", b"streams", b"c", b"BLOCK", b"1500", b"STREAMS", b"a", b"b", b">", b">"]
    command = COMMANDS[b"XREADGROUP"]
    assert command.keys.extract(args) == [b"a", b"b"]
    assert command.timeout_parser is not None
    assert command.timeout_parser(args) == 1.5
    assert command.timeout_parser([b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", b"a", b">"]) is None
    assert COMMANDS[b"XREAD"].keys.extract([b"XREAD", b"STREAMS", b"a", b"b", b"0"]) == []


def test_reply_is_limited_to_the_entries_that_fit() -> None:
    store = Store()
    for _ in range(5):
        store.run([b"XADD", b"s", b"*", b"f", b"v" * 400_000])
    assert store.run([b"XADD", b"new", b"*", b"f", b"v" * 1_000_000], [b"EXISTS", b"new"])[1] == b":0\r\n"
    store.run([b"XGROUP", b"CREATE", b"s", b"g", b"0"])
    for consumer, count in ((b"c", 2), (b"c", 2), (b"d", 1)):
        (reply,) = store.run([b"XREADGROUP", b"GROUP", b"g", consumer, b"STREAMS", b"s", b">"])
        assert reply.startswith(b"%%1\r\n$1\r\ns\r\n*%d\r\n" % count)
    (reply,) = store.run([b"XAUTOCLAIM", b"s", b"g", b"d", b"0", b"-"])
    assert reply.startswith(b"*3\r\n$9\r\n1000000-2\r\n*2\r\n")


def test_stream_that_does_not_fit_in_reply_is_omitted_not_empty() -> None:
    store = Store()
    for name in (b"s", b"t"):
        store.run([b"XADD", name, b"1", b"f", b"v" * 600_000], [b"XGROUP", b"CREATE", name, b"g", b"0"])
        store.run([b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", name, b">"])
    (reply,) = store.run([b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", b"s", b"t", b"0", b"0"])
    assert reply.startswith(b"%1\r\n$1\r\ns\r\n*1\r\n")


class ScanRecordingView(FakeView):
    def __init__(self) -> None:
        super().__init__()
        self.starts: list[bytes] = []

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self.starts.append(start)
        return super().scan(start, end, reverse)


def test_scans_start_past_the_deleted_entries_of_a_queue() -> None:
    store = Store()
    store.view = view = ScanRecordingView()
    store.run([b"XGROUP", b"CREATE", b"q", b"g", b"0", b"MKSTREAM"])
    for number in range(1, 1001):
        store.run([b"XADD", b"q", b"%d" % number, b"f", b"v"])
        store.run([b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", b"q", b">"])
        if number > 200:
            entry_id = b"%d" % (number - 200)
            store.run([b"XACK", b"q", b"g", entry_id], [b"XDEL", b"q", entry_id])
    for command in ([b"XRANGE", b"q", b"-", b"+"], [b"XPENDING", b"q", b"g", b"-", b"+", b"1"],
                   [b"XREADGROUP", b"GROUP", b"g", b"c", b"COUNT", b"1", b"STREAMS", b"q", b"0"]):  # fmt: skip
        view.starts.clear()
        store.run(command)
        assert int.from_bytes(view.starts[0][-16:-8], "big") > 800 - 100
