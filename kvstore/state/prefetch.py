"""Predicts which keys a batch of requests will read, so that `Records.prefetch` can load them together.

A wrong prediction only costs time, so this considers just the keys that are cheap to find: those in standalone
operations, and in a transaction's compares and `success` branch. It skips ranges, which need their own scans, and
nested transactions and `failure` branches, which are rare. The key of an `Append` is not known until it runs.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.protocol.model import Add, Delete, Mutation, Put, Range, Read, RunCommands, Txn
from kvstore.state.extension import Extension

# Reading this many keys blocks for about 15 ms. Any others are read on demand.
_KEYS_MAX = 4096


def predict_keys(requests: Iterable[Mutation | Read], extension: Extension) -> list[bytes]:
    """Return the keys that the requests will probably read, in no particular order and possibly with duplicates."""
    keys: list[bytes] = []
    part_count = 0  # limited too, because parts without keys still take time
    for request in requests:
        if len(keys) >= _KEYS_MAX or part_count >= 4 * _KEYS_MAX:
            break
        kind = type(request)
        if kind is Txn:
            part_count += len(request.compare) + len(request.success)  # type: ignore[union-attr]
            for compare in request.compare:  # type: ignore[union-attr]
                if compare.end is None:
                    keys.append(compare.key)
            for operation in request.success:  # type: ignore[union-attr]
                if type(operation) is Put or type(operation) is Add:
                    keys.append(operation.key)
                elif type(operation) is Range or type(operation) is Delete:
                    _collect_key(keys, operation)
        elif kind is RunCommands:
            root = request.root  # type: ignore[union-attr]
            for block in request.blocks:  # type: ignore[union-attr]
                part_count += 1 + len(block.commands)
                keys += extension.predict_keys(root, block, _KEYS_MAX)
        else:
            _collect_key(keys, request)
    return keys[:_KEYS_MAX]


def _collect_key(keys: list[bytes], request: Mutation | Read) -> None:
    kind = type(request)
    if kind is Put or kind is Add:
        keys.append(request.key)  # type: ignore[union-attr]
    elif kind is Range:
        if request.end is None and not request.revision:  # type: ignore[union-attr]
            keys.append(request.start)  # type: ignore[union-attr]
    elif kind is Delete and request.end is None:  # type: ignore[union-attr]
        keys.append(request.start)  # type: ignore[union-attr]
