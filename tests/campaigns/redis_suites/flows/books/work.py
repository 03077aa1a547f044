"""The kinds of clients: each does something again and again, and checks the result at the end."""

from __future__ import annotations

from typing import Any

from tests.campaigns.redis_suites.flows.books.ledger import Client, Ledger


class Work:
    """`clients` work at the same time, and share this object."""

    clients = 4

    def __init__(self) -> None:
        self.ledger = Ledger()

    def prepare(self, redis: Any) -> None:
        """Write what must be there before the clients begin."""

    def turn(self, client: Client) -> None:
        """Do it once. May raise `Refused` and `Unknown`."""
        raise NotImplementedError

    def check(self, redis: Any) -> None:
        """Raise `AssertionError` if something was lost, or took effect twice."""
        raise NotImplementedError
