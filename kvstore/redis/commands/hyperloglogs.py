"""HyperLogLog commands, which estimate the cardinality of a set with a standard error of 0.81 %.

An element's hash selects one of 16,384 registers. Each register stores the longest run of zero bits seen in the rest of
the hash, plus one. The hash function and format match Redis, so values can be copied in either direction.

A value starts with a 16-byte header: `HYLL`, the encoding, three unused bytes, and a cached count, which we ignore.

| encoding | body |
|---|---|
| 0, dense | 6 bits per register, least significant bits first |
| 1, sparse | runs of equal registers. `00nnnnnn` and `01nnnnnn nnnnnnnn`: n + 1 zeros. `1vvvvvnn`: n + 1 times v + 1 |

The estimator is algorithm 6 from Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).
It uses only operations that round identically on all machines.
"""

from __future__ import annotations

import math
import re
import string
import struct
from base64 import b64decode, b64encode
from collections.abc import Iterator

from kvstore.protocol.model import INT64_MAX
from kvstore.redis.arguments.registry import ALL_KEYS, Args, command
from kvstore.redis.commands.strings import get_string
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database, Kind
from kvstore.work import pace

_INDEX_BITS, _REST_BITS = 14, 50  # how a 64-bit hash is split
_REGISTER_COUNT = 1 << _INDEX_BITS
_DENSE = b"HYLL\0"
_SPARSE = b"HYLL\1"
_NO_CACHED_COUNT = bytes(10) + b"\x80"
_HEADER_BYTES = 16
_DENSE_BYTES = _HEADER_BYTES + _REGISTER_COUNT * 6 // 8
# With more non-zero registers, the sparse encoding is slower to process than the 12 KiB dense one.
_SPARSE_REGISTERS_MAX = 100
_SPARSE_VALUE_MAX = 32
_RUN_PATTERN = re.compile(rb"\0+|(.)\1{0,3}", re.DOTALL)
# Base64 splits bytes into 6-bit groups much faster than a Python loop could.
_BASE64 = (string.ascii_uppercase + string.ascii_lowercase + string.digits + "+/").encode()
_FROM_BASE64, _TO_BASE64 = bytes.maketrans(_BASE64, bytes(range(64))), bytes.maketrans(bytes(range(64)), _BASE64)
_HIGH_BITS = int.from_bytes(b"\x80" * _REGISTER_COUNT)
# Costs in steps (`View.spend`).
_STEPS_TO_READ = 9
_STEPS_TO_MERGE = 10
_STEPS_TO_ESTIMATE = 30
_RUNS_PER_STEP = 32
# Costs in microseconds (`View.work`).
_HASHED_BYTES_PER_US = 16
_STORE_COST_US = 80


@command("PFADD", -2, writes=True)
def pfadd(db: Database, args: Args) -> Reply:
    value = get_string(db, args[0])
    if value is not None and _stays_dense(value):
        return _add_to_dense(db, args, value)
    old = _decode_registers(db, value)
    registers = bytearray(old or _REGISTER_COUNT)
    for index, run_length in _hash_elements(db, args[1:]):
        registers[index] = max(registers[index], run_length)
    if bytes(registers) == old:
        return 0
    _store_registers(db, args[0], bytes(registers))
    return 1


def _hash_elements(db: Database, elements: Args) -> Iterator[tuple[int, int]]:
    """Yield each element's register index, and the value to which that register must be raised."""
    for element in elements:
        db.shared.view.work.spend(3 + len(element) // _HASHED_BYTES_PER_US)
        rest, index = divmod(_hash(element), _REGISTER_COUNT)
        yield index, (rest & -rest).bit_length() or _REST_BITS + 1


def _stays_dense(value: bytes) -> bool:
    """Return whether a value is dense and certain to remain so. Each register spans at most two bytes."""
    if not value.startswith(_DENSE) or len(value) != _DENSE_BYTES:
        return False
    return _DENSE_BYTES - _HEADER_BYTES - value.count(0, _HEADER_BYTES) > 2 * _SPARSE_REGISTERS_MAX


def _add_to_dense(db: Database, args: Args, value: bytes) -> int:
    """Run PFADD on the packed registers, which is ten times faster than unpacking them."""
    db.shared.view.spend(_STEPS_TO_READ)
    body = bytearray(value[_HEADER_BYTES:])
    is_changed = False
    for index, run_length in _hash_elements(db, args[1:]):
        offset, shift = index // 4 * 3, index % 4 * 6  # four registers per three bytes
        packed = int.from_bytes(body[offset : offset + 3], "little")
        if (increase := run_length - (packed >> shift & 0x3F)) > 0:
            body[offset : offset + 3] = (packed + (increase << shift)).to_bytes(3, "little")
            is_changed = True
    if is_changed:
        _set_value(db, args[0], _DENSE + _NO_CACHED_COUNT + body)
    return int(is_changed)


@command("PFCOUNT", -2, ALL_KEYS)
def pfcount(db: Database, args: Args) -> Reply:
    db.shared.view.spend(_STEPS_TO_ESTIMATE)
    return _estimate_cardinality(_union(db, args))


@command("PFMERGE", -2, ALL_KEYS, writes=True)
def pfmerge(db: Database, args: Args) -> Reply:
    _store_registers(db, args[0], _union(db, args))
    return "OK"


def _decode_registers(db: Database, value: bytes | None) -> bytes | None:
    """Return one byte for each register, or None if there is no value. Raises `CommandError`."""
    if value is None:
        return None
    db.shared.view.spend(_STEPS_TO_READ)
    body = value[_HEADER_BYTES:]
    if value.startswith(_DENSE) and len(value) == _DENSE_BYTES:
        return b64encode(body[::-1])[::-1].translate(_FROM_BASE64)
    if not value.startswith(_SPARSE) or len(value) < _HEADER_BYTES:
        raise CommandError("WRONGTYPE Key is not a valid HyperLogLog string value.")
    db.shared.view.spend(len(body) // _RUNS_PER_STEP)
    registers = bytearray()
    codes = iter(body)
    for code in codes:
        if code & 0x80:
            registers += bytes([(code >> 2 & 0x1F) + 1]) * ((code & 3) + 1)
        else:
            registers += bytes(((code & 0x3F) << 8 | next(codes, 0) if code & 0x40 else code) + 1)
        if len(registers) > _REGISTER_COUNT:
            break
    if len(registers) != _REGISTER_COUNT:
        raise CommandError("INVALIDOBJ Corrupted HLL object detected")
    return bytes(registers)


def _store_registers(db: Database, name: bytes, registers: bytes) -> None:
    nonzero = registers.translate(None, b"\0")
    db.shared.view.work.spend(_STORE_COST_US + 3 * min(len(nonzero), _SPARSE_REGISTERS_MAX))
    if len(nonzero) > _SPARSE_REGISTERS_MAX or max(nonzero, default=0) > _SPARSE_VALUE_MAX:
        value = _DENSE + _NO_CACHED_COUNT + b64decode(registers.translate(_TO_BASE64)[::-1])[::-1]
    else:
        value = _SPARSE + _NO_CACHED_COUNT + b"".join([_encode_run(run[0]) for run in _RUN_PATTERN.finditer(registers)])
    _set_value(db, name, value)


def _set_value(db: Database, name: bytes, value: bytes) -> None:
    db.get_or_create(name, Kind.STRING).set_value(value)
    db.notify("$", "pfadd", name)


def _encode_run(run: bytes) -> bytes:
    repeats = len(run) - 1
    if run[0]:
        return bytes([0x80 | run[0] - 1 << 2 | repeats])
    return bytes([repeats]) if repeats < 0x40 else (0x4000 | repeats).to_bytes(2)


def _hash(element: bytes) -> int:
    """Return MurmurHash64A of an element, with Redis's seed."""
    factor = 0xC6A4A7935BD1E995
    mask = (1 << 64) - 1
    state = 0xADC83B19 ^ len(element) * factor & mask
    aligned_bytes = len(element) // 8 * 8
    for (word,) in struct.iter_unpack("<Q", element[:aligned_bytes]):
        pace(1)
        mixed = word * factor & mask
        state = (state ^ (mixed ^ mixed >> 47) * factor) * factor & mask
    if aligned_bytes < len(element):
        state = (state ^ int.from_bytes(element[aligned_bytes:], "little")) * factor & mask
    state = (state ^ state >> 47) * factor & mask
    return state ^ state >> 47


def _union(db: Database, names: Args) -> bytes:
    """Return the maximum of each register across the keys. Raises `CommandError`."""
    union = 0
    for registers in filter(None, (_decode_registers(db, get_string(db, name)) for name in names)):
        db.shared.view.spend(_STEPS_TO_MERGE)
        # Compare all registers in one subtraction: a byte's high bit stays set where `other` >= `union`.
        other = int.from_bytes(registers)
        mask = (((other | _HIGH_BITS) - union & _HIGH_BITS) >> 7) * 0xFF
        union ^= (union ^ other) & mask
    return union.to_bytes(_REGISTER_COUNT)


def _estimate_cardinality(registers: bytes) -> int:
    nonzero = registers.translate(None, b"\0")
    if not nonzero:
        return 0
    total = _REGISTER_COUNT * _tau(1 - nonzero.count(_REST_BITS + 1) / _REGISTER_COUNT)
    for value in range(_REST_BITS, 0, -1):
        total = (total + (nonzero.count(value) if value in nonzero else 0)) / 2
    total += _REGISTER_COUNT * _sigma(1 - len(nonzero) / _REGISTER_COUNT)
    alpha = 0.7213475204444817  # 1 / (2 ln 2)
    return min(INT64_MAX, round(alpha * _REGISTER_COUNT * _REGISTER_COUNT / total)) if total else INT64_MAX


def _sigma(fraction: float) -> float:
    """Return the correction for empty registers, given their fraction, which must be below 1."""
    total = fraction
    weight = 1.0
    while fraction := fraction * fraction:  # at most 24 times
        total += fraction * weight
        weight *= 2
    return total


def _tau(fraction: float) -> float:
    """Return the correction for saturated registers, given the fraction that is not saturated."""
    total = 1 - fraction
    weight = 1.0
    for _ in range(64):  # further terms are below double precision
        fraction = math.sqrt(fraction)
        weight = weight / 2
        total -= (1 - fraction) * (1 - fraction) * weight
    return total / 3
