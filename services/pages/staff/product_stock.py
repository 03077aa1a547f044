"""Stock in the product editor: its levels, adjustments and counts, and the stock of variants that are removed."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from services.contracts.orders import OrderListBody
from services.contracts.states import OrderState
from services.pages.presentation.wording import N_
from services.pages.shop.cart import sku_path
from services.pages.staff.product_form import ProductForm, Row
from services.pages.visitor.backend import Refusal, invalid_field
from services.pages.visitor.visit import Visit

_SKUS_PER_REQUEST: Final = 5  # an encoded SKU can exceed 500 bytes, and the request line is limited to 8 KB


class Stock(Struct, frozen=True):
    sku: str
    on_hand: int
    reserved: int
    allocated: int

    @property
    def on_shelf(self) -> int:
        """The units that a count should find. Shipments, restocks and adjustments change this, but orders do not."""
        return self.on_hand + self.reserved + self.allocated


class Removal(Struct, frozen=True):
    """A removal that staff must confirm by ticking `checkbox`, whose name changes if the shelf's contents do."""

    sku: str
    available: int
    has_open_orders: bool
    checkbox: str


async def read_stock(visit: Visit, skus: Sequence[str]) -> dict[str, Stock]:
    escaped = [sku.replace("%", "%25").replace(",", "%2C") for sku in skus]
    batches = (",".join(escaped[start : start + _SKUS_PER_REQUEST]) for start in range(0, len(skus), _SKUS_PER_REQUEST))
    levels = await asyncio.gather(*(visit.orders.get("/v1/stock", list[Stock], skus=batch) for batch in batches))
    return {level.sku: level for batch in levels for level in batch}


async def check_removals(visit: Visit, form: ProductForm) -> None:
    """Raise `Refusal` if the form renames a SKU in stock, or removes one that is in use without a confirmation."""
    stock = await read_stock(visit, list(form.removed_skus.values()))
    removals = []
    for key, sku in form.removed_skus.items():
        level = stock[sku]
        has_held_units = bool(level.reserved or level.allocated)
        if f"remove{key}" not in visit.form and (level.on_hand or has_held_units):
            visit.form[f"sku{key}"] = sku  # the field is now read-only
            raise invalid_field(f"sku{key}", "sku_in_stock")
        has_open_orders = has_held_units or await _has_open_orders(visit, sku)
        if level.on_hand > 0 or has_open_orders:
            removals.append(Removal(sku, max(0, level.on_hand), has_open_orders, f"confirm{key}-{level.on_shelf}"))
    if any(removal.checkbox not in visit.form for removal in removals):
        raise Refusal("removal_unconfirmed", 409, values={"removals": removals})


async def _has_open_orders(visit: Visit, sku: str) -> bool:
    """Search the orders, because unreserved orders and those for untracked variants hold no stock."""
    for state in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED):
        if (await visit.orders.get("/v1/staff-orders", OrderListBody, sku=sku, state=state.value, limit=1)).data:
            return True
    return False


async def adjust_existing_stock(visit: Visit, rows: list[Row], stock_key: str) -> None:
    """Adjust the stock of existing variants, and rotate the form's `stock_key` once the outcome is known.

    An outdated count is dropped from the form, so that saving again cannot apply it. Raises `Refusal`.
    """
    next_key = hashlib.sha256(stock_key.encode()).hexdigest()[:32]  # deterministic, so duplicate submissions agree
    outdated_fields = []
    for row in rows:
        try:
            await adjust_stock(visit, row, stock_key)
            visit.flash(N_("Inventory adjustment saved. Do not enter it again."))
        except Refusal as refusal:
            if refusal.code in ("insufficient_stock", "stock_too_large", "idempotency_key_reused"):
                visit.form["stock_key"] = next_key
            if refusal.code != "stock_changed":
                raise
            outdated_fields.append(f"on_shelf{row.key}")
    visit.form["stock_key"] = next_key
    for name in outdated_fields:
        del visit.form[name]
    if outdated_fields:
        errors = tuple(invalid_field(name, "stock_changed").errors[0] for name in outdated_fields)
        raise Refusal("stock_changed", 409, errors=errors)


async def adjust_stock(visit: Visit, row: Row, stock_key: str) -> None:
    reason = visit.text("reason") or visit.reader.text(N_("Manual adjustment"))
    body: dict[str, object]
    if row.on_shelf is None:
        field = "delta"
        path = f"{sku_path(row.variant.sku)}/stock"
        body = {"delta": row.delta}
    else:
        field = "on_shelf"
        path = "/v1/stock/counts"
        body = {"counts": [{"sku": row.variant.sku, "on_shelf": row.on_shelf, "expected": row.expected_on_shelf}]}
    headers = {"Idempotency-Key": f"{stock_key}-stock{row.key}"}
    try:
        await visit.orders.send("POST", path, body | {"reason": reason}, headers=headers)
    except Refusal as refusal:
        if any(error.pointer in ("/delta", "/counts/0/on_shelf") for error in refusal.errors):
            refusal.errors = invalid_field(field + row.key, "invalid_value").errors
        if refusal.code == "idempotency_key_reused":  # an earlier submission already adjusted this stock
            del visit.form[field + row.key]
        raise
    del visit.form[field + row.key]
