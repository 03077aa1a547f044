"""The interface of a shop under `python -m bench sale`, ours or a peer's."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol, runtime_checkable

from msgspec import Struct

from services.users.authentication.signing_keys import KeyRing

COUPON = "BENCH"


class Product(Struct, frozen=True):
    """`price` is in minor units of `websystem.CURRENCY`. A new shop has `websystem.STOCK` units of each product."""

    sku: str
    name: str
    price: int


class Setup(Struct, frozen=True, kw_only=True):
    """The settings with which a shop starts.

    - `directory` is for its data. It is empty, or has the data of an aged shop.
    - `port` is where it listens on 127.0.0.1, for buyers and for the provider's webhooks.
    - `ring` has the key that signs the buyers' tokens.
    - `environment` is added to that of its processes. It has the provider's secrets.
    - `is_priced`: it charges tax and shipping, and has the coupon `COUPON`. Only our shop can do that.
    - `has_documents`: it writes an invoice and sends an email for each sale. Only a `WithDocuments` can do that.
    - `retention_s`: it deletes MVCC history, idempotency records and events after this time. 0: the usual times.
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
    """Call `start` first and `stop` last, even if `start` fails."""

    def start(self, setup: Setup) -> None:
        """Return when the shop is ready to sell. Raises BenchError."""

    def cpu_seconds(self) -> Mapping[str, float]:
        """Return the CPU time of its processes, by their role."""

    def audit(self, sales: int) -> str:
        """Check that the shop has exactly this many paid orders, and that the provider's books agree. Return one line
        on what was checked. Raises BenchError."""

    def check(self) -> None:
        """Raise BenchError if one of its processes has ended."""

    def stop(self) -> None: ...


@runtime_checkable
class WithDocuments(Protocol):
    """A shop that writes invoices and sends emails after a sale."""

    def backlog(self) -> AbstractAsyncContextManager[Callable[[], Awaitable[int]]]:
        """Return a context with a function that counts the invoices and emails that are still to be done."""
