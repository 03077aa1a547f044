"""The interface that our shop and the peers implement for `python -m bench sale`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol, runtime_checkable

from msgspec import Struct

from services.users.authentication.signing_keys import KeyRing

COUPON = "BENCH"


class Product(Struct, frozen=True):
    """A product, priced in minor units of `orders.CURRENCY`. Its initial stock is `orders.STOCK`."""

    sku: str
    name: str
    price: int


class Setup(Struct, frozen=True, kw_only=True):
    """A shop's start-up settings.

    - `directory`: the data directory, which is empty unless the shop is aged.
    - `port`: the loopback port for buyers and for the provider's webhooks.
    - `ring`: contains the key that signs the buyers' tokens.
    - `environment`: extra variables for the shop's processes, including the provider's secrets.
    - `is_priced`: charge tax and shipping, and accept `COUPON`. Only our shop supports this.
    - `has_documents`: issue an invoice and send an email for each sale. Requires `SupportsDocuments`.
    - `retention_s`: delete MVCC history, idempotency records and events after this time. 0 keeps the defaults.
    """

    directory: Path
    port: int
    ring: KeyRing
    products: Sequence[Product]
    provider_url: str
    workers: int
    environment: dict[str, str]
    is_priced: bool = False
    has_documents: bool = False
    retention_s: int = 0


class SaleSystem(Protocol):
    """A shop under test. Always call `stop`, even if `start` fails."""

    def start(self, setup: Setup) -> None:
        """Start the shop and wait until it is ready to sell. Raises BenchError."""

    def cpu_seconds(self) -> Mapping[str, float]:
        """Return the CPU time of the shop's processes, by role."""

    def audit(self, sales: int) -> str:
        """Check that exactly `sales` orders are paid, and that they match the provider's charges.

        Returns a one-line summary. Raises BenchError on any mismatch.
        """

    def check(self) -> None:
        """Raise ProcessError if any of the shop's processes has exited."""

    def stop(self) -> None: ...


@runtime_checkable
class SupportsDocuments(Protocol):
    """A shop that issues invoices and sends emails after a sale."""

    def backlog(self) -> AbstractAsyncContextManager[Callable[[], Awaitable[int]]]:
        """Return a context manager that yields a function for counting pending invoices and emails."""
