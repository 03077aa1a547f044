"""Generates the references of the Python API and of the provider interface from signatures and docstrings.

Annotations and fields are copied from the source, because their `repr` depends on the version of Python.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import pairwise
from types import ModuleType
from typing import Any, Final, get_overloads

import kvstore
import kvstore.unstable
from services.orders.providers import provider

# Section title -> the names that it describes.
_CLIENT: Final = {
    "Open a store": "connect open_embedded connect_sync open_embedded_sync",
    "Clients": "Client SyncClient Level",
    "Tracing": "instrument",
    "Keys and values": "Key KeyPart Value Position key_bytes key_parts show_key parse_key",
    "Collections": "Collection CollectionWatch Item ItemKey Change SyncCollection SyncCollectionWatch",
    "Indexes": "Index Unique Lookup SyncLookup IndexStatus IndexState",
    "Operations and conditions": """Put Delete Add Append Range SortBy Txn Operation Compare Target Relation absent
        present unchanged lease_for prefix_end key_after""",
    "Optimistic transactions": "Transaction SyncTransaction",
    "Watches, leases and locks": "Watch Fingerprint Event Lease Lock Election SyncWatch SyncElection",
    "Queues": "TypedQueue SyncTypedQueue TypedJob JobStatus DeadLetter JobCounts WorkCounts Again Park",
    "Results": "AddResult AppendResult DeleteResult Page PutResult RangeResult Record TxnResult",
    "Errors": """KvError Refused Conflict ConditionFailed OutOfRange NotANumber RecordExists RecordMismatch
        NotUnique KeyReused LeaseNotFound AccessDenied QuotaExceeded RevisionCompacted Unavailable LockHeld
        OutcomeUnknown StartupError InternalError""",
}
_RETURNED_OBJECTS: Final = """TransactionCollection TransactionLookup QueueInTransaction LeaseResult LeaseStatus
    BackupResult CompactResult DigestResult DoneResult NodeStatus PeerStatus Member NodeReport NodeEvent SlowRequest
    PrefixSize AccessKey AccessSecret"""
_PROVIDER: Final = {
    "The adapter": "Provider Method Ability",
    "Requests": "Authorise Capture Void Refund Lookup",
    "Results": "Succeeded Declined RequiresAction Pending Charge DeclineCode",
    "Errors": "ProviderUnknown ProviderRefused AccountFault InvalidWebhook",
    "Webhooks, and the books": "Webhook WebhookEvent News Changes ChangesPage Books ChargeEntry RefundEntry",
}
# A type alias has no docstring at run time.
_ALIASES: Final = {
    "Level": 'The consistency of a read: `"linearizable"` or `"local"`. See `Client.get`.',
    "Key": """A key or a prefix: bytes, text, or a tuple of parts. Text is stored as UTF-8. Tuples sort part by part,
        and the prefix `("ada",)` covers exactly the tuples whose first part is `"ada"`. `"ada"` and `("ada",)` are
        different keys, as are a UUID and its string.""",
    "KeyPart": """A part of a tuple: text, bytes, an integer, a UUID, a date, a datetime with a time zone (which is
        read back in UTC), or a `Position` at the end.""",
    "Value": "A value: bytes, or text, which is stored as UTF-8.",
    "ItemKey": "A key inside a collection: a `KeyPart`, or a tuple of them. `7` and `(7,)` are the same key.",
    "Operation": "A building block of `Client.txn`: `Put`, `Delete`, `Range`, `Add`, `Append` or `Txn`.",
    "Fingerprint": "A pair of integers that identifies the history a watch has seen. See `Watch.fingerprint`.",
}
# Their docstrings refer to the asyncio class, whose methods they share.
_BLOCKING_TWINS: Final = {name for name in kvstore.__all__ if name.startswith("Sync")} - {"SyncTypedQueue"}
_STANDARD_BASES: Final = {"Exception", "IntEnum", "NamedTuple", "Protocol", "StrEnum"}
_LINE_CHARS_MAX: Final = 88  # fits the site's column


def client_page() -> Iterator[str]:
    return _link_names(
        "# Python API",
        _docstring(kvstore),
        *_sections(kvstore, _CLIENT),
        "## Returned objects",
        "Calls return these objects, and a program never constructs them. Their class names are not part of the stable "
        "API, and are exported by `kvstore.unstable`.",
        *_entries(kvstore.unstable, _RETURNED_OBJECTS),
    )


def provider_page() -> Iterator[str]:
    return _link_names(
        "# The payment provider interface",
        f"[payments.md](../shop/payments.md) says how to write an adapter. All names are in `{provider.__name__}`.",
        _docstring(provider),
        *_sections(provider, _PROVIDER),
    )


def _sections(module: ModuleType, sections: Mapping[str, str]) -> Iterator[str]:
    for title, names in sections.items():
        yield f"## {title}"
        yield from _entries(module, names)


def _entries(module: ModuleType, names: str) -> Iterator[str]:
    for name in names.split():
        entry = getattr(module, name)
        yield f"### `{name}`"
        if name in _ALIASES:
            yield inspect.cleandoc(_ALIASES[name])
        elif inspect.isclass(entry):
            yield from _class(entry, module)
        else:
            yield _code(_signatures(entry, name))
            yield _docstring(entry)


def _class(cls: type, module: ModuleType) -> Iterator[str]:
    """Describe a class, including what it inherits from bases that are not public themselves."""
    our_classes = [base for base in reversed(cls.__mro__) if base.__module__.startswith(("kvstore.", "services."))]
    owners = [base for base in our_classes if base is cls or not _is_public(module, base.__name__)]
    definition = _parse(cls)
    bases = [name for name in map(ast.unparse, definition.bases) if _is_public(module, name) or name in _STANDARD_BASES]
    bases += [ast.unparse(keyword) for keyword in definition.keywords if keyword.arg == "kw_only"]
    header = f"class {cls.__name__}({', '.join(bases)})".removesuffix("()")
    body = [line for owner in owners for line in _fields(owner)]
    if issubclass(cls, Exception) and "__init__" in vars(cls):
        body.append(_signatures(vars(cls)["__init__"], "__init__"))
    yield _code(header + ":\n" + textwrap.indent("\n".join(body), "    ") if body else header)
    yield _docstring(cls)
    if cls.__name__ in _BLOCKING_TWINS:
        return
    members = {name: (code, text) for owner in owners for name, code, text in _members(owner)}
    for name, (code, text) in members.items():
        if not name.startswith("_") and not re.search(r"\. Internal[.:]", text):
            yield from (f"#### `{cls.__name__}.{name}`", code and _code(code), text)


def _is_public(module: ModuleType, name: str) -> bool:
    return hasattr(module, name) and not name.startswith("_")


def _fields(cls: type) -> Iterator[str]:
    """Yield the source lines of the public fields or enum members, with their comments."""
    lines = inspect.getsource(cls).splitlines()
    for node in _parse(cls).body:
        is_constant = isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
        if (is_constant or isinstance(node, ast.AnnAssign)) and not ast.unparse(node).startswith("_"):
            yield textwrap.dedent("\n".join(lines[node.lineno - 1 : node.end_lineno]))


def _members(cls: type) -> Iterator[tuple[str, str, str]]:
    """Yield the name, signature and docstring of each method, property and documented attribute."""
    constructors = [node for node in _parse(cls).body if getattr(node, "name", "") == "__init__"]
    for node, following in pairwise(statement for constructor in constructors for statement in constructor.body):
        match following, re.match(r"self\.(\w+)", ast.unparse(node)):
            case ast.Expr(ast.Constant(str(text))), re.Match() as attribute:
                yield attribute[1], "", inspect.cleandoc(text)
    for name, member in vars(cls).items():
        if isinstance(member, property | cached_property):
            getter = member.fget if isinstance(member, property) else member.func
            yield name, f"{name}: {inspect.signature(getter).return_annotation}", _docstring(getter)
        elif inspect.isfunction(member) and not name.startswith("_"):
            yield name, _signatures(member, name), _docstring(member)


def _signatures(function: Any, name: str) -> str:
    """Return the signature of a function, or those of its overloads."""
    return "\n".join(_signature(variant, name, function) for variant in get_overloads(function) or [function])


def _signature(function: Any, name: str, implementation: Any) -> str:
    """Return a function's first line, with one parameter per line if it is long."""
    signature = inspect.signature(function)
    implemented = inspect.signature(implementation).parameters
    parameters = []
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(text.startswith("*") for text in parameters):
            parameters.append("*")
        if parameter.default is ...:  # an overload
            parameters.append(_parameter(parameter.replace(default=implemented[parameter.name].default)))
        elif parameter.name != "self":
            parameters.append(_parameter(parameter))
    start = f"{'async ' if inspect.iscoroutinefunction(function) else ''}def {name}("
    end = f") -> {signature.return_annotation}"
    line = start + ", ".join(parameters) + end
    return line if len(line) <= _LINE_CHARS_MAX else "\n".join([start, *(f"    {text}," for text in parameters), end])


def _parameter(parameter: inspect.Parameter) -> str:
    """Format a parameter without the quotes of its annotation. A default that has no literal becomes `...`."""
    text = str(parameter).replace(repr(parameter.annotation), parameter.annotation, 1)
    return re.sub(r"<.*>", "...", re.sub(r"<(\w+\.\w+): .*>", r"\1", text))


def _parse(entry: Any) -> Any:
    """Return the syntax tree of a module, class or function."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(entry)))
    return tree if inspect.ismodule(entry) else tree.body[0]


def _docstring(entry: Any) -> str:
    """Return an entry's own docstring, with its indented examples as code blocks."""
    node = _parse(entry)
    text = ast.get_docstring(node, clean=False) or ""
    text = text.replace("\n" + " " * node.body[0].col_offset, "\n").strip()
    return re.sub(r"(?<=\n\n) {4}.*(?:\n+ {4}.*)*", lambda example: _code(textwrap.dedent(example[0])), text)


def _code(text: str) -> str:
    return f"```python\n{text}\n```"


def _link_names(*blocks: str) -> Iterator[str]:
    """Yield the blocks that are not empty, with a link wherever their prose mentions a name that has a heading."""
    names = {block.split("`")[1] for block in blocks if block.startswith("###")}

    def link(match: re.Match[str]) -> str:
        return f"[{match[0]}](#{match[1].replace('.', '').lower()})" if match[1] in names else match[0]

    yield "<!-- fmt:off -->"  # or ruff would reformat the examples
    for block in filter(None, blocks):
        yield block if block.startswith("#") else re.sub(r"(?s)```.*?```|`([^`]+)`", link, block)
