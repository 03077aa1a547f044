"""Bitmap commands. Bit 0 is the most significant bit of a string's first byte."""

from __future__ import annotations

import operator
import re
from functools import reduce
from itertools import islice

from msgspec import Struct

from kvstore.redis.arguments.registry import Args, KeySpec, command
from kvstore.redis.commands.keys import delete
from kvstore.redis.commands.strings import clamp_range, get_string
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import parse_int, parse_unsigned
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import STRING_BYTES_MAX, Database, Kind, value_too_long
from kvstore.work import paced

# Redis's limit. Reads may go this far, but writes are limited by `STRING_BYTES_MAX`.
_OFFSET_LIMIT = 1 << 32
_BAD_OFFSET_ERROR = "ERR bit offset is not an integer or out of range"
# Converting this many bytes to an integer costs one step (`View.spend`).
_BYTES_PER_STEP = 4096
_SHIFTED_BYTES_PER_US = 256  # charged in addition, through `View.work`
_OPERATORS = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}


def _parse_offset(text: bytes, unit_bits: int = 1) -> int:
    offset = parse_unsigned(text, _BAD_OFFSET_ERROR) * unit_bits
    if offset >= _OFFSET_LIMIT:
        raise CommandError(_BAD_OFFSET_ERROR)
    return offset


def _read_bits(value: bytes | bytearray, start: int, end: int) -> int:
    """Return the bits in `[start, end)` as an integer. Bits past the end of the value are 0."""
    first = start // 8
    stop = (end + 7) // 8
    return int.from_bytes(value[first:stop].ljust(stop - first, b"\0")) >> -end % 8 & (1 << end - start) - 1


def _write_bits(value: bytearray, start: int, end: int, number: int) -> None:
    """Set the bits in `[start, end)` to the low bits of `number`."""
    first = start // 8
    stop = (end + 7) // 8
    flipped_bits = _read_bits(value, start, end) ^ number % (1 << end - start)
    value[first:stop] = (int.from_bytes(value[first:stop]) ^ flipped_bits << -end % 8).to_bytes(stop - first)


class _FieldOperation(Struct, frozen=True):
    """A GET, SET or INCRBY operation on the integer in bits `[start, end)`."""

    action: bytes
    start: int
    end: int
    operand: int
    is_signed: bool = False
    overflow: bytes = b"WRAP"

    def run(self, value: bytearray) -> int | None:
        """Return the new value for INCRBY and the old value otherwise, or None on an overflow in FAIL mode."""
        size = 1 << self.end - self.start
        low = -size // 2 if self.is_signed else 0
        old = (_read_bits(value, self.start, self.end) - low) % size + low
        if self.action == b"GET":
            return old
        if self.action == b"INCRBY":
            new = old + self.operand
        else:
            new = self.operand if self.is_signed else self.operand % (1 << 64)  # Redis casts to uint64
        if not low <= new < low + size:
            if self.overflow == b"FAIL":
                return None
            new = max(low, min(new, low + size - 1)) if self.overflow == b"SAT" else (new - low) % size + low
        _write_bits(value, self.start, self.end, new)
        return new if self.action == b"INCRBY" else old


def _parse_operations(args: Args) -> list[_FieldOperation]:
    operations = []
    overflow = b"WRAP"
    tokens = iter(args)
    for action in map(bytes.upper, tokens):
        count = {b"OVERFLOW": 1, b"GET": 2, b"SET": 3, b"INCRBY": 3}.get(action, 0)
        values = list(islice(tokens, count))
        if not count or len(values) < count:
            raise syntax_error()
        if action == b"OVERFLOW":
            overflow = values[0].upper()
            if overflow not in (b"WRAP", b"SAT", b"FAIL"):
                raise CommandError("ERR Invalid OVERFLOW type specified")
            continue
        encoding, offset = values[:2]
        if not re.fullmatch(rb"[iu][1-9]\d?", encoding) or int(encoding[1:]) > 64 or encoding == b"u64":
            raise CommandError(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
            )
        width = int(encoding[1:])
        start = _parse_offset(offset[1:], width) if offset.startswith(b"#") else _parse_offset(offset)
        operand = 0 if action == b"GET" else parse_int(values[2])
        operations.append(_FieldOperation(action, start, start + width, operand, encoding.startswith(b"i"), overflow))
    return operations


def _apply_operations(db: Database, name: bytes, operations: list[_FieldOperation]) -> list[int | None]:
    old = get_string(db, name) or b""
    size_bytes = max([(operation.end + 7) // 8 for operation in operations if operation.action != b"GET"], default=0)
    if size_bytes > STRING_BYTES_MAX:
        raise value_too_long()
    value = bytearray(old.ljust(size_bytes, b"\0"))
    results = [operation.run(value) for operation in db.shared.view.work.each(operations, 5)]
    if value != old:
        db.get_or_create(name, Kind.STRING).set_value(bytes(value))
        db.notify("$", "setbit", name)
    return results


@command("GETBIT", 3)
def getbit(db: Database, args: Args) -> Reply:
    offset = _parse_offset(args[1])
    return _read_bits(get_string(db, args[0]) or b"", offset, offset + 1)


@command("SETBIT", 4, writes=True)
def setbit(db: Database, args: Args) -> Reply:
    offset = _parse_offset(args[1])
    if args[2] not in (b"0", b"1"):
        raise CommandError("ERR bit is not an integer or out of range")
    return _apply_operations(db, args[0], [_FieldOperation(b"SET", offset, offset + 1, int(args[2]))])[0]


@command("BITFIELD", -2, writes=True)
def bitfield(db: Database, args: Args) -> Reply:
    return _apply_operations(db, args[0], _parse_operations(args[1:]))


@command("BITFIELD_RO", -2)
def bitfield_ro(db: Database, args: Args) -> Reply:
    operations = _parse_operations(args[1:])
    if any(operation.action != b"GET" for operation in operations):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _apply_operations(db, args[0], operations)


def _parse_unit_bits(args: Args) -> int:
    unit = args[0].upper() if args else b"BYTE"
    if unit not in (b"BIT", b"BYTE"):
        raise syntax_error()
    return 1 if unit == b"BIT" else 8


def _bit_range(db: Database, value: bytes, first: int, last: int, unit_bits: int) -> tuple[int, int]:
    """Convert an inclusive range of units to bit offsets `[start, end)`, and charge for reading them."""
    start, end = (index * unit_bits for index in clamp_range(first, last, len(value) * 8 // unit_bits))
    db.shared.view.spend((end - start) // 8 // _BYTES_PER_STEP)
    db.shared.view.work.spend((end - start) // 8 // _SHIFTED_BYTES_PER_US)
    return start, end


@command("BITCOUNT", -2)
def bitcount(db: Database, args: Args) -> Reply:
    value = get_string(db, args[0])
    if value is None:
        return 0
    if len(args) not in (1, 3, 4):
        raise syntax_error()
    first, last = map(parse_int, args[1:3] or (b"0", b"-1"))
    if last < first < 0:
        return 0
    return _read_bits(value, *_bit_range(db, value, first, last, _parse_unit_bits(args[3:]))).bit_count()


@command("BITPOS", -3)
def bitpos(db: Database, args: Args) -> Reply:
    bit = parse_int(args[1])
    if bit not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    value = get_string(db, args[0])
    if value is None:
        return -1 if bit else 0
    if len(args) > 5:
        raise syntax_error()
    first = parse_int(args[2]) if len(args) > 2 else 0
    unit_bits = _parse_unit_bits(args[4:])
    has_last = len(args) > 3
    start, end = _bit_range(db, value, first, parse_int(args[3]) if has_last else -1, unit_bits)
    matching_bits = _read_bits(value, start, end) ^ (0 if bit else (1 << end - start) - 1)
    if matching_bits:
        return end - matching_bits.bit_length()
    return -1 if bit or has_last or start == end else end  # the string is implicitly padded with zeros


@command("BITOP", -4, KeySpec(2, -1), writes=True)
def bitop(db: Database, args: Args) -> Reply:
    action = args[0].upper()
    target = args[1]
    if action != b"NOT" and action not in _OPERATORS:
        raise syntax_error()
    if action == b"NOT" and len(args) > 3:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    values = [get_string(db, name) or b"" for name in args[2:]]
    size_bytes = max(map(len, values))
    if not size_bytes:
        delete(db, (target,))
        return 0
    if action == b"NOT":
        action = b"XOR"
        values = [*values, b"\xff" * size_bytes]
    db.shared.view.spend((len(values) + 1) * size_bytes // _BYTES_PER_STEP)
    numbers = (int.from_bytes(value, "little") for value in paced(values, 1 + size_bytes // 256))
    result = reduce(_OPERATORS[action], numbers)
    db.set_string(target, result.to_bytes(size_bytes, "little"))
    db.notify("$", "set", target)
    return size_bytes
