"""Derives the changes to index entries from the changes to their records.

- A write that cannot be indexed, or that repeats a value of a unique index, is rejected. A delete never is.
- Writes maintain an index while it is built, so a record that predates it may or may not have its entry yet.
- Entries have no lease, because they are deleted with their record. They count towards the limit of its lease, so that
  ending it takes no longer than without indexes. A shared lease instead expires in several steps.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from kvstore.protocol import indexes, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import StoredIndex
from kvstore.state.budget import BYTES_PER_US
from kvstore.state.leases import SHARED_IDS
from kvstore.state.mvcc import Overlay, Pending
from kvstore.state.storage.layout import FORMAT, HEADER_BYTES, NO_LEASE, RECORD_LEASE, pack_header
from kvstore.work import paced

Charge = Callable[[int], None]

# The cost of computing and looking up an entry, and of storing it with its history.
_ENTRY_COST_US = 35
_PARSED_BYTES_PER_US = 32


def derive(view: Overlay, writes: Pending, before: Pending, charge: Charge) -> None:
    """Add the entries that `writes` changes to `writes` and `before`. Raises `Refused`, unless it only deletes."""
    catalog = view.indexes
    added: list[tuple[StoredIndex, bytes, bytes]] = []
    attached: dict[bytes, int] = {}  # the number of records that move to each lease
    for key in [key for key in writes if key.startswith(catalog.prefixes)]:
        old = before[key]
        new = writes[key]
        if key.startswith(indexes.ROOT):
            if new is None and old is not None and old[RECORD_LEASE] != NO_LEASE:
                continue  # a client wrote it before version 16, and its lease must be able to end
            error = Refused(f"the key {key!r} is reserved for indexes: write the indexed record instead")
            raise error._with_facts(model.ErrorFacts("reserved_key", key))
        covering = catalog.covering(key)
        old_entries = {} if old is None else _stored_entries(covering, key, old, charge)
        if new is not None:
            fields = parse(key, new, len(covering), charge)
            for index in covering:
                entry = index.entry(key, fields)
                if index.entries in catalog.ready and entry == old_entries.get(index):
                    del old_entries[index]
                else:
                    added.append((index, key, entry))
            lease = new[RECORD_LEASE]
            if lease != NO_LEASE and (old is None or old[RECORD_LEASE] != lease):
                attached[lease] = attached.get(lease, 0) + 1
                check_lease(view, new, len(covering), attached[lease])
        for index, entry in old_entries.items():
            if (packed := view.get(entry)) is not None and index.prefix + packed[HEADER_BYTES:] == key:
                before[entry] = packed
                writes[entry] = None
    for index, key, entry in added:  # after all removals, so that two records can swap their unique values
        add_entry(view, writes, before, index, key, entry)


def _stored_entries(covering: list[StoredIndex], key: bytes, packed: bytes, charge: Charge) -> dict[StoredIndex, bytes]:
    """Return a stored record's entry in each index that it fits. It may not fit one that is still being built."""
    entries = {}
    with suppress(Refused):
        fields = parse(key, packed, len(covering), charge)
        for index in covering:
            with suppress(Refused):
                entries[index] = index.entry(key, fields)
    return entries


def parse(key: bytes, packed: bytes, index_count: int, charge: Charge) -> indexes.Fields:
    entry_cost_us = _ENTRY_COST_US + min(len(packed), indexes.ENTRY_BYTES_MAX) // BYTES_PER_US
    charge(index_count * entry_cost_us + len(packed) // _PARSED_BYTES_PER_US)
    return indexes.parse(key, packed[HEADER_BYTES:])


def add_entry(view: Overlay, writes: Pending, before: Pending, index: StoredIndex, key: bytes, entry: bytes) -> None:
    """Make `entry` point to the record `key`. Raises `Refused(not_unique)` if it points to another one."""
    is_certainly_new = not index.spec.is_unique and index.entries in view.indexes.ready
    stored = None if is_certainly_new else view.get(entry)
    short_key = key[len(index.prefix) :]
    holder = writes.get(entry, stored)
    if holder is not None and holder[HEADER_BYTES:] != short_key:
        other = index.prefix + holder[HEADER_BYTES:]
        other_key = other if view.leases.rights.reads.contains(other, None) else None
        other_name = "another record" if other_key is None else f"the record {other_key!r}"
        message = f"the record {key!r} would have the same value in the unique index '{index.name}' as {other_name}"
        facts = model.ErrorFacts("not_unique", key, other_key=other_key, name=index.name)
        raise Refused(message, code="not_unique")._with_facts(facts)
    if stored is not None and stored[HEADER_BYTES:] == short_key:
        writes.pop(entry, None)
    else:
        before[entry] = stored
        writes[entry] = pack(view, short_key)


def pack(view: Overlay, value: bytes) -> bytes:
    """Return an entry or the catalog as a record of the next revision."""
    revision = view.revision + 1
    return pack_header(FORMAT, revision, revision, 1, 0) + value


def check_lease(view: Overlay, packed: bytes, index_count: int, added: int) -> None:
    """Raise `Refused(lease_full)` unless the record's lease has room for `added` more records, and all the entries."""
    lease_id = int.from_bytes(packed[RECORD_LEASE])
    if not lease_id or lease_id in SHARED_IDS:
        return
    records_max = model.LEASE_KEYS_MAX // (1 + index_count)
    if view.leases.key_count(lease_id) + added > records_max:
        raise Refused(
            f"lease {lease_id} may have at most {records_max} records if they have {index_count} indexes; use several "
            "leases, or a ttl",
            code="lease_full",
        )


def first_to_expire(view: Overlay, keys: list[bytes]) -> list[bytes]:
    """Return as many of a shared lease's keys as, with their entries, fit within the limit of one lease."""
    catalog = view.indexes
    counts = [len(catalog.covering(key)) for key in paced(keys, 1) if key.startswith(catalog.prefixes)]
    return keys[: max(1, model.LEASE_KEYS_MAX // (1 + max(counts)))] if counts else keys
