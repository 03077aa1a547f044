"""Exports a service's open incidents to Prometheus, whichever process has opened them."""

from __future__ import annotations

from collections import Counter

from prometheus_client import CollectorRegistry, Gauge

import kvstore
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.records import read_incidents
from services.shared.store.owners import Service


class IncidentGauge:
    def __init__(self, registry: CollectorRegistry) -> None:
        self._gauge = Gauge(
            "incidents_open", "The service's open incidents.", ("kind",), registry=registry, multiprocess_mode="livemax"
        )
        for kind in IncidentKind:
            self._gauge.labels(kind)

    async def update(self, store: kvstore.Client, service: Service) -> None:
        """Count the stored incidents of each kind that this version knows. Raises `KvError`."""
        counts = Counter(incident.kind for incident in await read_incidents(store, service))
        for kind in IncidentKind:
            self._gauge.labels(kind).set(counts[kind])
