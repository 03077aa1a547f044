"""Deterministic generators of malformed input: random values of a type, and mutated bytes."""

from __future__ import annotations

from random import Random
from typing import Any, Final, cast

from msgspec import inspect

# Boundary values of integer fields and sizes.
NUMBERS: Final = (0, 1, 2, -1, 127, 128, 2**16 - 1, 2**31 - 1, 2**32 - 1, 2**53, 2**63 - 1, 2**63, 2**64 - 1, -(2**63))
TEXTS: Final = ("", "n1", "n2", "a b", "ß", "\0", "x" * 300)
KEYS: Final = (b"", b"a", b"a/1", b"b", b"\0", b"\xff", b"k" * 4097)
_DEEP: Final = 4


def value_of(kind: inspect.Type, chance: Random, depth: int = 0) -> Any:
    """Return a random value for a `msgspec.inspect.type_info` type, ignoring its constraints."""
    match kind:
        case inspect.StructType():
            return kind.cls(*(value_of(field.type, chance, depth) for field in kind.fields))
        case inspect.UnionType():
            return value_of(chance.choice(kind.types), chance, depth)
        case inspect.VarTupleType():
            size = chance.choice((0, 1, 2, 5)) if depth < _DEEP else 0
            return tuple(value_of(kind.item_type, chance, depth + 1) for _ in range(size))
        case inspect.TupleType():
            return tuple(value_of(item, chance, depth) for item in kind.item_types)
        case inspect.IntType():
            return chance.choice(NUMBERS) if chance.random() < 0.5 else chance.randrange(1, 100)
        case inspect.BytesType():
            return chance.choice(KEYS)
        case inspect.StrType():
            return chance.choice(TEXTS)
        case inspect.BoolType():
            return chance.random() < 0.5
        case inspect.EnumType():
            return chance.choice(list(kind.cls))
        case inspect.NoneType():
            return None
    raise NotImplementedError(f"no generator for {type(cast(object, kind)).__name__}")


def damaged(data: bytes, chance: Random) -> bytes:
    """Apply one to three random mutations, each of which replaces, inserts, repeats or deletes bytes."""
    changed = bytearray(data)
    for _ in range(chance.randint(1, 3)):
        at = chance.randrange(len(changed) + 1)
        match chance.randrange(6):
            case 0:
                changed[at : at + 1] = chance.randbytes(1)
            case 1:
                changed[at : at + 4] = (chance.choice(NUMBERS) % 2**32).to_bytes(4, "big")
            case 2:
                changed[at:at] = chance.randbytes(chance.randint(1, 9))
            case 3:
                changed[at:at] = changed[at : at + chance.randint(1, 40)] * chance.randint(1, 100)
            case 4:
                del changed[at : at + chance.randint(1, 20)]
            case 5:
                del changed[at:]
    return bytes(changed)
