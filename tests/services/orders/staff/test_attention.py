"""Attention codes flag an order for staff review. Each distinct code remains until it is cleared."""

from __future__ import annotations

import json

import pytest

import kvstore
from services.admin.audit.run import audit
from services.contracts.states import OrderState
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import Order, attention_key, order_key
from services.orders.rules.draft import ATTENTION_CODES_MAX, Draft, FullOrder
from tests.support.shop.shop import Person, Shop, problem


def full_order(order: Order) -> FullOrder:
    return FullOrder(order, 1, {}, {}, {}, {}, has_address=True)


@pytest.fixture
def draft() -> Draft:
    return Draft(full_order(Order(12, "n", 7, OrderState.CONFIRMED, "EUR", (), 5, 1)), 2)


def written(draft: Draft) -> dict[bytes, bytes | None]:
    """Return the draft's writes by key, with None for a deletion."""
    found: dict[bytes, bytes | None] = {}
    for write in draft.operations():
        if isinstance(write, kvstore.Put):
            found[write.key] = write.value
        elif isinstance(write, kvstore.Delete):
            found[write.start] = None
    return found


def test_each_reason_for_attention_is_kept_once(draft: Draft) -> None:
    for code in ("refund_failed", "void_refused", "refund_failed", "void_refused"):
        draft.flag_for_review(code)
    assert draft.order.attention_codes == ("refund_failed", "void_refused")
    assert draft.order.events == 2
    assert written(draft)[attention_key(12)] == b"refund_failed void_refused"


def test_only_the_reason_that_was_dealt_with_is_removed(draft: Draft) -> None:
    for code in ("refund_failed", "void_refused", "late_capture"):
        draft.flag_for_review(code)
    draft.clear_flags("void_refused")
    assert draft.order.attention_codes == ("refund_failed", "late_capture")
    events = draft.order.events
    draft.clear_flags("void_refused", "contended")
    assert draft.order.events == events
    draft.flag_for_review("void_refused")  # a cleared code can be set again
    assert draft.order.attention_codes == ("refund_failed", "late_capture", "void_refused")
    after = Draft(full_order(draft.order), 3)
    after.clear_flags(*after.order.attention_codes)
    assert after.order.attention_codes == ()
    assert written(after)[attention_key(12)] is None


def test_the_number_of_reasons_is_bounded_and_the_newest_stays(draft: Draft) -> None:
    codes = [f"code_{number}" for number in range(ATTENTION_CODES_MAX + 3)]
    for code in codes:
        draft.flag_for_review(code)
    assert draft.order.attention_codes == tuple(codes[3:])
    for no_code in ("", "two codes"):
        with pytest.raises(AssertionError):
            draft.flag_for_review(no_code)


# --- over HTTP --------------------------------------------------------------------------------------------------------


async def order_with(shop: Shop, buyer: Person, *codes: str) -> int:
    order_id: int = (await (await shop.order(buyer, {"cup": 1})).json())["id"]
    for code in codes:
        assert await OrderStore(shop.store).apply(order_id, lambda draft, code=code: draft.flag_for_review(code))  # type: ignore[misc]
    return order_id


async def test_staff_can_see_search_and_remove_reasons_for_attention(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 9)
    both = await order_with(shop, ada, "refund_failed", "void_refused")
    one = await order_with(shop, ada, "void_refused")
    old = await order_with(shop, ada)
    record = await shop.store.get(order_key(old))
    assert record is not None
    before = {**json.loads(record.value), "needs_attention": "late_capture"}  # the format of an earlier version
    entry = kvstore.Put(attention_key(old), b"late_capture")
    await shop.store.txn(success=[kvstore.Put(order_key(old), json.dumps(before).encode()), entry])
    none = await order_with(shop, ada)

    async def details(order_id: int) -> tuple[str | None, list[str]]:
        response = await shop.orders.get(f"/v1/orders/{order_id}/details", headers=staff.headers)
        found = await response.json()
        return found["needs_attention"], found["attention_codes"]

    async def found(query: str) -> list[int]:
        ids: list[int] = []
        cursor = ""
        while True:
            response = await shop.orders.get(f"/v1/orders?limit=1&{query}{cursor}", headers=staff.headers)
            page = await response.json()
            ids += [order["id"] for order in page["data"]]
            if not page["has_more"]:
                return ids
            cursor = f"&starting_after={page['next_cursor']}"

    async def say(tail: str, key: str | None = None) -> int:
        response = await shop.orders.post(f"/v1/orders/{both}/attended{tail}", headers=staff.once(key))
        return response.status

    assert await details(both) == ("void_refused", ["refund_failed", "void_refused"])
    assert await details(old) == ("late_capture", ["late_capture"])
    assert await details(none) == (None, [])
    assert await found("needs_attention=true") == [old, one, both]
    assert await found("needs_attention=false") == [none]
    assert await found("attention_code=void_refused") == [one, both]
    assert await found("attention_code=refund_failed") == [both]
    assert await found("attention_code=late_capture&state=pending_payment&sku=cup") == [old]
    assert await found("attention_code=refund") == await found("attention_code=contended") == []
    assert await found("attention_code=void_refused&needs_attention=true") == [one, both]
    assert await found("attention_code=void_refused&needs_attention=false") == []
    # After one code is cleared, the other keeps the order flagged.
    assert await say("/void_refused", "k") == 200
    assert await details(both) == ("refund_failed", ["refund_failed"])
    assert await found("attention_code=void_refused") == [one]
    assert await found("needs_attention=true") == [old, one, both]
    await OrderStore(shop.store).apply(both, lambda draft: draft.flag_for_review("void_refused"))
    assert await say("/void_refused", "k") == 200  # a replayed request does not clear a code that was set since
    assert await details(both) == ("void_refused", ["refund_failed", "void_refused"])
    assert await say("/contended") == 200
    assert await details(both) == ("void_refused", ["refund_failed", "void_refused"])
    report = await audit(shop.store)
    assert report.is_clean, report.violations
    # Clear all codes.
    assert await say("") == 200
    assert await details(both) == (None, [])
    assert await found("needs_attention=true") == [old, one]
    assert await shop.store.get(attention_key(both)) is None
    for who, tail in ((ada, ""), (ada, "/void_refused")):
        response = await shop.orders.post(f"/v1/orders/{both}/attended{tail}", headers=who.once())
        await problem(response, 403, "forbidden")
    for tail in ("/Void", "/a%20b", "/" + "a" * 65):
        assert await say(tail) == 404


async def test_only_staff_can_use_reasons_and_unknown_ones_are_refused(shop: Shop) -> None:
    ada, staff = await shop.customer(), await shop.staff()
    response = await shop.orders.get("/v1/orders?attention_code=refund_failed", headers=ada.headers)
    await problem(response, 403, "forbidden")
    for wrong in ("", "Refund", "refund%20failed", "_", "a" * 65):
        response = await shop.orders.get(f"/v1/orders?attention_code={wrong}", headers=staff.headers)
        found = await problem(response, 400, "invalid_parameter")
        assert [error["pointer"] for error in found["errors"]] == ["/attention_code"]
