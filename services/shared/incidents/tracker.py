"""Opens and closes incidents, based on what a process observes.

    tracker = incident_tracker(store)
    tracker.record_failure(IncidentKind.PROVIDER_KEY_REJECTED, "stripe")
    tracker.record_success(IncidentKind.PROVIDER_KEY_REJECTED, "stripe")

Both calls only change memory, so they can neither slow down nor fail a payment. `run` periodically stores the latest
observations, where the overview, the owner's digest and `/uptime` read them. Any process can close an incident, and a
restart alone closes none.

Never record a failure that a visitor can cause, and never pass on text from another server.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

import structlog

import kvstore
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.records import Incident, incident_key, put_incident, read_incidents
from services.shared.store.owners import Service, use_reserve

CHECK_INTERVAL_S: Final = 30.0  # also bounds the writes, however many requests fail
# Longer than a restart. Retry delays double, so a lasting failure is still reported within five minutes.
TRANSIENT_GRACE_S: Final = 90.0
# Longer than any retry delay. Failures further apart are unrelated, because another process may have succeeded between.
_FAILURE_GAP_MAX_S: Final = 3600.0

_Topic = tuple[str, str]  # an incident's kind and subject

log = structlog.get_logger("services")


class IncidentTracker:
    def __init__(self) -> None:
        self._failure_times_s: dict[_Topic, tuple[float, float]] = {}  # the first and last of consecutive failures
        self._unsaved: dict[_Topic, Incident | None] = {}  # None closes the incident

    def record_failure(
        self, kind: IncidentKind, subject: str = "", detail: str = "", *, may_be_transient: bool = False
    ) -> None:
        """Open an incident. If `may_be_transient`, wait until there have been only failures for `TRANSIENT_GRACE_S`."""
        now_s = monotonic()
        first_s, last_s = self._failure_times_s.get((kind, subject), (now_s, now_s))
        if now_s - last_s > _FAILURE_GAP_MAX_S:
            first_s = now_s
        self._failure_times_s[kind, subject] = (first_s, now_s)
        if not may_be_transient or now_s - first_s >= TRANSIENT_GRACE_S:
            self._unsaved[kind, subject] = Incident(kind.value, subject, detail)

    def record_success(self, kind: IncidentKind, subject: str = "") -> None:
        self._failure_times_s.pop((kind, subject), None)
        self._unsaved[kind, subject] = None

    async def run(self, store: kvstore.Client, service: Service, *checks: Callable[[], Awaitable[None]]) -> None:
        """Repeat `checks`, which look for failures that no request reveals, and save. Runs until cancelled."""
        steps: list[Callable[[], Awaitable[None]]] = [*checks, partial(self.save, store, service)]
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            for step in steps:
                try:
                    await step()
                except kvstore.KvError as error:
                    log.warning("store unavailable, cannot track incidents", code=error.code)
                except Exception as error:  # one broken check must not silence the others
                    log.error("failed to track incidents", exc_info=error)

    async def save(self, store: kvstore.Client, service: Service) -> None:
        """Store the observations since the last call. Raises `KvError`, and then keeps them for the next call."""
        open_topics = {(incident.kind, incident.subject) for incident in await read_incidents(store, service)}
        for topic, incident in list(self._unsaved.items()):
            if incident is not None:
                if topic not in open_topics:
                    log.error("incident", kind=incident.kind, subject=incident.subject, detail=incident.detail)
                await store.txn(success=[put_incident(service, incident), use_reserve(service)])
            elif topic in open_topics:
                await store.delete(incident_key(service, *topic))
            if self._unsaved.get(topic) is incident:  # otherwise there was a newer observation during a write
                self._unsaved.pop(topic, None)


_trackers: Final[WeakKeyDictionary[kvstore.Client, IncidentTracker]] = WeakKeyDictionary()


def incident_tracker(store: kvstore.Client) -> IncidentTracker:
    """Return the tracker of the process that owns this client."""
    if store not in _trackers:
        _trackers[store] = IncidentTracker()
    return _trackers[store]
