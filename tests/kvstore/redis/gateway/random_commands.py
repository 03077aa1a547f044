"""Generates random Redis commands for differential tests."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

# Placeholders for random arguments. Those in `KEYS` usually expand to a key of the type that the command expects.
KEYS = {
    "S": (b"string", b"number"), "H": (b"hash", b"hash:2"), "L": (b"list", b"list:2"), "E": (b"set", b"set:2"),
    "Z": (b"zset", b"zset:2"), "X": (b"stream",),
}  # fmt: skip
ALL_KEYS = (*(key for keys in KEYS.values() for key in keys), b"none")
KINDS = {
    "m": (b"a", b"b", b"c", b"7", b"", b"m" * 300),
    "v": (b"1", b"-5", b"hello", b"", b"10", b"9223372036854775807", b"x" * 1500, b" 1"),
    "i": (b"0", b"0", b"1", b"-1", b"2", b"-3", b"100", b"-9223372036854775808", b"x"),
    "n": (b"1", b"2", b"-7", b"0.5", b"x", b"inf"),
    "s": (b"-inf", b"+inf", b"0", b"(1", b"2", b"-1", b"x"),
    "t": (b"99999999999", b"99999999999", b"1", b"-1", b"x", b"9223372036854775807"),
    "T": (b"99999999999", b"-1", b"x"),
    "w": (b"LEFT", b"RIGHT", b"left", b"x"),
    "o": (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR", b"GET", b"KEEPTTL", b"x"),
    "d": (b"0", b"1", b"1", b"0", b"15", b"16", b"x"),
    "-": (b"-", b"0", b"5", b"(7"),
    "+": (b"+", b"+", b"9", b"(12-1"),
    "*": (b"*", b"*", b"s*", b"[hl]*", b"none"),
}
TEMPLATES = """
GET S | SET S v | SET S v o | SET S v o o | SET S v EXAT T | SETNX S v | GETSET S v | GETDEL S | GETEX S o | MGET S S H
MSET S v S v | MSETNX S v none v | APPEND S v | STRLEN S | GETRANGE S i i | SETRANGE S 3 v | INCR S | DECRBY S i
INCRBY S i | DEL ? | DEL ? ? | UNLINK ? | EXISTS ? ? ? | TYPE ? | TOUCH ? ? | EXPIREAT ? t | PEXPIREAT ? t o | PERSIST ?
EXPIRETIME ? | PEXPIRETIME ? | RENAME ? ? | RENAMENX ? none | COPY ? none | COPY ? ? REPLACE | COPY ? ? DB d | MOVE ? d
SELECT d | KEYS * | DBSIZE | SCAN 0 COUNT 1000 | SCAN 0 MATCH * COUNT 1000 TYPE set | FLUSHDB | FLUSHALL SYNC | ECHO v
HSET H m v | HSET H m v m v | HSET H @ | HSETNX H m v | HGET H m | HMGET H m m | HGETALL H | HDEL H m m | HLEN H
HKEYS H | HSTRLEN H m | HEXISTS H m | HVALS H | HINCRBY H m i | HSCAN H 0 COUNT 1000 | HRANDFIELD H 1000
HINCRBYFLOAT H m 2
LPUSH L m m | RPUSH L m | RPUSH L @ | LPUSHX L m | LPOP L | RPOP L i | LLEN L | LRANGE L i i | LINDEX L i | LSET L i m
LINSERT L BEFORE m v | LREM L i m | LTRIM L i i | LPOS L m COUNT i | LMOVE L L w w | RPOPLPUSH L L | LMPOP 2 L L w
BLPOP L L 0.01 | BRPOP L 0.01 | BLMOVE L L w w 0.01 | BLMPOP 0.01 1 L w COUNT 2 | SORT L ALPHA | SORT L ALPHA STORE L
SADD E m m | SADD E @ | SREM E m m | SMEMBERS E | SISMEMBER E m | SMISMEMBER E m m | SCARD E | SMOVE E E m | SPOP E 1000
SINTER E E | SUNION E E | SDIFF E E | SUNIONSTORE E E E | SINTERSTORE E E E | SINTERCARD 2 E E | SSCAN E 0 COUNT 1000
ZADD Z n m | ZADD Z n m n m | ZADD Z o n m | ZADD Z @ | ZINCRBY Z n m | ZREM Z m | ZSCORE Z m | ZMSCORE Z m m | ZCARD Z
ZRANK Z m | ZCOUNT Z s s | ZRANGE Z i i | ZRANGE Z i i WITHSCORES | ZRANGE Z s s BYSCORE LIMIT 0 2 | ZREVRANGE Z i i
ZPOPMIN Z | ZPOPMAX Z 2 | BZPOPMIN Z Z 0.01 | ZMPOP 1 Z MIN | ZREMRANGEBYRANK Z i i | ZREMRANGEBYSCORE Z s s
ZUNION 2 Z Z WITHSCORES | ZINTERSTORE Z 2 Z Z | ZUNIONSTORE Z 2 Z E | ZDIFF 2 Z E | ZRANGESTORE Z Z i i
XADD X # m v | XADD X MAXLEN 5 # m v | XLEN X | XRANGE X - + | XREVRANGE X + - COUNT 2 | XREAD COUNT 3 STREAMS X 0
XREAD BLOCK 10 STREAMS X $ | XREAD BLOCK 10 COUNT 1 STREAMS X none 5 0 | XDEL X 7 | XTRIM X MAXLEN 3
XGROUP CREATE X g 0 | XREADGROUP GROUP g ann COUNT 2 STREAMS X > | XREADGROUP GROUP g bob STREAMS X 0 | XACK X g 1-0 2-0
XPENDING X g | XGROUP DESTROY X g | PUBLISH v v | NOPE S v | CLIENT GETNAME | CLIENT SETNAME m | PING | PING v
"""
COMMANDS = [template.split() for template in TEMPLATES.replace("\n", "|").split("|") if template.strip()]
# One command per type that reads a whole value. On a key of another type, it returns an error.
READ_COMMANDS = ("GET {}", "HGETALL {}", "LRANGE {} 0 -1", "SMEMBERS {}", "ZRANGE {} 0 -1 WITHSCORES", "XRANGE {} - +")
UNORDERED_COMMANDS = frozenset(
    b"HGETALL HKEYS HRANDFIELD HSCAN HVALS KEYS SCAN SDIFF SINTER SMEMBERS SPOP SSCAN SUNION".split()
)
# Without their last argument, these either pick a random member, or fail with a message that Redis words differently in
# scripts and transactions.
NEVER_TRUNCATED = ("CLIENT", "HRANDFIELD", "SPOP", "XGROUP", "XREAD")
MANY_MEMBERS = [b"%d" % number for number in range(150)]
SCRIPT = b"return redis.call(unpack(ARGV))"
Command = Sequence[bytes]


class CommandGenerator(Random):
    """Generates random commands. `last_id_ms` is the timestamp of the latest stream entry id."""

    last_id_ms = 0

    def argument(self, letter: str) -> bytes:
        if letter in KEYS:
            return self.choice(KEYS[letter] if self.random() < 0.93 else ALL_KEYS)
        if letter == "#":
            self.last_id_ms += 1
            return b"%d-0" % self.last_id_ms
        if letter == "?":
            return self.choice(ALL_KEYS)
        return self.choice(KINDS[letter]) if letter in KINDS else letter.encode()

    def command(self) -> Command:
        name, *letters = self.choice(COMMANDS)
        args = [self.argument(letter) for letter in letters if letter != "@"]
        if "@" in letters:
            args += (
                [part for number in MANY_MEMBERS for part in (number, number)]
                if name in ("HSET", "ZADD")
                else MANY_MEMBERS
            )
        if self.random() < 0.02 and name not in NEVER_TRUNCATED:
            args = args[:-1]
        return [(name if self.random() < 0.8 else name.lower()).encode(), *args]

    def commands(self) -> list[Command]:
        """Return a random pipeline."""
        pipeline = [self.command() for _ in range(self.choice((1, 3, 10, 30)))]
        roll = self.random()
        if roll < 0.2:
            pipeline = [[b"MULTI"], *pipeline, [b"EXEC" if self.random() < 0.9 else b"DISCARD"]]
            if self.random() < 0.3:
                pipeline = [[b"WATCH", self.choice(ALL_KEYS)], self.command(), *pipeline]
        elif roll < 0.4:
            pipeline = [
                [b"EVAL", SCRIPT, b"0", *args] for args in pipeline if not args[0].upper().startswith(b"SELECT")
            ]
        reads = [command.format(self.choice(ALL_KEYS).decode()).encode().split() for command in READ_COMMANDS]
        return [*pipeline, *reads]
