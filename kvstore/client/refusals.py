"""Finds the cause of a `Refused` error, such as its key. The store reports only an operation's index in the request."""

from __future__ import annotations

import ast
import re

from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import Add, Append, Delete, Put, Range, Txn

# Error codes that concern a single key, and the operations that can cause them.
_CAUSES: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("out_of_range", "not_a_number", "overflow"), (Add,)),
    **dict.fromkeys(("lease_not_found", "lease_full", "record_exists"), (Put, Append)),
    "duplicate_key": (Put, Add, Delete),
    **dict.fromkeys(("revision_compacted", "revision_in_future"), (Range,)),
    **dict.fromkeys(("access_denied", "quota_exceeded"), (Put, Append, Add, Range, Delete)),
}
_OPENING_KEY = r"""(?:an append cannot create )?(b'(?:[^'\\]|\\.)*'|b"(?:[^"\\]|\\.)*")"""


def show_quoted_key(error: Refused) -> None:
    """Reword a message that opens with a key as bytes. The store cannot, because its messages are replicated state."""
    match = re.match(_OPENING_KEY, error.message) if error.code in ("duplicate_key", "record_exists") else None
    if match is not None:
        error.message = error.message.replace(match[1], show_key(ast.literal_eval(match[1])), 1)
        error.args = (error.message,)


def find_rejected_key(request: object, error: Refused) -> bytes | None:
    """Return the key, prefix or range start of the rejected operation.

    Returns None if the error does not concern a key, or if the key is ambiguous between a transaction's two branches.
    """
    candidates = [request]
    for index in error.operation:
        branches = [branch for txn in candidates if isinstance(txn, Txn) for branch in (txn.success, txn.failure)]
        candidates = [branch[index] for branch in branches if 0 <= index < len(branch)]
    keys = {_operation_key(operation) for operation in candidates if isinstance(operation, _CAUSES.get(error.code, ()))}
    return keys.pop() if len(keys) == 1 else None


def _operation_key(operation: object) -> bytes:
    if isinstance(operation, (Put, Add)):
        return operation.key
    if isinstance(operation, Append):
        return operation.prefix
    assert isinstance(operation, (Range, Delete))
    return operation.start
