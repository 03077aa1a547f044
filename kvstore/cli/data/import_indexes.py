"""Checks the records of an import against the indexes before any is written, and creates those of an export."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import islice

from kvstore.cli.data.json_lines import Entry, bad_line
from kvstore.cli.data.staging import Staging
from kvstore.cli.shared.output import echo
from kvstore.client.bridge.wrappers import blocking
from kvstore.client.client import Client
from kvstore.client.sync import SyncClient
from kvstore.protocol import model
from kvstore.protocol.errors import AccessDenied, Refused
from kvstore.protocol.indexes import ENTRY_BYTES_MAX, StoredIndex, describe_kind, parse
from kvstore.protocol.keys import show_key

_CONCURRENT_LOOKUPS_MAX = 64  # each returns a record of up to 1 MiB


def prepare_indexes(kv: SyncClient, staging: Staging, *, replace: bool) -> set[bytes]:
    """Check the records against all indexes, then create or name the missing ones. Return the moved keys."""
    states = {StoredIndex(index.prefix, index.name, index.spec): index.state for index in kv.indexes()}
    ready = {index.entries: index for index, state in states.items() if state is model.IndexState.READY}
    missing = [index for index in staging.indexes.values() if index.entries not in ready]
    taken = {(index.prefix, index.name) for index in ready.values()}  # by another definition
    new = [index for index in missing if (index.prefix, index.name) not in taken and _is_empty(kv, index.prefix)]
    for index, state in states.items():
        may_hide_moves = replace and index.spec.is_unique and state is model.IndexState.BUILDING
        if may_hide_moves and any(entry.key.startswith(index.prefix) for entry in staging.entries()):
            raise Refused(f"{_describe(index)} is incomplete: build or drop it, then import", code="index_missing")
    moved = _check_indexes(kv, staging, list(ready.values()), new) if ready or new else set()
    for index in missing:
        if index in new:
            blocking(Client._build_index)(kv, index, None)
            echo(f"created {_describe(index)}", err=True)
        elif (index.prefix, index.name) in taken:
            echo(f"{_describe(index)} is missing, because its name has other fields here: choose a new name", err=True)
        else:
            echo(f"{_describe(index)} is missing: declare it in a program, and call `build_indexes`", err=True)
    return moved


def _is_empty(kv: SyncClient, prefix: bytes) -> bool:
    try:
        return not kv.range(prefix=prefix, limit=1, keys_only=True).records
    except AccessDenied:  # this access key could not create an index there either
        return False


def _describe(index: StoredIndex) -> str:
    return f"the {'unique ' if index.spec.is_unique else ''}index '{index.name}' of {show_key(index.prefix)}"


def _check_indexes(kv: SyncClient, staging: Staging, ready: list[StoredIndex], new: list[StoredIndex]) -> set[bytes]:
    """Return the keys between which unique values move. Raises `Refused` at a record that an index would reject."""
    moved: set[bytes] = set()
    claims = (claim for entry in staging.entries() for claim in _unique_values(entry, ready + new))
    while batch := list(islice(claims, _CONCURRENT_LOOKUPS_MAX)):
        holders = blocking(_find_holders)(kv, [value for _, index, value in batch if index in ready])
        for entry, index, value in (claim for claim in batch if staging.find(claim[0].key)):
            holder = holders.get(value)
            if holder and holder != entry.key and _keeps_value(staging.find(holder), index, value):
                staging.reject_duplicate(entry, index.name, f"the stored record {show_key(holder)}")
            elif rival := staging.claim(value, entry.key):
                staging.reject_duplicate(entry, index.name, f"{show_key(rival.key)} on line {rival.line}")
            elif holder and holder != entry.key:
                moved |= {holder, entry.key}
    return moved


def _keeps_value(replacement: Entry | None, index: StoredIndex, value: bytes) -> bool:
    """Return whether a stored record still has its unique `value` after the import writes its `replacement`, if any."""
    return replacement is None or next(_unique_values(replacement, [index]))[2] == value


def _unique_values(entry: Entry, indexes: list[StoredIndex]) -> Iterator[tuple[Entry, StoredIndex, bytes]]:
    for index in (index for index in indexes if entry.key.startswith(index.prefix)):
        try:
            value = index.entry(entry.key, parse(entry.key, entry.value))
        except Refused as error:
            fields = ", ".join(f"{field.name!r} as {describe_kind(field)}" for field in index.spec.fields)
            reason = (
                f"{_describe(index)} needs a JSON object with {fields}, indexed in {ENTRY_BYTES_MAX:,} bytes at most"
            )
            raise bad_line(entry.line, reason, error.code) from None
        if index.spec.is_unique:
            yield entry, index, value


async def _find_holders(client: Client, values: list[bytes]) -> dict[bytes, bytes]:
    """Return the key of the stored record that has each of these entries in a unique index."""
    requests = [model.ReadIndex(value, model.key_after(value), 1) for value in values]
    pages = await asyncio.gather(*(client._page_reader("linearizable", None)(request) for request in requests))
    return {value: page.records[0].key for value, page in zip(values, pages, strict=True) if page.records}
