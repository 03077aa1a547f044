"""The store's initial records, and adversarial requests against them.

A request is generated from a name and a list of `genes`: numbers that each decide one choice. This lets the search
mutate one choice of an expensive request and keep the rest.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from hashlib import sha256
from random import Random
from typing import Any, NamedTuple, TypeVar

from msgspec import msgpack, structs

from kvstore.protocol import codec, model, versions
from kvstore.protocol.indexes import FIELDS_MAX, PER_RECORD_MAX, StoredIndex
from kvstore.protocol.keys import KEY_BYTES_MAX, key_bytes
from kvstore.protocol.model import Block, Compare, Delete, Put, Range, Relation, RunCommands, SortBy, Target, Txn
from kvstore.redis.internal import effects
from kvstore.server.writes.batcher import ENTRY_BYTES_MAX, ENTRY_OPERATIONS_MAX

T = TypeVar("T")
Command = tuple[bytes, ...]
GENE_COUNT = 24
ROOT = b"redis/"
INDEXED = key_bytes(("indexed",))
LEASE_ID = 7
EFFECTS = model.EFFECTS.decode()
_MEGA = 1_000_000

# The syntax of each command. Upper-case words are literals, `a|b` is a choice, `( … )` is repeated, and `#` is the
# repeat count. Lower-case words are placeholders for the keys and arguments in `_WORDS`.
_SYNTAX = """
APPEND string value; BITCOUNT string 0 -1 BIT; BITFIELD string ( INCRBY i63 number 1 ); BITFIELD_RO string ( GET u8 0 )
BITOP AND|XOR new ( string ); BITPOS string 0|1; GETBIT string number; SETBIT string number 1; LCS string string IDX|LEN
DECR string; DECRBY string number; INCR string; INCRBY string number; INCRBYFLOAT string score; GET string
GETDEL string; GETEX string EX number; GETRANGE string 1 -1; SUBSTR string 1 -1; GETSET string value; MGET ( any )
MSET ( new value ); MSETNX ( new value ); PSETEX new number value; SETEX new number value; SET new value ( GET )
SETNX new value; SETRANGE new|string number value; STRLEN string
PFADD new|hll ( member ); PFCOUNT ( hll ); PFMERGE new ( hll )
COPY any new ( REPLACE ); MOVE any 1; DBSIZE; DEL ( any ); UNLINK ( any ); EXISTS ( any ); TOUCH ( any )
EXPIRE any number ( NX ); EXPIREAT any number; PEXPIRE any number; PEXPIREAT any number; EXPIRETIME any
PEXPIRETIME any; PERSIST any; TTL any; PTTL any; TYPE any; RENAME any new; RENAMENX any new; KEYS pattern
SCAN 0 COUNT number ( MATCH pattern ); RANDOMKEY; SELECT 1; TIME; FLUSHALL; FLUSHDB; OBJECT ENCODING any
MEMORY USAGE any SAMPLES number; ECHO value; PING value; PUBLISH member value
SORT list|set|zset ALPHA|DESC BY getter ( GET getter ) STORE new; SORT_RO list|set|zset ALPHA|DESC ( GET getter )
HDEL hash ( member ); HEXISTS hash member; HGET hash member; HGETALL hash; HINCRBY hash member 1; HKEYS hash
HINCRBYFLOAT hash member score; HLEN hash; HMGET hash ( member ); HMSET hash|new ( member value ); HVALS hash
HSET hash|new ( member value ); HSETNX hash member value; HSTRLEN hash member; HRANDFIELD hash number WITHVALUES
HSCAN hash 0 COUNT number ( MATCH pattern )
BLMOVE list list LEFT RIGHT 0; BLMPOP 0 # ( list|new ) LEFT COUNT number; BLPOP ( list|new ) 0; BRPOP ( list|new ) 0
BRPOPLPUSH list list 0; LINDEX list number; LINSERT list BEFORE member value; LLEN list; LMOVE list new LEFT LEFT
LMPOP # ( list|new ) RIGHT COUNT number; LPOP list number; RPOP list number; LPOS list member ( COUNT 0 )
LPUSH list|new ( value ); RPUSH list|new ( value ); LPUSHX list ( value ); RPUSHX list ( value ); LRANGE list 0 number
LREM list 0 member; LSET list number value; LTRIM list number number; RPOPLPUSH list list
SADD set|new ( member ); SCARD set; SDIFF ( set ); SINTER ( set ); SUNION ( set ); SDIFFSTORE new ( set )
SINTERSTORE new ( set ); SUNIONSTORE new ( set ); SINTERCARD # ( set ); SISMEMBER set member; SMEMBERS set
SMISMEMBER set ( member ); SMOVE set new member; SPOP set number; SRANDMEMBER set number; SREM set ( member )
SSCAN set 0 COUNT number ( MATCH pattern )
BZMPOP 0 # ( zset|new ) MIN COUNT number; BZPOPMAX ( zset|new ) 0; BZPOPMIN ( zset|new ) 0; ZCARD zset
ZADD zset|new ( score member ); ZCOUNT zset 1 inf; ZDIFF # ( zset ) WITHSCORES; ZDIFFSTORE new # ( zset )
ZINCRBY zset score member; ZINTER # ( zset|set ) WITHSCORES; ZINTERCARD # ( zset|set ); ZINTERSTORE new # ( zset|set )
ZUNION # ( zset|set ) WITHSCORES; ZUNIONSTORE new # ( zset|set ); ZLEXCOUNT zset [0 +; ZMSCORE zset ( member )
ZMPOP # ( zset|new ) MAX COUNT number; ZPOPMAX zset number; ZPOPMIN zset number; ZRANDMEMBER zset number WITHSCORES
ZRANGE zset 0 number ( WITHSCORES ); ZRANGEBYLEX zset - + LIMIT number number; ZREVRANGEBYLEX zset + -
ZRANGEBYSCORE zset -inf inf LIMIT number number; ZREVRANGEBYSCORE zset inf -inf WITHSCORES; ZREVRANGE zset 0 number
ZRANGESTORE new zset 0 number; ZRANK zset member; ZREVRANK zset member; ZREM zset ( member ); ZSCORE zset member
ZREMRANGEBYLEX zset - [5; ZREMRANGEBYRANK zset 1 number; ZREMRANGEBYSCORE zset 1 number
ZSCAN zset 0 COUNT number ( MATCH pattern )
GEOADD zset|new ( 1.5 1.5 member ); GEODIST zset member member; GEOHASH zset ( member ); GEOPOS zset ( member )
GEORADIUS zset 0 0 number km ASC STORE new; GEORADIUS_RO zset 0 0 number km ( WITHCOORD )
GEORADIUSBYMEMBER zset member number km STOREDIST new; GEORADIUSBYMEMBER_RO zset member number km WITHDIST
GEOSEARCH zset ( FROMMEMBER member ) BYBOX number number km DESC WITHCOORD
GEOSEARCHSTORE new zset FROMMEMBER member BYRADIUS number km
XACK stream group ( id ); XADD stream|new MAXLEN number * ( member value ); XAUTOCLAIM stream group new 0 0 COUNT number
XCLAIM stream group member 0 ( id ) FORCE; XDEL stream ( id ); XGROUP DESTROY stream group; XINFO GROUPS stream
XGROUP DELCONSUMER|CREATECONSUMER stream group member; XGROUP CREATE stream member 0; XINFO CONSUMERS stream group
XINFO STREAM stream FULL COUNT number; XLEN stream; XPENDING stream group - + number 0; XPENDING stream group
XRANGE stream - + ( COUNT number ); XREVRANGE stream + -; XREAD STREAMS ( stream ) ( 0 ); XSETID stream 999999999-0
XREADGROUP GROUP group member STREAMS ( stream ) ( 0|> ); XTRIM stream MAXLEN number
_EXPIRE; _FLUSHALL; _FLUSHDB; _GET_EVENTS; _KEYS 0 number; _MEMBERS set 1 0 9 0 number; _NEXT_CHORE; _RECORDS ( any )
_REVISIONS ( any ); _SET_EVENTS value; _SWEEP; _READ_AGAIN XREAD STREAMS ( stream ) ( 0 )
_WRITE_AGAIN BLPOP ( any ) 0; _ENDS number ( any ); _MEMBERS_AT set 1 ( member )
_CHANGES number ( any ); _LISTED 0 member|any member|any|z pattern|x%d digest
"""
SYNTAX: dict[str, list[list[str]]] = {}
for _line in re.split(r"[;\n]", _SYNTAX.strip()):
    SYNTAX.setdefault(_line.split()[0], []).append(_line.split())

_COLLECTIONS = ("hash", "list", "set", "zset", "stream")
# `%d` is replaced by a counter. A key ending in `new` is populated by the same block, so it is still in memory.
_WORDS: dict[str, list[bytes]] = {
    **{
        kind: [kind.encode() + size for size in (b"large", b"large", b"small", b"fat", b"new")] for kind in _COLLECTIONS
    },
    "string": [b"mega", b"digits", b"letters", b"k%d"],
    "hll": [b"dense", b"sparse"],
    "new": [b"n", b"n%d", b"n%d", b"%d" + b"n" * 3700],
    "member": [b"", b"0", b"%d", b"%d", b"m%d", b"%d" + b"m" * 3000, b"m" * 900_000],
    "value": [b"", b"1", b"%d", b"v" * 600, b"v" * 900_000],
    "number": [b"0", b"1", b"-1", b"100", b"9999", b"12000", b"-170000", b"999000", b"7999000", b"9" * 18],
    "score": [b"1", b"%d.5", b"0." + b"1" * 100_000],
    "pattern": [b"*", b"*%d*", b"*m" * 30 + b"x", b"*" + b"?" * 700 + b"x*", b"[a-b]*" * 1000, b"*a" * 40_000],
    "getter": [b"#", b"k*", b"*", b"hashsmall*->0", b"*" + b"g" * 500_000],
    "digest": [sha256().digest()],  # the digest of an empty listing, so that the next check runs too
    "id": [b"1-1", b"%d-1"],
}
_WORDS["any"] = [key for kind in (*_COLLECTIONS, "string") for key in _WORDS[kind]] + [b"k%d"] * 8


class Input(NamedTuple):
    """A batch of requests. `is_restricted` sends it without admin access, and `events` enables keyspace events."""

    requests: list[Any]
    is_restricted: bool
    events: bool


class _Genome:
    def __init__(self, genes: Sequence[int], scale: float) -> None:
        self._genes = iter([*genes] * 10)
        self.scale = scale
        self._count = 0

    def pick(self, *options: T) -> T:
        return options[next(self._genes) % len(options)]

    def numbered(self, word: bytes) -> bytes:
        if b"%d" not in word[:12]:
            return word
        self._count += 1
        return word.replace(b"%d", b"%d" % self._count, 1)


def generate(name: str, genes: Sequence[int], scale: float) -> Input:
    genome = _Genome(genes, scale)
    is_restricted = genome.pick(False, True)
    events = genome.pick(False, False, True)
    copies = genome.pick(1, 1, _MEGA)
    request = _commands(name, genome) if name in SYNTAX else {**NATIVE, EFFECTS: _effects}[name](genome)
    capacity = int(ENTRY_BYTES_MAX * scale) // (len(codec.encode_request(request)) + 32)
    return Input([request] * max(1, min(copies, capacity, ENTRY_OPERATIONS_MAX)), is_restricted, events)


# --- Redis ------------------------------------------------------------------------------------------------------------


def _commands(name: str, genome: _Genome) -> RunCommands:
    words = []
    for token in genome.pick(*SYNTAX[name]):
        token = genome.pick(*token.split("|")) if "|" in token else token
        words.append(genome.pick(*_WORDS[token]) if token in _WORDS else token.encode())
    repeats = genome.pick(1, 2, 30, 500, _MEGA, _MEGA)
    separate_blocks = genome.pick(False, False, True)
    commands_max = model.COMMANDS_MAX
    bytes_max = model.REQUEST_BYTES_MAX
    if not separate_blocks:  # a single block may be larger, because it can be uploaded in parts
        upload_limits = [(model.BLOCK_COMMANDS_MAX, size_bytes) for size_bytes in (4 * _MEGA, model.BLOCK_BYTES_MAX)]
        commands_max, bytes_max = genome.pick(*[(commands_max, bytes_max)] * 2, *upload_limits)
    command_count = genome.pick(1, int(commands_max * genome.scale) - 5, int(commands_max * genome.scale) - 5)
    size = genome.pick(100, 1000, int(60_000 * genome.scale))
    setup = [
        _add_members(kind, f"{kind}new".encode(), 0, size) for kind in _COLLECTIONS if f"{kind}new".encode() in words
    ]
    bytes_left = int(bytes_max * genome.scale) - sum(map(_size, setup)) - 1000
    groups = re.findall(rb"\(\0(.*?)\0\)", b"\0".join(words), re.DOTALL)
    repeats = max(
        1, min(repeats, bytes_left // max(1, sum(len(g) + 2 + g.count(0) + 4 * g.count(b"%d") for g in groups)))
    )
    words_left = model.BLOCK_ARGUMENTS_MAX - sum(map(len, setup)) - len(words)
    repeats = min(repeats, words_left // max(1, sum(g.count(0) + 1 for g in groups)))
    commands: list[Command] = []
    while len(commands) < command_count and (
        not commands or (bytes_left > _size(commands[-1]) + 10 and words_left > len(commands[-1]))
    ):
        commands.append(tuple(_expand(words, repeats, genome)))
        words_left -= len(commands[-1])
        bytes_left -= _size(commands[-1]) + 6 * separate_blocks
    if separate_blocks:
        return RunCommands(ROOT, tuple(Block(0, 2, (command,)) for command in [*setup, *commands][: model.BLOCKS_MAX]))
    return RunCommands(ROOT, (Block(0, 2, (*setup, *commands)),))


def _effects(genome: _Genome) -> RunCommands:
    """Return blocks that check or write many records, or large ones. Their first condition may fail."""
    key = ROOT + genome.pick(b"0/k%d", b"0/n%d", b"0/%d" + b"n" * 3700, b"fat/%d", b"fat/%d")
    value = genome.pick(None, b"", b"v" * 600)
    first_condition = genome.pick({}, {ROOT: 1})
    count = genome.pick(1, 32, 70, effects.RECORDS_MAX - 1, effects.RECORDS_MAX - 1)
    count = min(count, effects.PACKED_BYTES_MAX // (2 * len(key) + len(value or b"") + 16))
    has_reads, has_writes = genome.pick((True, False), (False, True), (True, True))
    cycle = genome.pick(int(200 * genome.scale), _MEGA)  # keys repeat with this period
    blocks: list[Block] = []
    bytes_left = int(model.REQUEST_BYTES_MAX * genome.scale) - 1000
    for start in range(0, count * genome.pick(1, model.BLOCKS_MAX, model.BLOCKS_MAX), count):
        keys = [key % (number % cycle) for number in range(start, start + count)]
        read, written = first_condition | dict.fromkeys(keys * has_reads, 0), dict.fromkeys(keys * has_writes, value)
        packed = msgpack.encode(effects.Effects(read, written, 0, model.INT64_MAX))
        if (bytes_left := bytes_left - len(packed) - 32) < 0 and blocks:
            break
        blocks.append(Block(0, 2, ((model.EFFECTS, packed),)))
    return RunCommands(ROOT, tuple(blocks))


def _size(command: Command) -> int:
    return 3 + sum(map(len, command)) + 2 * len(command)


def _expand(words: list[bytes], repeats: int, genome: _Genome) -> Iterator[bytes]:
    rest = iter(words)
    for word in rest:
        if word == b"(":
            yield from map(genome.numbered, list(iter(rest.__next__, b")")) * repeats)
        else:
            yield b"%d" % repeats if word == b"#" and words[0][:4] != b"SORT" else genome.numbered(word)


def _add_members(kind: str, key: bytes, start: int, stop: int, padding: bytes = b"") -> Command:
    """Return a command that adds members to a key. For a stream, they are the fields of one entry."""
    verb = {"hash": b"HSET", "list": b"RPUSH", "set": b"SADD", "zset": b"ZADD", "stream": b"XADD"}[kind]
    words = [verb, key, b"*"] if kind == "stream" else [verb, key]
    for number in range(start, stop):
        member = padding + b"%d" % number
        score = b"%d" % (number * 2_654_435_761 % 1000 if number % 2 else number * 2_654_435_761_987 % (1 << 52))
        words += {"list": [member], "set": [member], "zset": [score, member]}.get(kind, [member, b"1"])
    return tuple(words)


# --- native requests --------------------------------------------------------------------------------------------------


def _span(genome: _Genome) -> tuple[bytes, bytes]:
    prefix = genome.pick(b"small/", b"small/1", b"fat/", b"fat/1", b"gone/", b"hot/", b"leased/", b"")
    return prefix, model.prefix_end(prefix)


def _key(genome: _Genome) -> bytes:
    return genome.pick(b"small/%d", b"fat/%d", b"hot/%d", b"leased/%d", b"%d", b"%d" + b"k" * 4000)


def _range(genome: _Genome) -> Callable[[], Range]:
    (start, end), key, single_key = _span(genome), _key(genome), genome.pick(False, False, True)
    options = (
        genome.pick(0, 1, 20_000),
        genome.pick(0, 0, 1, 2, 3),
        genome.pick(False, True),
        genome.pick(False, False, True),
    )
    order = (genome.pick(False, True), genome.pick(SortBy.KEY, *SortBy))
    return lambda: Range(*((genome.numbered(key), None) if single_key else (start, end)), *options, *order)


def _put(genome: _Genome) -> Callable[[], Put]:
    key = _key(genome)
    value = genome.pick(b"", b"v" * 1000)
    lease = genome.pick(0, LEASE_ID, -60_000)
    prev = genome.pick(False, True)
    return lambda: Put(genome.numbered(key), value, lease, prev)


def _delete(genome: _Genome) -> Callable[[], Delete]:
    span = _span(genome)
    key = _key(genome)
    single_key = genome.pick(False, True)
    prev = genome.pick(False, False, True)
    if single_key:
        return lambda: Delete(genome.numbered(key), prev=prev)
    return lambda: Delete(span[0], end=span[1], prev=prev)


def _add(genome: _Genome) -> Callable[[], model.Add]:
    key = _key(genome)
    return lambda: model.Add(genome.numbered(key), 1)


def _append(genome: _Genome) -> Callable[[], model.Append]:
    key = _key(genome)
    value = genome.pick(b"", b"v" * 1000)
    lease = genome.pick(0, LEASE_ID, -60_000)
    return lambda: model.Append(genome.numbered(key)[: KEY_BYTES_MAX - model.APPEND_SUFFIX_BYTES], value, lease)


def _txn(genome: _Genome) -> Txn:
    count = genome.pick(1, 16, 300, 1000, int(16_000 * genome.scale), 300_000)
    depth = genome.pick(0, 0, 7)
    if count > model.TXN_OPERATIONS_MAX:  # rejected, but only after decoding
        return Txn(success=(genome.pick(Txn(), Range(b"a")),) * int(count * genome.scale))
    factories = [genome.pick(_range, _put, _delete, _add, _append)(genome) for _ in range(2)]
    start, end = _span(genome)
    compare = Compare(start, genome.pick(Target.NUMBER, Target.COUNT, Target.VERSION), Relation.NOT_EQUAL, -1, end)
    txn = Txn((compare,) * genome.pick(0, 0, 16), tuple(factories[index * 2 // count]() for index in range(count)))
    if genome.pick(False, False, False, True):  # each deleted range is compared with each key of the other branch
        txn = Txn(success=(Delete(b"", end=b""),) * (count // 2), failure=txn.success[: count // 2])
    for _ in range(depth):
        txn = Txn(success=(txn,))
    return txn


def _index_spec(field: str) -> model.IndexSpec:
    return model.IndexSpec((model.IndexField(field, model.FieldKind.NUMBER, b"null"),) * FIELDS_MAX, False)


def _indexed_write(genome: _Genome) -> Any:
    nested = b'{"x":[%b[]]}' % (b"[]," * 300_000)
    wide = b'{%b"x":1}' % b"".join(b'"%d":1,' % number for number in range(90_000))
    count, value = genome.pick((1, nested), (1, wide), (int(16_000 * genome.scale), b'{"n":1.5}'), (0, b""))
    lease = genome.pick(0, -1000)
    if not count:
        return Delete(INDEXED, end=model.prefix_end(INDEXED))
    return Txn(success=tuple(Put(INDEXED + b"%d" % number, value, lease) for number in range(count)))


def _read_page(genome: _Genome) -> model.ReadPage:
    request = _range(genome)()
    end = model.key_after(request.start) if request.end is None else request.end
    return model.ReadPage(request.start, end, request.limit, request.revision, request.keys_only, request.reverse)


def _read_index(genome: _Genome) -> model.ReadIndex:
    entries = StoredIndex(INDEXED, "0", _index_spec("n")).entries
    return model.ReadIndex(entries, model.prefix_end(entries), genome.pick(0, 50), 0, genome.pick(False, True))


def _count_index(genome: _Genome) -> model.CountIndex:
    return model.CountIndex(*structs.astuple(_read_index(genome)))


def _access(genome: _Genome) -> model.SetAccess:
    prefixes = tuple(b"%d" % number * 100 for number in range(genome.pick(1, 32)))
    return model.SetAccess("narrow", False, prefixes, prefixes)


NATIVE: dict[str, Callable[[_Genome], Any]] = {
    "Put": lambda genome: _put(genome)(),
    "Delete": lambda genome: _delete(genome)(),
    "Range": lambda genome: _range(genome)(),
    "ReadPage": _read_page,
    "Add": lambda genome: _add(genome)(),
    "Append": lambda genome: _append(genome)(),
    "Txn": _txn,
    "IndexedWrite": _indexed_write,
    "ReadIndex": _read_index,
    "CountIndex": _count_index,
    "SetIndex": lambda genome: genome.pick(
        model.SetIndex(INDEXED, "0", None), model.SetIndex(INDEXED, "new", _index_spec("n"))
    ),
    "RunCommands": lambda genome: RunCommands(
        ROOT,
        (
            Block(
                0,
                2,
                (),
                (model.WatchedKey(0, genome.pick(b"mega", b"no"), genome.pick(0, -1)),) * genome.pick(0, 2, 9000),
            ),
        )
        * genome.pick(1, 4000, int(250_000 * genome.scale) // 9000 + 1),
    ),
    "Digest": lambda genome: model.Digest(*_span(genome), genome.pick(1, 2, 3), model.DIGEST_RECORDS_MAX),
    "CountSizes": lambda genome: model.CountSizes(*_span(genome), 0),
    "PutOnce": lambda genome: model.PutOnce(bytes(model.ONCE_KEY_BYTES), bytes(genome.pick(1, _MEGA)), 1000),
    "GetOnce": lambda genome: model.GetOnce(bytes(model.ONCE_KEY_BYTES)),
    "NoteBackup": lambda genome: model.NoteBackup(0, 0, True, genome.pick("", "x" * model.BACKUP_PROBLEM_LENGTH_MAX)),
    "Export": lambda genome: model.Export(limit=model.EXPORT_RECORDS_MAX),
    "ReadChanges": lambda genome: model.ReadChanges(genome.pick(1, 2, 3), genome.pick(0, 10_000)),
    "Compact": lambda genome: model.Compact(genome.pick(1, 100)),
    "GrantLease": lambda genome: model.GrantLease(1000),
    "KeepLease": lambda genome: model.KeepLease(LEASE_ID),
    "RevokeLease": lambda genome: model.RevokeLease(LEASE_ID),
    "DescribeLease": lambda genome: model.DescribeLease(LEASE_ID, keys=True),
    "RaiseVersion": lambda genome: model.RaiseVersion(versions.VERSION),
    "SetAccess": _access,
    "RemoveAccess": lambda genome: model.RemoveAccess("narrow"),
    "AddSecret": lambda genome: model.AddSecret("narrow", bytes(32), 1000),
    "EndSecret": lambda genome: model.EndSecret("narrow", 1),
    "RevokeCertificates": lambda genome: model.RevokeCertificates("narrow", genome.pick(0, 1)),
    **{
        kind.__name__: lambda genome, kind=kind: kind()
        for kind in (
            *(model.OpenSession, model.KeepSession, model.CloseSession, model.ExpireSessions),
            *(model.ExpireLeases, model.ListLeases, model.ListAccess, model.ListRevoked, model.SkipRevisions),
            model.ListIndexes,
        )
    },
}


# --- initial records --------------------------------------------------------------------------------------------------


def initial_entries(scale: float) -> Iterator[list[Any]]:
    """Yield the requests that populate the store, one list per log entry."""

    def puts(prefix: bytes, count: int, value: bytes = b"1", lease: int = 0) -> Iterator[list[Any]]:
        step = max(1, min(1000, _MEGA // len(value)))
        for start in range(0, count, step):
            numbers = range(start, min(count, start + step))
            yield [Txn(success=tuple(Put(prefix + b"%d" % number, value, lease) for number in numbers))]

    def run(*commands: Command) -> list[Any]:
        return [RunCommands(ROOT, (Block(0, 2, commands),))]

    def scaled(count: int) -> int:
        return max(1, int(count * scale))

    hot_key_txn = Txn(success=tuple(Put(b"hot/%d" % number, b"1") for number in range(1000)))
    yield [hot_key_txn] * 50  # revisions 1 to 3 are in the middle of a large entry
    yield [model.GrantLease(1000, LEASE_ID), model.RaiseVersion(versions.VERSION)]
    yield [model.SetIndex(INDEXED, str(number), _index_spec("n")) for number in range(PER_RECORD_MAX - 1)]
    yield from puts(INDEXED, scaled(10_000), b'{"n":1}', lease=-60_000)
    yield from puts(b"small/", scaled(110_000))
    yield from puts(b"fat/", scaled(70), b"v" * _MEGA)
    yield from puts(ROOT + b"fat/", scaled(200), b"v" * _MEGA)  # more than the cache holds
    yield from puts(b"leased/", scaled(model.LEASE_KEYS_MAX - 1000), lease=LEASE_ID)
    for _ in range(3):
        yield from puts(b"gone/", scaled(20_000))
        yield [Delete(b"gone/", end=b"gone0")]
    rng = Random(1)
    yield run((b"SET", b"mega", rng.randbytes(_MEGA)), (b"SET", b"digits", b"0." + b"1" * 400_000))
    yield run((b"SET", b"letters", rng.randbytes(11_000)), _add_members("set", b"sparse", 0, 90))
    yield run((b"DEL", b"sparse"), (b"PFADD", b"sparse", *[b"%d" % n for n in range(90)]))
    yield run((b"PFADD", b"dense", *[b"%d" % n for n in range(9000)]))
    for start in range(0, scaled(30_000), 1000):
        yield run(*[(b"SET", b"k%d" % n, b"%d" % n, b"PX", b"999999999") for n in range(start, start + 1000)])
    for kind in _COLLECTIONS[:-1]:
        yield run(_add_members(kind, kind.encode() + b"small", 0, 60))
        for start in range(0, scaled(60_000), 3000):
            yield run(_add_members(kind, kind.encode() + b"large", start, start + 3000))
        for start in range(scaled(12)):
            yield run(_add_members(kind, kind.encode() + b"fat", start, start + 1, b"m" * 900_000))
    for key, count, fields in ((b"streamsmall", 10, 1), (b"streamlarge", scaled(30_000), 1), (b"streamfat", 9, 25_000)):
        for start in range(0, count, 1000):
            ids = range(start + 1, min(count, start + 1000) + 1)
            yield run(*[(b"XADD", key, b"%d-1" % n, *[b"ff"] * 2 * fields) for n in ids])
            yield run((b"XGROUP", b"CREATE", key, b"group", b"0"))
            yield run((b"XREADGROUP", b"GROUP", b"group", b"%d" % (start // 12_000), b"STREAMS", key, b">"))
    yield [model.SetAccess("admin", True, admin=True, secret=bytes(32))]
