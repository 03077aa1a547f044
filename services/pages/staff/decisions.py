"""The buttons that decide tax and invoicing with one click. Each fills a gap, and never replaces another choice."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from services.contracts.price_tables import PriceTables, StandardRated, TaxRate
from services.contracts.shop import SetupBody
from services.pages.presentation.wording import N_
from services.pages.serving.routing import Action
from services.pages.visitor.backend import MISSING_ETAG, Refusal
from services.pages.visitor.visit import Visit

TABLES_PATH: Final = "/v1/price-tables"


async def read_setup(visit: Visit, *, count_sold_out: bool = False) -> SetupBody:
    return await visit.orders.get("/v1/shop/setup", SetupBody, count_sold_out=None if count_sold_out else "false")


async def charge_no_tax(visit: Visit) -> None:
    tables, etag = await _read_tables(visit)
    if tables.tax_rates:
        raise Refusal("outdated_form", 409)
    await _write_tables(visit, replace(tables, charges_no_tax=True), etag)


async def use_zero_rate(visit: Visit) -> None:
    tables, etag = await _read_tables(visit)
    row = TaxRate(await _countries_without_rate(visit), visit.text("tax_class"), 0)
    await _write_tables(visit, replace(tables, tax_rates=(*tables.tax_rates, row)), etag)


async def use_standard_rate(visit: Visit) -> None:
    tables, etag = await _read_tables(visit)
    row = StandardRated(await _countries_without_rate(visit), visit.text("tax_class"))
    await _write_tables(visit, replace(tables, standard_rated=(*tables.standard_rated, row)), etag)


async def invoice_elsewhere(visit: Visit) -> None:
    await visit.orders.send("PUT", "/v1/shop/invoices-elsewhere")
    visit.flash(N_("Your changes have been saved."))


async def _countries_without_rate(visit: Visit) -> tuple[str, ...]:
    """Return the countries in which the form's tax class lacks a rate. Raises `Refusal` unless the form showed them."""
    countries = (await read_setup(visit)).decisions.missing_tax_rates.get(visit.text("tax_class"))
    if countries != tuple(visit.text("countries").split()):
        raise Refusal("outdated_form", 409)
    return countries


async def _read_tables(visit: Visit) -> tuple[PriceTables, str]:
    reply = await visit.orders.send("GET", TABLES_PATH)
    return reply.decoded(PriceTables), reply.headers["ETag"]


async def _write_tables(visit: Visit, tables: PriceTables, etag: str) -> None:
    headers = {"If-None-Match": "*"} if etag == MISSING_ETAG else {"If-Match": etag}
    await visit.orders.send("PUT", TABLES_PATH, tables, headers=headers)
    visit.flash(N_("Your changes have been saved."))


DECISION_ACTIONS: Final[dict[str, Action]] = {
    "no-tax": charge_no_tax,
    "zero-rate": use_zero_rate,
    "standard-rate": use_standard_rate,
    "invoices-elsewhere": invoice_elsewhere,
}
