"""Generates docs/reference/protocol.md from the protocol's types."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator
from enum import IntEnum
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from msgspec import NODEFAULT, Raw, Struct
from msgspec.structs import fields

from docs.site.markup import table
from kvstore.protocol import codec, errors, intents, model

_PRIMITIVES = {bytes: "bin", str: "str", int: "int", bool: "bool", float: "float", NoneType: "nil", Raw: "array"}
_UNIONS = {model.Operation: "operation", model.OperationResult: "result", codec.RelayableFrame: "frame"}
_INTERNAL_REQUESTS = (model.ExpireSessions, model.ExpireLeases, model.RaiseVersion, model.SkipRevisions)
_USES = {"intent": intents.IntentRequest, "read": model.Read, "write": model.Mutation, "operation": model.Operation}
_LIMITS = {
    "bytes per frame": codec.FRAME_BYTES_MAX,
    "bytes per request": model.REQUEST_BYTES_MAX,
    "bytes per key": model.KEY_BYTES_MAX,
    "bytes per value": model.VALUE_BYTES_MAX,
    "operations per transaction": model.TXN_OPERATIONS_MAX,
    "unacknowledged responses per session": model.RESPONSES_MAX,
    "smallest `window_bytes`": model.WATCH_WINDOW_BYTES_MIN,
    "largest `window_bytes`": model.WATCH_WINDOW_BYTES_MAX,
}


def _format_type(hint: Any, nested_types: dict[Any, None]) -> str:
    """Return a type's wire name, and collect the structs and enums that it uses in `nested_types`."""
    hint = get_args(hint)[0] if get_origin(hint) is Annotated else hint
    origin = get_origin(hint)
    arguments = [argument for argument in get_args(hint) if argument is not ...]
    if hint in _PRIMITIVES or hint in _UNIONS:
        return _PRIMITIVES.get(hint) or _UNIONS[hint]
    if origin is None:
        nested_types[hint] = None
        return str(hint.__name__)
    names = [_format_type(argument, nested_types) for argument in arguments]
    if origin in (Union, UnionType):
        return " or ".join(names)
    return f"{{{names[0]}: {names[1]}}}" if origin is dict else f"[{', '.join(names)}]"


def _format_default(value: object) -> str:
    if isinstance(value, int):
        return str(value).lower() if isinstance(value, bool) else str(int(value))
    if value in (NODEFAULT, "", (), b""):  # lists and dicts have a factory instead of a default
        return "empty"
    return "nil" if value is None else str(value)


def _format_fields(struct: type[Struct], nested_types: dict[Any, None]) -> str:
    assert struct.__struct_config__.array_like, f"{struct.__name__} is not array-like, contrary to protocol.md"
    return ", ".join(
        f"`{field.name}` {_format_type(field.type, nested_types)}"
        + ("" if field.required else f" = {_format_default(field.default)}")
        for field in fields(struct)
    )


def _tagged_table(structs: Iterable[type[Struct]], nested_types: dict[Any, None]) -> str:
    rows = []
    for struct in sorted(set(structs) - set(_INTERNAL_REQUESTS), key=lambda cls: cls.__struct_config__.tag):
        uses = ", ".join(use for use, union in _USES.items() if struct in get_args(union))
        name = f"`{struct.__name__}`" + (f" *{uses}*" if uses else "")
        rows.append((struct.__struct_config__.tag, name, _format_fields(struct, nested_types)))
    return table(("tag", "name", "fields after the tag"), rows)


def _untagged_table(nested_types: dict[Any, None]) -> str:
    """Describe `nested_types`, which grows as their fields are formatted."""
    rows: dict[Any, tuple[str, str]] = {}
    while nested := next((cls for cls in nested_types if cls not in rows), None):
        if issubclass(nested, IntEnum):
            text = ", ".join(f"{member.value} `{member.name}`" for member in nested)
        else:
            text = _format_fields(nested, nested_types)
        rows[nested] = f"`{nested.__name__}`", text
    return table(("name", "array fields or enum values"), sorted(rows.values()))


def page() -> Iterator[str]:
    nested_types: dict[Any, None] = {}
    requests = model.Read, model.Mutation, intents.IntentRequest
    yield "# Protocol messages"
    yield (
        "[The native protocol](../store/protocol.md) specifies how these are exchanged. The docstrings in\n"
        "[model.py](../../kvstore/protocol/model.py) and [codec.py](../../kvstore/protocol/codec.py) say what each\n"
        "field means. `[int]` is an array of any number of integers. Default values follow `=`."
    )
    yield "## Client frames"
    yield _tagged_table(get_args(codec.ClientFrame), nested_types)
    yield "## Server frames"
    yield _tagged_table(get_args(codec.ServerFrame), nested_types)
    yield "## Requests"
    yield "An *operation* may also appear in a `Txn`."
    yield _tagged_table([struct for union in requests for struct in get_args(union)], nested_types)
    yield "## Results"
    yield _tagged_table(get_args(model.Result), nested_types)
    yield "## Untagged types"
    yield _untagged_table(nested_types)
    yield "## Limits"
    yield table(("what", "limit"), [(name, f"{limit:,}") for name, limit in _LIMITS.items()])
    yield "## Codes"
    yield "[errors.py](../../kvstore/protocol/errors.py) defines all codes. These mean *unavailable*:"
    yield "```\n" + textwrap.fill(" ".join(sorted(errors.UNAVAILABLE_CODES)), 110) + "\n```"
