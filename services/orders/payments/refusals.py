"""Reports an incident when a provider keeps refusing to create payments, for a reason that its adapter does not know.

A visitor might be able to cause such refusals. Unlike the failures in `incidents.py`, they therefore only notify the
owner, and must never fail `/uptime` or count against a worker.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.orders.providers.provider import ProviderRefused, Result
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.tracker import incident_tracker

_ORDERS_FOR_INCIDENT: Final = 3  # one or two orders may just be unusual, and each further one is a lost sale


class RefusalCounter:
    """Counts the orders that each provider has refused since this worker last created a payment with it."""

    def __init__(self, store: kvstore.Client) -> None:
        self._tracker = incident_tracker(store)
        self._order_ids: dict[str, set[int]] = {}

    def record(self, provider: str, order_id: int, result: Result | ProviderRefused) -> None:
        """Record the outcome of a request to create a payment."""
        if not isinstance(result, ProviderRefused):
            self._order_ids.pop(provider, None)
            self._tracker.record_success(IncidentKind.PAYMENT_REQUESTS_REJECTED, provider)
        elif result.is_unexpected:
            order_ids = self._order_ids.setdefault(provider, set())
            if len(order_ids) < _ORDERS_FOR_INCIDENT:
                order_ids.add(order_id)
            if len(order_ids) == _ORDERS_FOR_INCIDENT:
                self._tracker.record_failure(IncidentKind.PAYMENT_REQUESTS_REJECTED, provider)
