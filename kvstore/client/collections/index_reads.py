"""Turns the values of a lookup into a range of index entries, and reads the records of that range."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from enum import Enum
from functools import partial
from typing import cast

import msgspec
from msgspec.structs import replace

from kvstore.client.collections.declarations import DeclaredIndex
from kvstore.client.collections.pages import SCAN_PAGE_RECORDS
from kvstore.client.index_building import build, build_until
from kvstore.client.submitter import Submitter
from kvstore.client.transactions.buffered_entries import BufferedEntries
from kvstore.client.transactions.intents import IntentClient
from kvstore.client.transactions.plain_reads import Seen
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol import indexes
from kvstore.protocol.errors import Conflict, Refused
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.model import INT64_MAX, FieldKind, RangeResult, ReadIndex, Record, key_after

Fetch = Callable[[ReadIndex], Awaitable[RangeResult]]


def encode_values(index: DeclaredIndex, values: tuple[object, ...], *, is_bound: bool = False) -> bytes:
    """Return the prefix of the entries whose first fields have these values. Raises `TypeError` or `ValueError`.

    The values pass their fields' validators, except for the last of a bound, which they could move.
    """
    if len(values) > len(index.spec.fields):
        names = ", ".join(field.name for field in index.spec.fields)
        raise ValueError(f"the index '{index.name}' has only the fields {names}, but got {len(values)} values")
    encoded = index.entries
    validators = [*index.validators[: len(values) - is_bound], None]
    for given, field, validate in zip(values, index.spec.fields, validators, strict=False):
        value = given
        if validate is not None and given is not None:
            with suppress(ValueError):  # an invalid value matches no record
                value = validate(given)
        try:
            text = msgspec.json.encode(value)
            # In JSON, nan would pass for None, and a date or bytes for text.
            is_text = isinstance(value, (str, Enum)) or field.kind is not FieldKind.TEXT
            if value is not None and (text == b"null" or not is_text):
                raise TypeError
            encoded += indexes.encode_field(field, text)
        except (TypeError, ValueError):
            subject = f"the field {field.name!r} of the index '{index.name}'"
            raise TypeError(f"{subject} is {indexes.describe_kind(field)}, but {value!r:.100} is not") from None
    return encoded[: indexes.ENTRY_BYTES_MAX + 1]  # no entry is longer, so the rest cannot affect a comparison


def entry_of(index: StoredIndex, record: Record) -> bytes:
    return index.entry(record.key, indexes.parse(record.key, record.value))


async def fetch_built(
    submitter: Submitter, index: StoredIndex, fetch: Fetch, timeout: float | None, request: ReadIndex
) -> RangeResult:
    """Return `fetch(request)`, after building the index if this is its first use."""
    deadline = asyncio.get_running_loop().time() + submitter.timeout(timeout)
    try:
        return await fetch(request)
    except Refused as error:
        if error.code != "index_missing":
            raise
    await build_until(submitter, index, deadline)
    return await fetch(request)


async def read_pages(
    index: StoredIndex, request: ReadIndex, fetch: Fetch, limit: int
) -> AsyncGenerator[tuple[Seen, RangeResult]]:
    """Yield the pages of up to `limit` records, or of all if it is 0, each with the entries that it depends on."""
    remaining = limit or INT64_MAX
    while True:
        page = await fetch(replace(request, limit=min(remaining, request.limit)))
        revision = request.revision or page.revision
        seen = Seen(request.start, request.end, revision, page.count)
        if page.more:
            last = entry_of(index, page.records[-1])
            if request.reverse:
                seen = seen._replace(start=last)
                request = replace(request, end=last, revision=revision)
            else:
                seen = seen._replace(end=key_after(last))
                request = replace(request, start=key_after(last), revision=revision)
        yield seen, page
        request = replace(request, limit=min(2 * request.limit, SCAN_PAGE_RECORDS))
        remaining -= page.count
        if not page.more or not remaining:
            return


async def read_in_transaction(txn: Transaction, index: StoredIndex, request: ReadIndex, limit: int) -> list[Record]:
    """Return up to `limit` records, or all if it is 0, as the transaction sees them. The commit validates them."""
    txn._check_open()
    limit = limit or INT64_MAX
    with txn._pending_reads:
        records = await _read_snapshot(txn, index, replace(request, limit=min(limit, request.limit)), limit)
    with txn._lock:
        if index.entries not in txn._buffered_entries:
            txn._buffered_entries[index.entries] = BufferedEntries(index, txn._writes)
        own_keys = txn._buffered_entries[index.entries].find(request, limit)
    if own_keys:
        records += filter(None, await txn.get_many(own_keys))
        records.sort(key=partial(entry_of, index), reverse=request.reverse)
    del records[limit:]
    for record in records:
        txn._note_read(record.key, None)
    txn._note_read(request.start, request.end)
    return records


async def _read_snapshot(txn: Transaction, index: StoredIndex, request: ReadIndex, count: int) -> list[Record]:
    """Return at least `count` records that the transaction has not written, or all that there are."""
    submitter = submitter_of(txn)
    if txn.revision == 0:  # an empty snapshot is not read from the store, but the commit needs the index
        await build(submitter, index, txn._timeout)
    fetch = partial(fetch_built, submitter, index, txn._fetch, txn._timeout)
    records: list[Record] = []
    try:
        async with aclosing(read_pages(index, request, fetch, 0)) as pages:
            async for seen, page in pages:
                txn._add_range(seen._replace(revision=txn.revision or 0), page.records)
                records += [record for record in page.records if record.key not in txn._writes]
                if len(records) >= count:
                    break
    except Refused as error:
        if error.code != "index_missing":
            raise
        conflict = Conflict(
            f"the index '{index.name}' was built after this transaction's first read, so nothing was written: retry "
            "it, and call `build_indexes` when the program starts",
            key=index.prefix,
        )
        txn.conflicted = True
        txn._read_errors.append(conflict)
        raise conflict from None
    return records


def submitter_of(txn: Transaction) -> Submitter:
    return cast(IntentClient, txn._client)._submitter
