"""Reports an incident while the workers make no progress. The service runs this, because a hung worker cannot."""

from __future__ import annotations

from typing import Final

import kvstore
from services.orders.catalogue.import_export.imports import IMPORT_JOB
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.tracker import incident_tracker
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of

_CANDIDATES_MAX: Final = 16  # enough to look past an import, and past polls that customers keep replacing


class WorkerWatchdog:
    """Watches one of the first due jobs until it is finished, rescheduled or replaced.

    Its age does not matter, because jobs are also old in a backlog, after a restore, or when a clock is corrected.
    """

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._watched: kvstore.Record | None = None

    async def check(self) -> None:
        tracker = incident_tracker(self._store)
        previous = self._watched
        if previous is not None and await self._is_still_due(previous):
            tracker.record_failure(IncidentKind.WORKER_STALLED, may_be_transient=True)
            return
        self._watched = await self._choose_job()
        if previous is not None or self._watched is None:  # a job that is seen for the first time proves nothing
            tracker.record_success(IncidentKind.WORKER_STALLED)

    async def _is_still_due(self, record: kvstore.Record) -> bool:
        current = await self._store.get(record.key)
        return current is not None and current.mod_revision == record.mod_revision and _should_end_soon(current)

    async def _choose_job(self) -> kvstore.Record | None:
        records, _ = await queue_of(Service.ORDERS).page(self._store, now_ms(), _CANDIDATES_MAX)
        return min(filter(_should_end_soon, records), key=lambda record: record.mod_revision, default=None)


def _should_end_soon(record: kvstore.Record) -> bool:
    job = queue_of(Service.ORDERS).read(record)
    return job is not None and job.due_ms <= now_ms() and job.kind != IMPORT_JOB  # downloading images can take minutes
