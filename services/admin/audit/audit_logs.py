"""Checks that nobody has removed or changed an entry of an audit log.

The access keys of the services cannot do that. An admin key can, and so can everybody in a store without access keys.
An entry is written together with its origin and its indexes, and all of them expire together. If one of these records
is missing, the others reveal that. If somebody deletes all parts, only `recorded_changes.py` may notice.
"""

from __future__ import annotations

from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.view import READS_AT_ONCE, View, batched
from services.shared.store.audit_log import KEPT_S, after_moment, decode_entry, entries_of, hash_of, log_of, origins_of
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service

REMOVED: Final = declare("audit_entry_removed", "An audit log has each entry that one of its indexes names.")
CHANGED: Final = declare(
    "audit_entry_changed",
    "An entry of an audit log was written once, and has its own network address, unless an erasure has deleted that.",
)


async def check_log(view: View, service: Service) -> int:
    """Check the audit log of a service. Returns the number of its entries."""
    entries, count = entries_of(service), 0
    # From this key on, entries are past their TTL. The store may delete the parts of one at different revisions.
    expired = entries + after_moment(now_ms() - int(KEPT_S * 1000))
    for index in (b"about/", b"account/"):
        async for batch in batched(view.scan(log_of(service) + index, keys_only=True), READS_AT_ONCE):
            # Each key ends with the time and the id of its entry.
            named = {entries + b"/".join(record.key.split(b"/")[-2:]): record.key for record in batch}
            for key, entry_record in zip(named, await view.get(list(named), keys_only=True), strict=True):
                if entry_record is None and key < expired:
                    view.findings.add(
                        REMOVED, key, f"the entry that {named[key].decode(errors='replace')} names", "none"
                    )
    async for batch in batched(view.scan(entries), READS_AT_ONCE):
        count += len(batch)
        origins = await view.get([origins_of(service) + record.key[len(entries) :] for record in batch])
        for record, origin in zip(batch, origins, strict=True):
            if record.version > 1:
                view.findings.add(CHANGED, record.key, "one write", f"{record.version} writes")
            elif (entry := view.decode(decode_entry, record)) is None:
                continue
            elif origin is not None:
                if hash_of(origin.value) != entry.origin_hash:
                    view.findings.add(CHANGED, record.key, "its own network address", "another one")
            elif record.key < expired and (
                service is Service.ORDERS or await view.get([b"users/erased-user/%d" % entry.subject]) == [None]
            ):
                view.findings.add(CHANGED, record.key, "its network address", "none")
    return count
