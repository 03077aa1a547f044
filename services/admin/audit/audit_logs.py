"""Detects audit log entries that have been deleted or modified.

The services' access keys cannot tamper with the log, but an admin key can, as can any client of a store without access
keys. An entry, its origin and its index entries share a transaction and a TTL, so a missing one can be detected from
the others. If all of them are deleted, only `recorded_changes.py` has a chance of detecting it.
"""

from __future__ import annotations

from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.view import KEYS_PER_READ, View, batched
from services.shared.store.audit_log import (
    RETENTION_S,
    audit_prefix,
    decode_entry,
    entries_prefix,
    hash_origin,
    origins_prefix,
    time_boundary,
)
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service

ENTRY_REMOVED: Final = declare("audit_entry_removed", "Audit log indexes refer only to existing entries.")
ENTRY_CHANGED: Final = declare(
    "audit_entry_changed",
    "Audit log entries are never rewritten, and keep their original network address unless the account was erased.",
)


async def check_audit_log(view: View, service: Service) -> int:
    """Check a service's audit log, and return the number of entries."""
    prefix = entries_prefix(service)
    count = 0
    # Entries from this key onwards are past their TTL, and their records may be deleted at different revisions.
    first_expired_key = prefix + time_boundary(now_ms() - int(RETENTION_S * 1000))
    for index in (b"about/", b"account/"):
        async for batch in batched(view.scan(audit_prefix(service) + index, keys_only=True), KEYS_PER_READ):
            # Each index key ends with the entry's timestamp and id.
            index_keys = {prefix + b"/".join(record.key.split(b"/")[-2:]): record.key for record in batch}
            for key, entry_record in zip(index_keys, await view.get(list(index_keys), keys_only=True), strict=True):
                if entry_record is None and key < first_expired_key:
                    view.findings.add(
                        ENTRY_REMOVED,
                        key,
                        f"the entry referenced by {index_keys[key].decode(errors='replace')}",
                        "none",
                    )
    async for batch in batched(view.scan(prefix), KEYS_PER_READ):
        count += len(batch)
        origins = await view.get([origins_prefix(service) + record.key[len(prefix) :] for record in batch])
        for record, origin in zip(batch, origins, strict=True):
            if record.version > 1:
                view.findings.add(ENTRY_CHANGED, record.key, "one write", f"{record.version} writes")
            elif (entry := view.decode(decode_entry, record)) is None:
                continue
            elif origin is not None:
                if hash_origin(origin.value) != entry.origin_hash:
                    view.findings.add(ENTRY_CHANGED, record.key, "the original network address", "a different one")
            elif record.key < first_expired_key and (
                service is Service.ORDERS or await view.get([b"users/erased-user/%d" % entry.subject]) == [None]
            ):
                view.findings.add(ENTRY_CHANGED, record.key, "a network address", "none")
    return count
