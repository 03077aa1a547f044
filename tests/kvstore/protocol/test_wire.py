"""`wire.txt` pins what clients in other languages rely on: tags, field order, types, defaults and enums.

After an intentional change, regenerate it with `python -m tests.kvstore.protocol.test_wire` and review the diff. A new
line is compatible. A new trailing field is not, unless older peers ignore it or never receive it.

`released_log.txt` freezes the types in released log entries, and the results that sessions store. Regenerating never
changes a type in it, and adds new types only when `kvstore.__version__` has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from inspect import get_annotations
from pathlib import Path
from typing import get_args

from msgspec import Struct
from msgspec.structs import fields

from kvstore import __version__
from kvstore.protocol import codec, errors, intents, model, versions
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import _StoredConfiguration
from kvstore.redis.internal.effects import Effects

PINNED_FILE = Path(__file__).with_name("wire.txt")
RELEASED_FILE = Path(__file__).with_name("released_log.txt")
ENTRY_TYPES = (EntryKind, codec.Batch, codec.RawBatchItem, codec.RawAuthenticatedItem, _StoredConfiguration, Effects)
STORED_RESULTS = (
    model.OperationResult,
    model.SessionResult,
    model.CompactResult,
    model.DoneResult,
    model.LeaseResult,
    model.CommandsResult,
    model.ErrorResult,
    model.DetailedError,
)
ADVICE = (
    "During a rolling upgrade, older nodes exit on an entry that they cannot decode, and diverge if a result differs. "
    "Even a trailing field with a default is encoded. Undo the change, and add a request type with a new tag instead: "
    f'see "A request type of the store" in CONTRIBUTING.md. Edit {RELEASED_FILE.name} only to rename something.'
)


def _lines() -> Iterator[str]:
    for module in (codec, model, intents):
        yield f"# {module.__name__}. The number before a name is its tag."
        for name, cls in vars(module).items():
            if not isinstance(cls, type) or cls.__module__ != module.__name__ or name.startswith("_"):
                continue
            if issubclass(cls, (IntEnum, Struct)):
                yield _describe(cls)
    yield "UNAVAILABLE_CODES: " + " ".join(sorted(errors.UNAVAILABLE_CODES))


def _describe(cls: type[IntEnum | Struct]) -> str:
    if issubclass(cls, IntEnum):
        return f"{cls.__name__}: " + ", ".join(f"{member.value} {member.name}" for member in cls)
    tag = cls.__struct_config__.tag
    return f"{'' if tag is None else f'{tag} '}{cls.__name__}({', '.join(_fields(cls))})"


def _fields(struct: type[Struct]) -> Iterator[str]:
    types = {
        name: annotation for base in reversed(struct.__mro__) for name, annotation in get_annotations(base).items()
    }
    for field in fields(struct):
        default = field.default_factory() if callable(field.default_factory) else field.default
        yield f"{field.name}: {types[field.name]}" + ("" if field.required else f" = {default!r}")


def _log_lines() -> dict[type, str]:
    """Describe every struct and enum that a log entry or a stored result can contain."""
    lines: dict[type, str] = {}
    pending: list[object] = [*ENTRY_TYPES, *STORED_RESULTS]
    while pending:
        kind = pending.pop(0)
        pending += get_args(kind)
        if isinstance(kind, type) and issubclass(kind, (IntEnum, Struct)) and kind not in lines:
            lines[kind] = _describe(kind)
            if issubclass(kind, Struct):
                options = ("array_like", "omit_defaults", "forbid_unknown_fields")
                lines[kind] += "".join(f" {option}" for option in options if getattr(kind.__struct_config__, option))
                pending += [field.type for field in fields(kind)]
    return lines


def _read_released() -> tuple[str, int, list[str]]:
    """Return the last release, its cluster version, and the descriptions of its types."""
    release, cluster_version, *lines = RELEASED_FILE.read_text(encoding="utf-8").splitlines()
    return release.removeprefix("release "), int(cluster_version.removeprefix("cluster version ")), lines


def test_released_log_entries_are_unchanged() -> None:
    _, _, released = _read_released()
    changed = sorted(set(released) - set(_log_lines().values()))
    assert not changed, "\n".join(["These released types were changed or removed:", *changed, ADVICE])


def test_new_writes_require_a_new_cluster_version() -> None:
    _, cluster_version, released = _read_released()
    for kind in get_args(model.Mutation):
        if not any(line.startswith(f"{kind.__struct_config__.tag} {kind.__name__}(") for line in released):
            assert cluster_version < versions.SINCE.get(kind, 0) <= versions.VERSION, (
                f"older nodes cannot decode {kind.__name__}: increase VERSION in versions.py, and list it in SINCE"
            )


def test_log_entries_of_this_release_are_frozen() -> None:
    release, _, _ = _read_released()
    assert release == __version__, "run `python -m tests.kvstore.protocol.test_wire`"


def test_wire_format_matches_pinned_file() -> None:
    assert list(_lines()) == PINNED_FILE.read_text(encoding="utf-8").splitlines(), __doc__


def _regenerate() -> None:
    test_released_log_entries_are_unchanged()
    release, _, _ = _read_released()
    if release != __version__:
        test_new_writes_require_a_new_cluster_version()
        lines = [f"release {__version__}", f"cluster version {versions.VERSION}", *_log_lines().values()]
        RELEASED_FILE.write_text("\n".join(lines) + "\n", encoding="utf-8")
    PINNED_FILE.write_text("\n".join(_lines()) + "\n", encoding="utf-8")


if __name__ == "__main__":
    _regenerate()
