"""State displayed on the `/demo` page."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

RefusalCode = Literal[
    "unknown_node", "node_down", "node_not_stopped", "would_lose_quorum", "still_loading", "sale_running", "no_leader"
]
NodeState = Literal[
    "leader", "follower", "leaderless", "joining", "learner", "stopped", "paused", "restarting", "unavailable"
]
SaleState = Literal["preparing", "crowded", "selling", "paying", "checking", "done", "failed"]


class ControlRefused(Exception):
    """A demo action was rejected and had no effect."""

    def __init__(self, code: RefusalCode) -> None:
        super().__init__(code)
        self.code = code


class Node(Struct, frozen=True):
    """A node of the local cluster. `term` is its current Raft term, or 0 if it does not respond."""

    name: str
    state: NodeState
    term: int
    is_voter: bool
    is_supervised: bool

    @property
    def is_up(self) -> bool:
        return self.state in ("leader", "follower", "leaderless", "learner")

    @property
    def is_running(self) -> bool:
        """Whether it can take part in an election. After a start, it may need a leader to verify our access key."""
        return self.is_up or (self.is_supervised and self.state == "unavailable")


class Sale(Struct, frozen=True):
    """The progress of a flash sale.

    - `units`, `left`: the initial stock, and the latest stock on hand.
    - `sold`, `paid`: unit counts. Once the orders have been read back, they are computed from the orders.
    - `oversold`: units ordered but not deducted from stock.
    - `buyers`, `refused`, `waiting`: buyers so far, how many found the product sold out, and how many await an answer.
    - `retries`: requests that buyers had to retry.
    - `seconds`: time since the first buyer arrived.
    - `stock`: (Unix time, units left) samples, oldest first.
    - `failure`: an untranslated error message, in the `failed` state.

    A figure is None while it is unknown: the stock while it cannot be read, and `oversold` unless the check has run.
    """

    sku: str = ""
    state: SaleState = "preparing"
    units: int = 0
    left: int | None = None
    sold: int | None = None
    paid: int | None = None
    refused: int = 0
    oversold: int | None = None
    buyers: int = 0
    waiting: int = 0
    retries: int = 0
    seconds: float = 0.0
    stock: list[tuple[float, int | None]] = []
    failure: str = ""

    @property
    def is_over(self) -> bool:
        return self.state in ("done", "failed")

    def without_stock(self) -> Sale:
        return replace(self, left=None, sold=None, paid=None)

    def aborted(self, failure: str) -> Sale:
        """Return the sale as failed. Its stock is unknown, because orders in flight may still be placed."""
        return replace(self.without_stock(), state="failed", failure=failure)
