"""Templates of random commands that fill collections and delete ranges from them."""

from __future__ import annotations

SORTED_SET_TEMPLATES = [
    "ZREMRANGEBYRANK key index index", "ZREM key n n", "ZSCORE key n", "ZRANK key n", "ZCARD key", "ZPOPMIN key few",
    "ZPOPMAX key few", "ZREVRANGE key index index", "ZCOUNT key n n", "ZUNION 1 key WITHSCORES", "COPY k copy REPLACE",
]  # fmt: skip
TEMPLATES = {
    "list": [
        *["LPUSH key pairs", "RPUSH key pairs", "LTRIM key few -3", "LTRIM key index index", "LPOP key few"],
        *["RPOP key few", "LPOP key", "RPOP key", "LINDEX key index", "LRANGE key index index", "LSET key index n"],
        *["LREM key 1 n", "LINSERT key BEFORE n n", "COPY k copy REPLACE"],
    ],
    "scores": [
        *SORTED_SET_TEMPLATES,
        *["ZADD key pairs"] * 6,
        *["ZREMRANGEBYSCORE key n n", "ZREMRANGEBYSCORE key -inf few", "ZINCRBY key few n", "ZADD key NX n n"],
    ],
    "names": [
        *SORTED_SET_TEMPLATES,
        *["ZADD key zeros"] * 6,
        *["ZREMRANGEBYLEX key lex lex", "ZRANGEBYLEX key lex lex", "ZLEXCOUNT key lex lex"],
    ],
    "stream": [
        *["XADD key next f v"] * 25,
        *["XADD key MAXLEN n next f v", "XTRIM key MAXLEN n", "XTRIM key MINID id", "XDEL key id id", "XLEN key"],
        *["XGROUP CREATE key group 0", "XREADGROUP GROUP group who COUNT few STREAMS key >"] * 4,
        *["XGROUP DESTROY key h", "XGROUP DELCONSUMER key group who", "XGROUP SETID key group id"],
        *["XACK key group id id", "XPENDING key group", "XCLAIM key group who 0 id id JUSTID"],
        "XAUTOCLAIM key group who 0 id COUNT few JUSTID",
        *["XREADGROUP GROUP group who STREAMS key 0", "XREVRANGE key + id COUNT few", "COPY k copy REPLACE"],
    ],
}  # fmt: skip


def numbers(count: int) -> str:
    return "|".join(map(str, range(count)))


WORDS = {
    "key": "k|k|k|k|k|copy",
    "n": numbers(30),
    "few": "1|2|3|5",
    "index": "0|1|2|3|5|8|13|-1|-2|-3|-5|-8|-13",
    "pairs": "n n n n n n n n n n n n",
    "zeros": "0 n 0 n 0 n 0 n 0 n 0 n",
    "lex": "-|+|[1|(15|[18|(2|[22|[25|(4|[7",
    "group": "g|h",
    "who": "a|b|c",
}
