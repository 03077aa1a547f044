"""Builds and drops indexes in steps. The catalog records the progress, so any client can continue the work."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.protocol import indexes
from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import CATALOG, StoredIndex
from kvstore.protocol.model import IndexList, IndexState, IndexStatus, SetIndex, prefix_end
from kvstore.state.index_catalog import Catalog
from kvstore.state.indexes import upkeep
from kvstore.state.mvcc import Overlay, Pending

# One step delays other writes by about 20 ms.
STEP_RECORDS = 512
_STEP_BYTES = 1024 * 1024


def set_index(view: Overlay, request: SetIndex) -> IndexList:
    """Do one step, and return the index, unless a drop is complete.

    Raises `Refused`, `Unavailable` or `TooMuchWork`.
    """
    view.budget.next_request()
    view.budget.begin()
    statuses = dict(view.indexes.statuses)
    key = (request.prefix, request.name)
    status = _next_status(view, request, statuses.get(key))
    if status is None:
        return IndexList(view.revision, ())
    change = view.changes.get(CATALOG)
    # However many clients wait for an index, an entry does only one step of it.
    if status.state is IndexState.READY or (change is not None and status.changed_at >= change.first_revision):
        return IndexList(view.revision, (status,))
    writes: Pending = {}
    before: Pending = {}
    step = _build_step if status.state is IndexState.BUILDING else _drop_step
    stepped = step(view, replace(status, changed_at=view.revision + 1), writes, before)
    if stepped is None:
        del statuses[key]
    else:
        statuses[key] = stepped
    _save(view, statuses.values(), writes, before)
    if stepped is None and request.spec is None:
        return IndexList(view.revision, ())
    return IndexList(view.revision, (stepped or status,))


def _next_status(view: Overlay, request: SetIndex, status: IndexStatus | None) -> IndexStatus | None:
    """Return the status to continue from. An index that is being dropped must be gone before it is built again."""
    if request.spec is None:
        if status is None or status.state is IndexState.DROPPING:
            return status
        return None if request.is_continued else _dropping(status)
    if status is None:
        _check_count(view.indexes, request.prefix)
        return IndexStatus(request.prefix, request.name, request.spec, IndexState.BUILDING)
    if status.state is not IndexState.DROPPING and status.spec != request.spec:
        raise Refused(
            f"the index '{status.name}' exists with other fields, types or defaults: give the new one another name, "
            "and drop the old one when no program declares it",
            code="index_changed",
        )
    return status


def _dropping(status: IndexStatus) -> IndexStatus:
    return IndexStatus(status.prefix, status.name, status.spec, IndexState.DROPPING)


def _check_count(catalog: Catalog, prefix: bytes) -> None:
    others = [status.prefix for status in catalog.statuses.values()]
    nested = {prefix, *(other for other in others if other.startswith(prefix))}
    per_record = max(sum(map(inner.startswith, others)) for inner in nested)
    if len(others) >= indexes.INDEXES_MAX or per_record >= indexes.PER_RECORD_MAX:
        raise Refused(
            f"a collection may have {indexes.PER_RECORD_MAX} indexes, and a store {indexes.INDEXES_MAX}: drop one",
            code="too_many_indexes",
        )


def _build_step(view: Overlay, status: IndexStatus, writes: Pending, before: Pending) -> IndexStatus:
    index = StoredIndex(status.prefix, status.name, status.spec)
    pairs = view.scan(status.prefix + status.resume_at, prefix_end(status.prefix))
    is_new = not status.done  # and therefore not in the catalog yet
    size_bytes = 0
    for count, (key, packed) in enumerate(view.budget.track_scanned(pairs)):
        entry = index.entry(key, upkeep.parse(key, packed, 1, view.budget.work.spend))  # also limits `resume_at`
        if count == STEP_RECORDS or size_bytes > _STEP_BYTES:
            return replace(status, done=status.done + count, resume_at=key[len(status.prefix) :])
        upkeep.check_lease(view, packed, len(view.indexes.covering(key)) + is_new, 0)
        upkeep.add_entry(view, writes, before, index, key, entry)
        size_bytes += len(packed)
    return replace(status, state=IndexState.READY, done=0, resume_at=b"")


def _drop_step(view: Overlay, status: IndexStatus, writes: Pending, before: Pending) -> IndexStatus | None:
    entries = StoredIndex(status.prefix, status.name, status.spec).entries
    pairs = view.scan(entries + status.resume_at, prefix_end(entries))
    before.update(islice(view.budget.track_replaced(pairs), STEP_RECORDS))
    writes.update(dict.fromkeys(before))
    if len(writes) < STEP_RECORDS:
        return None
    return replace(status, done=status.done + len(writes), resume_at=max(writes)[len(entries) :])


def _save(view: Overlay, statuses: Iterable[IndexStatus], writes: Pending, before: Pending) -> None:
    """Write the catalog together with `writes`."""
    remaining = list(statuses)
    before[CATALOG] = view.get(CATALOG)
    writes[CATALOG] = upkeep.pack(view, msgpack.encode(remaining)) if remaining else None
    view.write(writes, before)
    view.indexes = Catalog(writes[CATALOG])


def enable(view: Overlay) -> None:
    """Start maintaining indexes. Any that exist are stale, because an older release has restored them."""
    _save(view, map(_dropping, Catalog(view.get(CATALOG)).statuses.values()), {}, {})


def renew(view: Overlay) -> None:
    """Rewrite the catalog, which shows that the indexes were maintained up to this revision (`index_catalog.py`)."""
    _save(view, view.indexes.statuses.values(), {}, {})
