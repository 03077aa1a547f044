"""Attention codes flag an order for staff review. Each distinct code remains until it is cleared."""

from __future__ import annotations

import json
from urllib.parse import parse_qsl

import pytest

import kvstore
from services.admin.audit.run import audit
from services.contracts.orders import HoldReason
from services.contracts.states import OrderState
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import ATTENTION_CODES_MAX, Attention, Order, attention_key, order_key
from services.orders.rules.draft import Draft
from tests.services.orders.staff.searching import Search
from tests.support.shop.shop import Person, Shop, problem


def full_order(order: Order) -> FullOrder:
    return FullOrder(order, 1, {}, {}, {}, {}, has_address=True)


@pytest.fixture
def draft() -> Draft:
    return Draft(full_order(Order(12, "n", 7, OrderState.CONFIRMED, "EUR", (), 5, 1)), 2)


def draft_writes(draft: Draft) -> dict[bytes, bytes | None]:
    """Return the draft's writes by key, with None for a deletion."""
    writes: dict[bytes, bytes | None] = {}
    for write in finalise(draft):
        if isinstance(write, kvstore.Put):
            writes[write.key] = write.value
        elif isinstance(write, kvstore.Delete):
            writes[write.start] = None
    return writes


def test_duplicate_attention_codes_are_ignored(draft: Draft) -> None:
    for code in ("refund_failed", "void_refused", "refund_failed", "void_refused"):
        draft.add_attention_code(code)
    assert draft.order.attention_codes == ("refund_failed", "void_refused")
    assert draft.order.events == 2
    assert draft_writes(draft)[attention_key(12)] == b"refund_failed void_refused"


def test_clearing_a_code_leaves_the_others(draft: Draft) -> None:
    for code in ("refund_failed", "void_refused", "late_capture"):
        draft.add_attention_code(code)
    draft.clear_flags("void_refused")
    assert draft.order.attention_codes == ("refund_failed", "late_capture")
    events = draft.order.events
    draft.clear_flags("void_refused", "contended")
    assert draft.order.events == events
    draft.add_attention_code("void_refused")  # a cleared code can be set again
    assert draft.order.attention_codes == ("refund_failed", "late_capture", "void_refused")
    after = Draft(full_order(draft.order), 3)
    after.clear_flags(*after.order.attention_codes)
    assert after.order.attention_codes == ()
    assert draft_writes(after)[attention_key(12)] is None


def test_codes_of_other_releases_keep_their_position(draft: Draft) -> None:
    draft.set(needs_attention="refund_failed from_next_release paid_twice")
    draft.hold(HoldReason.CHARGED_BACK)
    draft.flag_for_review(Attention.DISPUTE_WON)
    draft.clear_flags(Attention.PAID_TWICE)
    assert draft.order.attention == {Attention.REFUND_FAILED, Attention.DISPUTE_WON}
    assert draft.order.holds == {HoldReason.CHARGED_BACK}
    assert draft_writes(draft)[attention_key(12)] == b"refund_failed from_next_release charged_back dispute_won"


def test_oldest_codes_are_dropped_at_the_limit(draft: Draft) -> None:
    codes = [f"code_{number}" for number in range(ATTENTION_CODES_MAX + 3)]
    for code in codes:
        draft.add_attention_code(code)
    assert draft.order.attention_codes == tuple(codes[3:])
    for invalid_code in ("", "two codes"):
        with pytest.raises(AssertionError):
            draft.add_attention_code(invalid_code)


async def flagged_order(shop: Shop, buyer: Person, *codes: str) -> int:
    order_id: int = (await (await shop.order(buyer, {"cup": 1})).json())["id"]
    for code in codes:
        assert await OrderStore(shop.store).apply(order_id, lambda draft, code=code: draft.add_attention_code(code))  # type: ignore[misc]
    return order_id


async def test_staff_can_view_search_and_clear_attention_codes(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 9)
    two_codes = await flagged_order(shop, ada, "refund_failed", "void_refused")
    one_code = await flagged_order(shop, ada, "void_refused")
    legacy = await flagged_order(shop, ada)
    record = await shop.store.get(order_key(legacy))
    assert record is not None
    legacy_value = {**json.loads(record.value), "needs_attention": "late_capture"}  # the format of an earlier version
    entry = kvstore.Put(attention_key(legacy), b"late_capture")
    await shop.store.txn(success=[kvstore.Put(order_key(legacy), json.dumps(legacy_value).encode()), entry])
    unflagged = await flagged_order(shop, ada)

    async def details(order_id: int) -> tuple[str | None, list[str]]:
        response = await shop.orders.get(f"/v1/orders/{order_id}/details", headers=staff.headers)
        body = await response.json()
        return body["needs_attention"], body["attention_codes"]

    async def search(query: str) -> list[int]:
        return await Search(shop, staff)(limit=1, **dict(parse_qsl(query)))

    async def clear_codes(suffix: str, key: str | None = None) -> int:
        response = await shop.orders.post(
            f"/v1/orders/{two_codes}/attended{suffix}", headers=staff.command_headers(key)
        )
        return response.status

    assert await details(two_codes) == ("void_refused", ["refund_failed", "void_refused"])
    assert await details(legacy) == ("late_capture", ["late_capture"])
    assert await details(unflagged) == (None, [])
    assert await search("needs_attention=true") == [legacy, one_code, two_codes]
    assert await search("needs_attention=false") == [unflagged]
    assert await search("attention_code=void_refused") == [one_code, two_codes]
    assert await search("attention_code=refund_failed") == [two_codes]
    assert await search("attention_code=late_capture&state=pending_payment&sku=cup") == [legacy]
    assert await search("attention_code=refund") == await search("attention_code=contended") == []
    assert await search("attention_code=void_refused&needs_attention=true") == [one_code, two_codes]
    assert await search("attention_code=void_refused&needs_attention=false") == []
    # After one code is cleared, the other keeps the order flagged.
    assert await clear_codes("/void_refused", "k") == 200
    assert await details(two_codes) == ("refund_failed", ["refund_failed"])
    assert await search("attention_code=void_refused") == [one_code]
    assert await search("needs_attention=true") == [legacy, one_code, two_codes]
    await OrderStore(shop.store).apply(two_codes, lambda draft: draft.add_attention_code("void_refused"))
    assert await clear_codes("/void_refused", "k") == 200  # a replayed request does not clear a code that was set since
    assert await details(two_codes) == ("void_refused", ["refund_failed", "void_refused"])
    assert await clear_codes("/contended") == 200
    assert await details(two_codes) == ("void_refused", ["refund_failed", "void_refused"])
    report = await audit(shop.store)
    assert report.is_clean, report.violations
    # Clear all codes.
    assert await clear_codes("") == 200
    assert await details(two_codes) == (None, [])
    assert await search("needs_attention=true") == [legacy, one_code]
    assert await shop.store.get(attention_key(two_codes)) is None
    for person, suffix in ((ada, ""), (ada, "/void_refused")):
        response = await shop.orders.post(f"/v1/orders/{two_codes}/attended{suffix}", headers=person.command_headers())
        await problem(response, 403, "forbidden")
    for suffix in ("/Void", "/a%20b", "/" + "a" * 65):
        assert await clear_codes(suffix) == 404


async def test_attention_filter_requires_staff_and_a_well_formed_code(shop: Shop) -> None:
    ada = await shop.customer()
    staff = await shop.staff()
    response = await shop.orders.get("/v1/orders?attention_code=refund_failed", headers=ada.headers)
    await problem(response, 403, "forbidden")
    for invalid_code in ("", "Refund", "refund%20failed", "_", "a" * 65):
        response = await shop.orders.get(f"/v1/orders?attention_code={invalid_code}", headers=staff.headers)
        body = await problem(response, 400, "invalid_parameter")
        assert [error["pointer"] for error in body["errors"]] == ["/attention_code"]
