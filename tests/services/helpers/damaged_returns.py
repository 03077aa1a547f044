"""Damages to the index of open returns."""

from __future__ import annotations

from tests.services.helpers.damages import LARGEST, Damaged, damage


@damage("return_index")
async def a_return_that_nobody_sees(it: Damaged) -> str:
    return await it.delete(f"open-return/decision/{LARGEST - it.orders['returned']:016d}")


@damage("return_index")
async def goods_are_awaited_before_the_decision(it: Damaged) -> str:
    key = f"open-return/goods/{LARGEST - it.orders['returned']:016d}"
    await it.put(key, b"")
    return key


@damage("return_index")
async def an_open_return_of_an_order_without_returns(it: Damaged) -> str:
    key = f"open-return/decision/{LARGEST - it.orders['placed']:016d}"
    await it.put(key, b"")
    return key
