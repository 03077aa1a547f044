from __future__ import annotations

from typing import Any

from tests.campaigns.redis_suites.flows.books.ledger import Client, Ledger


class Workload:
    """One instance is shared by `clients` concurrent clients."""

    clients = 4

    def __init__(self) -> None:
        self.ledger = Ledger()

    def prepare(self, redis: Any) -> None:
        """Write the initial data before the clients start."""

    def step(self, client: Client) -> None:
        """Perform the operation once. May raise `Refused` or `OutcomeUnknown`."""
        raise NotImplementedError

    def check(self, redis: Any) -> None:
        """Raise `AssertionError` if a write was lost or applied twice."""
        raise NotImplementedError
