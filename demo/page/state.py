"""The state that the page `/demo` shows: nodes, a flash sale, and the refusals of its buttons."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

RefusalCode = Literal["unknown_node", "node_down", "would_lose_quorum", "sale_running"]
NodeRole = Literal["leader", "follower", "down"]
SaleState = Literal["preparing", "crowded", "selling", "paying", "checking", "done", "failed"]


class ControlRefused(Exception):
    """The button has done nothing. `code` says why."""

    def __init__(self, code: RefusalCode) -> None:
        super().__init__(code)
        self.code = code


class Node(Struct, frozen=True):
    """A node of the local cluster. `term` is the number of the newest election that it knows, or 0 if it is down."""

    name: str
    role: NodeRole
    term: int = 0


class Sale(Struct, frozen=True):
    """A flash sale, as far as it has come.

    - `units`: the stock at the start. `left`: the stock on hand, as it was read last.
    - `sold`, `paid`: units. In the state `done`, they are counted from the orders, which were read back.
    - `oversold`: units in these orders that were not taken from the stock. It is 0 until they are read back.
    - `buyers`: those who have come so far. `refused`: those of them who got nothing.
    - `retries`: requests that buyers had to retry.
    - `seconds`: the time since the first buyer came.
    - `stock`: pairs of a time (seconds since 1970) and the units that were left then, the oldest first.
    - `failure`: in the state `failed`, what went wrong, in English.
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
