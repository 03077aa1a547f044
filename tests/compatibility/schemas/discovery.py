"""Finds everything that the services store or exchange, so that nobody has to register a new record.

| what | how it is recognised |
|---|---|
| records | a struct with `tag_field="v"` |
| cookies, tokens, and other encoded values | a type that is passed to `Decoder`, `decode` or `convert` |
| values that are stored as plain strings | any `StrEnum` |
| events | `services/contracts/events.py` |
| jobs and their arguments | calls of `jobs.put`, dicts named `handlers`, and constants named `…_JOB` |
| keys | bytes and f-strings that start with a service's prefix, or are appended to a prefix |
| requests and responses | the endpoints' declarations |
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from enum import StrEnum
from types import ModuleType
from typing import Any, Final, get_type_hints

from msgspec import Struct

from bench.rig.environment import ROOT
from kvstore import unstable
from services.contracts import events
from services.shared.api.endpoints import Endpoint
from services.shared.api.openapi import _body_types
from services.shared.http.bodies import RequestBody
from services.shared.work import jobs
from tests.compatibility.schemas.listing import Describer, Role, Schema, is_record, name_of
from tests.support.imports import sources

# Packages, modules and types that match the rules above, but define no stored or exchanged format.
# They are still listed if a record or an endpoint uses them.
INTERNAL: Final = (
    "admin",  # reads the services' records, but defines none
    "contracts.orders.OrderBody",  # only a response, which the service also decodes
    "orders.migrations.old_refunds",  # reads the records of 2.0.0
    "orders.providers.provider.Ability",
    "orders.providers.stripe",  # Stripe's formats
    "shared.api.endpoints",
    "shared.emails.mailers",
)
_KEY: Final = re.compile(rb"(?:orders/|users/|%b/?)[a-z][-_/a-z0-9]*")


def discover() -> Describer:
    """Describe the schemas of the working tree."""
    names = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in sources("services")]
    return describe_modules(
        [importlib.import_module(name.removesuffix(".__init__")) for name in names if not _is_internal(name)]
    )


def describe_modules(modules: list[ModuleType]) -> Describer:
    classes = [cls for module in modules for cls in _classes(module)]
    shared_types = [unstable.ParkedJob, *filter(is_record, classes), *_classes(events)]
    job_names: set[str] = set()
    keys: set[str] = set()
    for module in modules:
        for node in ast.walk(ast.parse(inspect.getsource(module))):
            shared_types += _decoded_types(node, module)
            job_names.update(_job_names(node, module))
            keys.update(_key_prefixes(node))

    describer = Describer()
    for shared_type in shared_types:
        describer.add(shared_type, Role.SHARED)
    event_types = sorted((events.USER_TYPES | events.ORDER_TYPES).items())
    payloads = {event_type: describer.add(payload, Role.SHARED) for event_type, payload in event_types}
    endpoints = _describe_endpoints(describer, classes)
    for cls in classes:
        if issubclass(cls, StrEnum):
            name = describer.add(cls, Role.SHARED)
            # An enum that appears only in requests may still be stored as a string.
            describer.listing[name] = describer.listing[name]._replace(role=Role.SHARED)
    describer.listing["event"] = Schema(Role.SHARED, payloads)
    describer.listing["job"] = Schema(Role.SHARED, dict.fromkeys(sorted(job_names), ""))
    describer.listing["key"] = Schema(Role.SHARED, dict.fromkeys(sorted(keys), ""))
    describer.listing["endpoint"] = Schema(Role.REQUEST, endpoints)
    return describer


def _is_internal(name: str) -> bool:
    return any(f"{name}.".removeprefix("services.").startswith(f"{internal}.") for internal in INTERNAL)


def _classes(module: ModuleType) -> list[type]:
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    return [cls for cls in classes if cls.__module__ == module.__name__ and not _is_internal(name_of(cls))]


def _resolve(node: ast.AST | None, module: ModuleType) -> Any:
    """Return the value of a literal or a global name, or None for any other expression."""
    match node:
        case ast.Constant():
            return node.value
        case ast.Name():
            return vars(module).get(node.id)
        case ast.Attribute():
            return getattr(_resolve(node.value, module), node.attr, None)
    return None


def _last_name(node: ast.AST) -> str:
    return getattr(node, "id", None) or getattr(node, "attr", "")


def _decoded_types(node: ast.AST, module: ModuleType) -> Iterator[type]:
    if isinstance(node, ast.Call) and _last_name(node.func) in ("Decoder", "decode", "convert"):
        for part in ast.walk(node):
            cls = _resolve(part, module)
            is_struct = isinstance(cls, type) and bool(issubclass(cls, Struct) or inspect.get_annotations(cls))
            if is_struct and not issubclass(cls, RequestBody) and not _is_internal(name_of(cls)):
                yield cls


def _job_names(node: ast.AST, module: ModuleType) -> Iterator[str]:
    """Yield job kinds, such as `forget-guest`, and their arguments, such as `forget-guest.by_ms`."""
    match node:
        case ast.Call(args=[_, kind_node, *_]) if _resolve(node.func, module) is jobs.put:
            if kind := _resolve(kind_node, module):
                options = inspect.signature(jobs.put).parameters
                yield kind
                yield from (f"{kind}.{word.arg}" for word in node.keywords if word.arg and word.arg not in options)
        case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
            if _last_name(target) == "handlers" and isinstance(node.value, ast.Dict):
                yield from filter(None, (_resolve(key, module) for key in node.value.keys))
            elif _last_name(target).endswith("_JOB") and isinstance(kind := _resolve(node.value, module), str):
                yield kind


def _key_prefixes(node: ast.AST) -> Iterator[str]:
    """Yield the fixed start of a key. `*` stands for a prefix that is defined elsewhere."""
    match node:
        case ast.Constant(value=bytes(literal)):
            template = literal
        case ast.JoinedStr(values=[ast.Constant(value=str(text)), *_]):
            template = text.encode()
        case ast.BinOp(op=ast.Add(), right=ast.Constant(value=bytes(literal))):
            template = b"%b" + literal
        case _:
            return
    if key := _KEY.match(template):
        yield key[0].decode().replace("%b", "*")


def _describe_endpoints(describer: Describer, classes: list[type]) -> dict[str, str]:
    """Return the type of each endpoint's responses, body and query."""
    methods = [method for cls in classes for method in vars(cls).values()]
    endpoints: list[Endpoint] = [method.__endpoint__ for method in methods if hasattr(method, "__endpoint__")]
    members = {}
    for endpoint in endpoints:
        for status, response in endpoint.responses.items():
            bodies = [describer.add(body, Role.RESPONSE) for body in _body_types(response)]
            members[f"{_route(endpoint)} {status}"] = " | ".join(bodies)
    for endpoint in endpoints:
        hints = get_type_hints(endpoint.handler)
        for part in hints.keys() & {"body", "query"}:
            members[f"{_route(endpoint)} {part}"] = describer.add(hints[part], Role.REQUEST)
    return dict(sorted(members.items()))


def _route(endpoint: Endpoint) -> str:
    package = endpoint.handler.__module__.split(".")[1]
    path = re.sub(r"\{\w+\}", "{}", endpoint.path)  # the names of parameters are not sent
    return f"{package} {path} {endpoint.method}"
