"""State displayed on the `/demo` page."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

RefusalCode = Literal["unknown_node", "node_down", "would_lose_quorum", "sale_running"]
NodeRole = Literal["leader", "follower", "down"]
SaleState = Literal["preparing", "crowded", "selling", "paying", "checking", "done", "failed"]


class ControlRefused(Exception):
    """A demo action was rejected and had no effect."""

    def __init__(self, code: RefusalCode) -> None:
        super().__init__(code)
        self.code = code


class Node(Struct, frozen=True):
    """A node of the local cluster. `term` is its current Raft term, or 0 if it is down."""

    name: str
    role: NodeRole
    term: int = 0
    is_supervised: bool = True


class Sale(Struct, frozen=True):
    """The progress of a flash sale.

    - `units`, `left`: the initial stock, and the latest stock on hand.
    - `sold`, `paid`: unit counts. In the `done` state they are computed from the orders.
    - `oversold`: units ordered but not deducted from stock. 0 until the orders have been read back.
    - `buyers`, `refused`: buyers so far, and how many of them found the product sold out.
    - `retries`: requests that buyers had to retry.
    - `seconds`: time since the first buyer arrived.
    - `stock`: (Unix time, units left) samples, oldest first.
    - `failure`: an untranslated error message, in the `failed` state.
    """

    sku: str = ""
    state: SaleState = "preparing"
    units: int = 0
    left: int = 0
    sold: int = 0
    paid: int = 0
    refused: int = 0
    oversold: int = 0
    buyers: int = 0
    retries: int = 0
    seconds: float = 0.0
    stock: list[tuple[float, int]] = []
    failure: str = ""

    @property
    def is_over(self) -> bool:
        return self.state in ("done", "failed")
