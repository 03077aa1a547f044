"""`wire.txt` pins what clients in other languages rely on: tags, field order, types, defaults and enums.

After an intentional change, regenerate it with `python -m tests.kvstore.protocol.test_wire` and review the diff. A new
line, or a new trailing field with a default, is compatible. Any other change breaks clients.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from inspect import get_annotations
from pathlib import Path

from msgspec import Struct
from msgspec.structs import fields

from kvstore.protocol import codec, errors, intents, model

PINNED_FILE = Path(__file__).with_name("wire.txt")


def _lines() -> Iterator[str]:
    for module in (codec, model, intents):
        yield f"# {module.__name__}. The number before a name is its tag."
        for name, cls in vars(module).items():
            if not isinstance(cls, type) or cls.__module__ != module.__name__ or name.startswith("_"):
                continue
            if issubclass(cls, IntEnum):
                yield f"{name}: " + ", ".join(f"{member.value} {member.name}" for member in cls)
            elif issubclass(cls, Struct):
                tag = cls.__struct_config__.tag
                yield f"{'' if tag is None else f'{tag} '}{name}({', '.join(_fields(cls))})"
    yield "UNAVAILABLE_CODES: " + " ".join(sorted(errors.UNAVAILABLE_CODES))


def _fields(struct: type[Struct]) -> Iterator[str]:
    types = {
        name: annotation for base in reversed(struct.__mro__) for name, annotation in get_annotations(base).items()
    }
    for field in fields(struct):
        default = field.default_factory() if callable(field.default_factory) else field.default
        yield f"{field.name}: {types[field.name]}" + ("" if field.required else f" = {default!r}")


def test_wire_format_matches_pinned_file() -> None:
    assert list(_lines()) == PINNED_FILE.read_text(encoding="utf-8").splitlines(), __doc__


if __name__ == "__main__":
    PINNED_FILE.write_text("\n".join(_lines()) + "\n", encoding="utf-8")
