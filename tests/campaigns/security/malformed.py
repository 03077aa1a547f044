"""Deterministic generators of malformed input: random values of a type, and mutated bytes."""

from __future__ import annotations

from random import Random
from typing import Any, Final, cast

from msgspec import inspect

# Boundary values of integer fields and sizes.
NUMBERS: Final = (0, 1, 2, -1, 127, 128, 2**16 - 1, 2**31 - 1, 2**32 - 1, 2**53, 2**63 - 1, 2**63, 2**64 - 1, -(2**63))
STRINGS: Final = ("", "n1", "n2", "a b", "ß", "\0", "x" * 300)
KEYS: Final = (b"", b"a", b"a/1", b"b", b"\0", b"\xff", b"k" * 4097)
_DEPTH_MAX: Final = 4


def random_value(kind: inspect.Type, rng: Random, depth: int = 0) -> Any:
    """Return a random value for a `msgspec.inspect.type_info` type, ignoring its constraints."""
    match kind:
        case inspect.StructType():
            return kind.cls(**{field.name: random_value(field.type, rng, depth) for field in kind.fields})
        case inspect.UnionType():
            return random_value(rng.choice(kind.types), rng, depth)
        case inspect.VarTupleType():
            size = rng.choice((0, 1, 2, 5)) if depth < _DEPTH_MAX else 0
            return tuple(random_value(kind.item_type, rng, depth + 1) for _ in range(size))
        case inspect.TupleType():
            return tuple(random_value(item, rng, depth) for item in kind.item_types)
        case inspect.DictType():
            keys = [random_value(kind.key_type, rng, depth) for _ in range(rng.choice((0, 1, 5)))]
            return {key: random_value(kind.value_type, rng, depth) for key in keys}
        case inspect.IntType():
            return rng.choice(NUMBERS) if rng.random() < 0.5 else rng.randrange(1, 100)
        case inspect.BytesType():
            return rng.choice(KEYS)
        case inspect.StrType():
            return rng.choice(STRINGS)
        case inspect.BoolType():
            return rng.random() < 0.5
        case inspect.EnumType():
            return rng.choice(list(kind.cls))
        case inspect.NoneType():
            return None
    raise NotImplementedError(f"no generator for {type(cast(object, kind)).__name__}")


def mutate(data: bytes, rng: Random) -> bytes:
    mutated = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        offset = rng.randrange(len(mutated) + 1)
        match rng.randrange(6):
            case 0:
                mutated[offset : offset + 1] = rng.randbytes(1)
            case 1:
                mutated[offset : offset + 4] = (rng.choice(NUMBERS) % 2**32).to_bytes(4, "big")
            case 2:
                mutated[offset:offset] = rng.randbytes(rng.randint(1, 9))
            case 3:
                mutated[offset:offset] = mutated[offset : offset + rng.randint(1, 40)] * rng.randint(1, 100)
            case 4:
                del mutated[offset : offset + rng.randint(1, 20)]
            case 5:
                del mutated[offset:]
    return bytes(mutated)
