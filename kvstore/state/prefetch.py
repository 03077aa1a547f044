"""Guesses which keys some requests will read, so that the storage can read them together.

For the storage, many keys at once cost about half of what they cost one by one (`Records.prefetch`). The guess need not
be right. A missing key is read when it is needed, and a key too many was read for nothing. So this looks only at keys
that are cheap to find: those in a request itself, in the compares of a transaction, and in its `success` branch. It
leaves out ranges, which are scans of their own, and nested transactions and `failure` branches, which are rare. The key
of an `Append` is not known yet: it depends on how many of the requests before it change something.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.protocol.model import Add, Append, Delete, Mutation, Put, Range, Read, RunCommands, Txn
from kvstore.state.extension import Extension

# Reading this many keys takes about 15 ms, without a pause. Further keys are read when they are needed.
_KEYS_MAX = 4096


def named_keys(requests: Iterable[Mutation | Read], extension: Extension) -> list[bytes]:
    """Return the keys that the requests will probably read, in any order. A key may be there twice. O(operations)."""
    keys: list[bytes] = []
    parts = 0  # they take time even if they name no key
    for request in requests:
        if len(keys) >= _KEYS_MAX or parts >= 4 * _KEYS_MAX:
            break
        kind = type(request)
        if kind is Txn:
            parts += len(request.compare) + len(request.success)  # type: ignore[union-attr]
            for compare in request.compare:  # type: ignore[union-attr]
                if compare.end is None:
                    keys.append(compare.key)
            for operation in request.success:  # type: ignore[union-attr]
                if type(operation) is Put or type(operation) is Add:
                    keys.append(operation.key)
                elif type(operation) is not Append:  # its key is not known yet
                    _add(keys, operation)
        elif kind is RunCommands:
            root = request.root  # type: ignore[union-attr]
            for block in request.blocks:  # type: ignore[union-attr]
                parts += 1 + len(block.commands)
                keys += extension.named_keys(root, block, _KEYS_MAX)
        else:
            _add(keys, request)
    return keys[:_KEYS_MAX]


def _add(keys: list[bytes], request: Mutation | Read) -> None:
    kind = type(request)
    if kind is Put or kind is Add:
        keys.append(request.key)  # type: ignore[union-attr]
    elif kind is Range:
        if request.end is None and not request.revision:  # type: ignore[union-attr]
            keys.append(request.start)  # type: ignore[union-attr]
    elif kind is Delete and request.end is None:  # type: ignore[union-attr]
        keys.append(request.start)  # type: ignore[union-attr]
