"""Turns the values of a lookup into a range of index entries, and reads the records of that range."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from enum import Enum
from functools import partial
from typing import cast

import msgspec
from msgspec.structs import replace

from kvstore.client.collections.declarations import DeclaredIndex
from kvstore.client.index_building import build, build_until
from kvstore.client.pages import SCAN_PAGE_RECORDS, count_pages, part_read, read_pages
from kvstore.client.submitter import Submitter
from kvstore.client.transactions.intents import IntentClient
from kvstore.client.transactions.transaction import Transaction, missed_write_error
from kvstore.protocol import indexes
from kvstore.protocol.errors import Conflict, Refused
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.model import INT64_MAX, Append, CountIndex, FieldKind, RangeResult, ReadIndex, Record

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


async def read_in_transaction(txn: Transaction, index: StoredIndex, request: ReadIndex) -> RangeResult:
    """Return the result of `request` as the transaction sees it, however large it is. The commit validates it."""
    txn._check_open()
    if isinstance(request, CountIndex):
        count = await _count_in_transaction(txn, index, request)
        return RangeResult(txn.revision or 0, (), count)
    limit = request.limit
    records: list[Record] = []
    first = replace(request, limit=min(limit, SCAN_PAGE_RECORDS))
    pages = read_pages(partial(read_page, txn, index), first, 0, partial(entry_of, index), SCAN_PAGE_RECORDS)
    async with aclosing(pages):
        async for page in pages:
            records += [record for record in page.records if record.key not in txn._writes]
            if len(records) >= limit:
                break
    buffered = txn._find_buffered(index, request, limit + 1)
    more = page.more or len(records) + len(buffered) > limit
    if buffered:
        stored = {record.key: record for record in records}
        entries = sorted([*buffered, *[(entry_of(index, record), record.key) for record in records]])
        records = []
        for _, key in entries[:: -1 if request.reverse else 1][:limit]:
            if isinstance(write := txn._writes.get(key), Append):
                raise missed_write_error(write)
            records += filter(None, [stored.get(key) or await txn._get(key)])
    del records[limit:]
    return RangeResult(txn.revision or 0, tuple(records), len(records), more)


async def _count_in_transaction(txn: Transaction, index: StoredIndex, request: CountIndex) -> int:
    stored = await count_pages(partial(read_page, txn, index), request)
    buffered = txn._find_buffered(index, request, INT64_MAX)
    for _, key in buffered:
        if isinstance(write := txn._writes[key], Append):
            raise missed_write_error(write)
    return stored - len(await _replaced_keys(txn, txn, index, request)) + len(buffered)


async def _replaced_keys(txn: Transaction, writer: Transaction, index: StoredIndex, request: ReadIndex) -> list[bytes]:
    """Return the keys that `writer` has written, and whose entries in the snapshot `request` covers."""
    records = await txn._replaced_records([key for key in writer._writes.copy() if key.startswith(index.prefix)])
    return [record.key for record in records if request.start <= entry_of(index, record) < request.end]


async def read_page(txn: Transaction, index: StoredIndex, request: ReadIndex) -> RangeResult:
    """Like `Transaction._read_page`, for an index."""
    submitter = submitter_of(txn)
    snapshot = txn._snapshot
    if snapshot.revision == 0:  # an empty snapshot is not read from the store, but the commit needs the index
        await build(submitter, index, txn._timeout)
    fetch = partial(snapshot.fetch, txn._read, timeout=txn._timeout)
    try:
        page = await fetch_built(submitter, index, fetch, txn._timeout, request)
    except Refused as error:
        if error.code != "index_missing":
            raise
        conflict = Conflict(
            f"the index '{index.name}' was built after this transaction's first read, so nothing was written: retry "
            "it, and call `build_indexes` when the program starts",
            key=index.prefix,
        )
        snapshot.is_outdated = True
        snapshot.errors.append(conflict)
        raise conflict from None
    is_count = isinstance(request, CountIndex)
    last = None
    if page.more:
        last = page.records[-1].key if is_count else entry_of(index, page.records[-1])
    start, end = part_read(request, last)
    if outer := txn._outer:
        part = replace(request, start=start, end=end)
        missed = [key for _, key in outer._find_buffered(index, part, 1)]
        if is_count:
            missed += await _replaced_keys(txn, outer, index, part)
        else:
            missed += [record.key for record in page.records if record.key in outer._writes]
        if missed:
            raise missed_write_error(outer._writes[missed[0]])
    snapshot.add_range(start, end, page.count, () if is_count else page.records)
    return page


def submitter_of(txn: Transaction) -> Submitter:
    return cast(IntentClient, txn._client)._submitter
