"""Damages to the addresses of erased customers' orders, and to notes."""

from __future__ import annotations

from tests.services.helpers.damages import Damaged, damage


@damage("erased_address")
async def an_erased_customers_order_still_says_where_it_went(it: Damaged) -> str:
    return await it.set(it.order("returned"), forget_by_ms=1)


@damage("erased_address")
async def no_job_takes_an_erased_customers_address(it: Damaged) -> str:
    return await it.set(it.order("lines cancelled"), forget_by_ms=1)


@damage("erased_notes")
async def a_note_about_an_erased_customer(it: Damaged) -> str:
    order = await it.read(it.order("returned"))
    await it.put(f"erased-user/{order['user_id']}", b"{}")
    return it.part("order-note", "returned")


@damage("orphan")
async def a_note_on_no_order(it: Damaged) -> str:
    await it.put("order-note/9/000001", {**await it.read(it.part("order-note", "returned")), "order_id": 9})
    return "order-note/9/000001"


@damage("record_key")
async def a_note_under_another_number(it: Damaged) -> str:
    return await it.set(it.part("order-note", "returned"), number=2)
