"""Generates the reference section of docs/store/protocol.md from the protocol's types."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from enum import IntEnum
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from msgspec import NODEFAULT, Raw, Struct
from msgspec.structs import fields

from kvstore.protocol import codec, errors, intents, model

_PLAIN = {bytes: "bin", str: "str", int: "int", bool: "bool", float: "float", NoneType: "nil", Raw: "array"}
_UNIONS = {model.Operation: "operation", model.OperationResult: "result", codec.RelayableFrame: "frame"}
_ONLY_NODES = (model.ExpireSessions, model.ExpireLeases, model.RaiseVersion, model.SkipRevisions)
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


def _type(kind: Any, parts: dict[Any, None]) -> str:
    """Return a type's wire name, and add any structs and enums that it refers to to `nested_types`."""
    kind = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    origin, inner = get_origin(kind), [each for each in get_args(kind) if each is not ...]
    if kind in _PLAIN or kind in _UNIONS:
        return _PLAIN.get(kind) or _UNIONS[kind]
    if origin is None:
        parts[kind] = None
        return str(kind.__name__)
    names = [_type(each, parts) for each in inner]
    if origin in (Union, UnionType):
        return " or ".join(names)
    return f"{{{names[0]}: {names[1]}}}" if origin is dict else f"[{', '.join(names)}]"


def _default(value: object) -> str:
    if isinstance(value, int):
        return str(value).lower() if isinstance(value, bool) else str(int(value))
    if value in (NODEFAULT, "", (), b""):  # lists and dicts have a factory instead of a default
        return "empty"
    return "nil" if value is None else str(value)


def _fields(struct: type[Struct], parts: dict[Any, None]) -> str:
    assert struct.__struct_config__.array_like, f"{struct.__name__} is not array-like, contrary to protocol.md"
    return ", ".join(
        f"`{field.name}` {_type(field.type, parts)}" + ("" if field.required else f" = {_default(field.default)}")
        for field in fields(struct)
    )


def reference() -> Iterator[str]:
    parts: dict[Any, None] = {}

    def table(structs: Any, is_request: bool = False) -> Iterator[str]:
        yield "\n| tag | name | fields after the tag |\n|---:|---|---|"
        for struct in sorted(set(structs) - set(_ONLY_NODES), key=lambda each: each.__struct_config__.tag):
            kinds = {
                "intent": intents.IntentRequest,
                "read": model.Read,
                "write": model.Mutation,
                "operation": model.Operation,
            }
            uses = ", ".join(use for use, union in kinds.items() if struct in get_args(union))
            name = f"`{struct.__name__}`" + (f" *{uses}*" if is_request else "")
            yield f"| {struct.__struct_config__.tag} | {name} | {_fields(struct, parts)} |"

    yield "\n### Client frames\n\n`[int]` is an array of any number of integers. Default values follow `=`."
    yield from table(get_args(codec.ClientFrame))
    yield "\n### Server frames"
    yield from table(get_args(codec.ServerFrame))
    yield "\n### Requests and results\n\nAn *operation* may also appear in a `Txn`."
    requests = model.Read, model.Mutation, intents.IntentRequest
    yield from table([struct for union in requests for struct in get_args(union)], is_request=True)
    yield from table(get_args(model.Result))
    yield "\n### Untagged types\n\n| name | array fields or enum values |\n|---|---|"
    done: set[Any] = set()
    while part := next((each for each in parts if each not in done), None):
        done.add(part)
        is_enum = issubclass(part, IntEnum)
        text = ", ".join(f"{each.value} `{each.name}`" for each in part) if is_enum else _fields(part, parts)
        yield f"| `{part.__name__}` | {text} |"
    yield "\n### Limits\n\n| what | limit |\n|---|---:|"
    yield from (f"| {what} | {limit:,} |" for what, limit in _LIMITS.items())
    yield "\n### Codes\n\nThese codes mean *unavailable*:\n"
    yield "```\n" + textwrap.fill(" ".join(sorted(errors.UNAVAILABLE_CODES)), 110) + "\n```\n\n"


PARTS = {"reference": lambda: "\n".join(reference())}
