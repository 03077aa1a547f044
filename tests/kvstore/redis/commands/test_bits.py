from __future__ import annotations

from itertools import islice
from pathlib import Path
from random import Random

from kvstore.redis.storage.database import STRING_BYTES_MAX
from tests.kvstore.redis.differential import random_commands, store_pair
from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis

TEMPLATES = (
    "SETBIT key offset flag", "GETBIT key offset", "BITCOUNT key range", "BITPOS key flag range", "DEL key",
    "BITOP operator key key", "BITOP operator key key key", "BITFIELD key field field field", "BITFIELD_RO key field",
    "BITFIELD key OVERFLOW overflow field", "SET key shop", "SADD key 1",
)  # fmt: skip
WORDS = {
    "key": "a|b|c",
    "offset": "0|0|1|7|8|13|64|100|#0|#2|-1|4294967296",
    "flag": "0|1|0|1|2|x",
    "range": "|place|place place|place place bit|place place BYTE|place place x",
    "place": "0|1|2|9|30|1000|-1|-2|-9|-1000|-2000|x",
    "operator": "AND|or|XOR|NOT|x",
    "field": "|GET kind offset|SET kind offset number|incrby kind offset number",
    "overflow": "WRAP|SAT|sat|FAIL|x",
    "kind": "i1|u1|i5|u8|i8|u13|i64|u63|u64|I8|i0",
    "number": "0|1|-1|127|128|-129|255|4611686018427387904|-4611686018427387904|x",
}


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    with store_pair(tmp_path) as stores:
        for args in islice(random_commands(Random(1), TEMPLATES, WORDS), 3_000):
            stores.run(*args)
            stores.compare(args[1:3])


def test_bit_beyond_maximum_string_size_can_be_read_but_not_set() -> None:
    store = Store()
    end = 8 * STRING_BYTES_MAX
    (reply,) = store.run((b"BITFIELD a SET u1 0 1 SET u1 %d 1" % end).split())
    assert reply.startswith(b"-ERR string exceeds maximum allowed size")
    assert not store.view.records
    assert store.run([b"SETBIT", b"a", b"%d" % (end - 1), b"1"], [b"GETBIT", b"a", b"%d" % end]) == [b":0\r\n"] * 2
    assert store.run([b"BITPOS", b"a", b"1"]) == [b":%d\r\n" % (end - 1)]
