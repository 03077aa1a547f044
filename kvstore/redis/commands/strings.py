"""String commands, including counters."""

from __future__ import annotations

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.arguments.registry import ALL_KEYS, TWO_KEYS, Args, KeySpec, command
from kvstore.redis.arguments.times import is_expiry_option, parse_deadline
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_arity
from kvstore.redis.protocol.numbers import decimal_sum, parse_int
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import (
    KEY_NAME_BYTES_MAX,
    STRING_BYTES_MAX,
    Database,
    Kind,
    key_too_long,
    value_too_long,
)
from kvstore.work import Work, pace, paced

_KEY_VALUE_PAIRS = KeySpec(1, -1, 2)
_DIGITS_PER_STEP = 512  # see `View.spend`


def get_string(db: Database, name: bytes) -> bytes | None:
    key = db.find(name, Kind.STRING)
    return None if key is None else key.value


def clamp_range(first: int, last: int, size: int) -> tuple[int, int]:
    """Convert an inclusive index range to `[start, end)` within `size`. Negative indexes count from the end."""
    start, last = (max(0, index + size if index < 0 else index) for index in (first, last))
    end = min(size, last + 1)
    return min(start, end), end


# --- reading ----------------------------------------------------------------------------------------------------------


@command("GET", 2)
def get(db: Database, args: Args) -> Reply:
    return get_string(db, args[0])


@command("MGET", -2, ALL_KEYS)
def mget(db: Database, args: Args) -> Reply:
    keys = [db.find(name) for name in args]
    return [key.value if key is not None and key.kind == Kind.STRING else None for key in keys]


@command("STRLEN", 2)
def strlen(db: Database, args: Args) -> Reply:
    return len(get_string(db, args[0]) or b"")


@command("GETRANGE", 4)
@command("SUBSTR", 4)
def getrange(db: Database, args: Args) -> Reply:
    first = parse_int(args[1])
    last = parse_int(args[2])
    value = get_string(db, args[0]) or b""
    if first < 0 and last < 0 and first > last:
        return b""
    return value[slice(*clamp_range(first, last, len(value)))]


# --- writing ----------------------------------------------------------------------------------------------------------


def _set(db: Database, name: bytes, value: bytes, deadline_ms: int = 0) -> None:
    db.set_string(name, value, deadline_ms)
    db.notify("$", "set", name)
    if deadline_ms:
        db.notify("g", "expire", name)


@command("SET", -3, writes=True)
def set_(db: Database, args: Args) -> Reply:
    name = args[0]
    value = args[1]
    if len(args) == 2:  # without options, the old value does not matter
        _set(db, name, value)
        return "OK"
    condition = time_option = time = b""
    keep_ttl = return_old = False
    options = iter(args[2:])
    for argument in options:
        option = argument.upper()
        if option in (b"NX", b"XX") and condition in (b"", option):
            condition = option
        elif option == b"GET":
            return_old = True
        elif option == b"KEEPTTL" and not time_option:
            keep_ttl = True
        elif is_expiry_option(option) and not time_option and not keep_ttl:
            time_option, time = option, next(options, b"")
            if not time:
                raise syntax_error()
        else:
            raise syntax_error()
    deadline_ms = parse_deadline(db, "set", time_option, time) if time_option else 0
    old = db.find(name, Kind.STRING if return_old else 0)
    old_value = old.value if old is not None and return_old else None
    if (condition == b"NX" and old is not None) or (condition == b"XX" and old is None):
        return old_value
    if keep_ttl and old is not None:
        deadline_ms = old.deadline_ms
    _set(db, name, value, deadline_ms)
    return old_value if return_old else "OK"


@command("SETNX", 3, writes=True)
def setnx(db: Database, args: Args) -> Reply:
    if db.find(args[0]) is not None:
        return 0
    _set(db, args[0], args[1])
    return 1


@command("SETEX", 4, writes=True)
def setex(db: Database, args: Args) -> Reply:
    _set(db, args[0], args[2], parse_deadline(db, "setex", b"EX", args[1]))
    return "OK"


@command("PSETEX", 4, writes=True)
def psetex(db: Database, args: Args) -> Reply:
    _set(db, args[0], args[2], parse_deadline(db, "psetex", b"PX", args[1]))
    return "OK"


@command("GETSET", 3, writes=True)
def getset(db: Database, args: Args) -> Reply:
    old = get_string(db, args[0])
    _set(db, args[0], args[1])
    return old


@command("GETDEL", 2, writes=True)
def getdel(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.STRING)
    if key is None:
        return None
    db.remove(key)
    db.notify("g", "del", args[0])
    return key.value


@command("GETEX", -2, writes=True)
def getex(db: Database, args: Args) -> Reply:
    option = args[1].upper() if len(args) > 1 else b""
    deadline_ms = 0
    if len(args) == 3 and is_expiry_option(option):
        deadline_ms = parse_deadline(db, "getex", option, args[2])
    elif len(args) > 2 or option not in (b"", b"PERSIST"):
        raise syntax_error()
    key = db.find(args[0], Kind.STRING)
    if key is None:
        return None
    if deadline_ms and deadline_ms <= db.now_ms:
        db.remove(key)
        db.notify("g", "del", args[0])
    elif option and deadline_ms != key.deadline_ms:
        key.expire_at(deadline_ms)
        db.notify("g", "expire" if deadline_ms else "persist", args[0])
    elif option:
        key.deadline_ms = deadline_ms  # not a no-op: `Database.extend_ttls` recognises new deadlines by identity
    return key.value


@command("MSET", -3, _KEY_VALUE_PAIRS, writes=True)
def mset(db: Database, args: Args) -> Reply:
    _check_pairs("mset", args)
    for name, value in zip(args[::2], args[1::2], strict=True):
        _set(db, name, value)
    return "OK"


@command("MSETNX", -3, _KEY_VALUE_PAIRS, writes=True)
def msetnx(db: Database, args: Args) -> Reply:
    _check_pairs("msetnx", args)
    if any(db.find(name) is not None for name in args[::2]):
        return 0
    mset(db, args)
    return 1


def _check_pairs(name: str, args: Args) -> None:
    if len(args) % 2:
        raise wrong_arity(name)
    if max(map(len, args[::2])) > KEY_NAME_BYTES_MAX:
        raise key_too_long()
    if max(map(len, args[1::2])) > STRING_BYTES_MAX:
        raise value_too_long()


@command("APPEND", 3, writes=True)
def append(db: Database, args: Args) -> Reply:
    value = (get_string(db, args[0]) or b"") + args[1]
    if len(value) > STRING_BYTES_MAX:
        raise value_too_long()
    db.get_or_create(args[0], Kind.STRING).set_value(value)
    db.notify("$", "append", args[0])
    return len(value)


@command("SETRANGE", 4, writes=True)
def setrange(db: Database, args: Args) -> Reply:
    offset = parse_int(args[1])
    patch = args[2]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    old = get_string(db, args[0]) or b""
    if not patch:
        return len(old)
    if offset + len(patch) > STRING_BYTES_MAX:
        raise value_too_long()
    value = old[:offset].ljust(offset, b"\0") + patch + old[offset + len(patch) :]
    db.get_or_create(args[0], Kind.STRING).set_value(value)
    db.notify("$", "setrange", args[0])
    return len(value)


# --- numbers ----------------------------------------------------------------------------------------------------------


def _get_counter(db: Database, name: bytes) -> bytes:
    text = get_string(db, name)
    if text is not None and len(text) >= _DIGITS_PER_STEP:
        db.shared.view.spend(len(text) // _DIGITS_PER_STEP)
    return b"0" if text is None else text


def _increment(db: Database, name: bytes, increment: int) -> int:
    total = parse_int(_get_counter(db, name)) + increment
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    db.get_or_create(name, Kind.STRING).set_value(b"%d" % total)
    db.notify("$", "incrby", name)
    return total


@command("INCR", 2, writes=True)
def incr(db: Database, args: Args) -> Reply:
    return _increment(db, args[0], 1)


@command("DECR", 2, writes=True)
def decr(db: Database, args: Args) -> Reply:
    return _increment(db, args[0], -1)


@command("INCRBY", 3, writes=True)
def incrby(db: Database, args: Args) -> Reply:
    return _increment(db, args[0], parse_int(args[1]))


@command("DECRBY", 3, writes=True)
def decrby(db: Database, args: Args) -> Reply:
    decrement = parse_int(args[1])
    if decrement == INT64_MIN:
        raise CommandError("ERR decrement would overflow")
    return _increment(db, args[0], -decrement)


@command("INCRBYFLOAT", 3, writes=True)
def incrbyfloat(db: Database, args: Args) -> Reply:
    total = decimal_sum(_get_counter(db, args[0]), args[1])
    db.get_or_create(args[0], Kind.STRING).set_value(total)
    db.notify("$", "incrbyfloat", args[0])
    return total


# --- LCS: the longest common subsequence of two strings ---------------------------------------------------------------
# Each row of the usual dynamic programming table is stored as one integer, with a 0 bit wherever the length increases.
# See Heikki Hyyrö, "Bit-parallel LCS-length computation revisited" (2004).

# Redis's limit, at which our table takes 16 MiB.
_CELLS_MAX = 1 << 27
# How many input bytes or table cells cost one step (`View.spend`).
_BYTES_PER_STEP = 8
_CELLS_PER_STEP = 10_000


@command("LCS", -3, TWO_KEYS)
def lcs(db: Database, args: Args) -> Reply:
    keys = [db.find(name) for name in args[:2]]
    if any(key is not None and key.kind != Kind.STRING for key in keys):
        raise CommandError("ERR The specified keys must contain string values")
    left, right = (b"" if key is None else key.value for key in keys)
    options = set()
    min_length = 0
    tokens = iter(args[2:])
    for option in map(bytes.upper, tokens):
        if option in (b"IDX", b"LEN", b"WITHMATCHLEN"):
            options.add(option)
        elif option == b"MINMATCHLEN" and (number := next(tokens, None)) is not None:
            min_length = parse_int(number)
        else:
            raise syntax_error()
    if options >= {b"IDX", b"LEN"}:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")
    cell_count = (len(left) + 1) * (len(right) + 1)
    if cell_count > _CELLS_MAX:
        raise CommandError("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
    db.shared.view.spend((len(left) + len(right)) // _BYTES_PER_STEP + cell_count // _CELLS_PER_STEP)
    runs = _common_runs(left, right, db.shared.view.work)
    common = b"".join([left[start : start + size] for start, _, size in reversed(runs)])
    if b"IDX" not in options:
        return len(common) if b"LEN" in options else common
    field_count = 3 if b"WITHMATCHLEN" in options else 2
    matches = [
        [(left_pos, left_pos + size - 1), (right_pos, right_pos + size - 1), size][:field_count]
        for left_pos, right_pos, size in runs
        if size >= min_length
    ]
    return {b"matches": matches, b"len": len(common)}


def _common_runs(left: bytes, right: bytes, work: Work) -> list[tuple[int, int, int]]:
    """Return the contiguous runs of the subsequence as (left start, right start, length), last run first."""
    common = work.each(set(left) & set(right), 1 + len(right) // 128)
    match_masks = {byte: int(right.translate(b"0" * byte + b"1" + b"0" * (255 - byte))[::-1], 2) for byte in common}
    row = ones = (1 << len(right)) - 1
    table = bytearray()
    row_bytes = (len(right) + 7) // 8
    for byte in paced(left, 1 + row_bytes // 128):
        matching = row & match_masks.get(byte, 0)
        row = (row + matching | row - matching) & ones
        table += row.to_bytes(row_bytes, "little")
    runs: list[tuple[int, int, int]] = []
    left_pos = len(left) - 1
    right_pos = len(right) - 1
    while left_pos >= 0 and right_pos >= 0:
        pace(1)
        if left[left_pos] == right[right_pos]:
            size = runs.pop()[2] if runs and runs[-1][:2] == (left_pos + 1, right_pos + 1) else 0
            runs.append((left_pos, right_pos, size + 1))
            left_pos = left_pos - 1
            right_pos = right_pos - 1
        elif table[left_pos * row_bytes + right_pos // 8] >> right_pos % 8 & 1:
            right_pos -= 1
        else:
            left_pos -= 1
    return runs
