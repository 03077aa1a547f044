from __future__ import annotations

import asyncio
from typing import Any

import pytest

from services.admin.audit.run import audit
from services.orders.records.orders import NOTES, Note, note_key
from services.orders.staff.notes import NOTES_MAX
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, PersonalData, erased_key, personal_data
from tests.services.auditing import read_audit_log
from tests.services.orders.erasure import run_erasure
from tests.services.orders.ordering import order_path, place_guest_order
from tests.services.users.erasure import dump_store
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop, problem

TEXT = "Mrs Lovelace called.\nShe is in hospital until May."


async def test_notes_are_visible_to_staff_but_not_to_the_customer(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    colleague = await paid_shop.shop.staff()
    path = f"{order_path(order)}/notes"
    orders = paid_shop.shop.orders

    async def customer_view() -> list[Any]:
        response = await orders.get(order_path(order), headers=paid_shop.buyer.headers)
        return [response.headers["ETag"], await response.json(), await paid_shop.event_types(order)]

    before = await customer_view()
    headers = paid_shop.staff.command_headers()
    assert await paid_shop.get(path, paid_shop.staff) == []
    responses = [await orders.post(path, json={"text": TEXT}, headers=headers) for _ in range(2)]
    assert [response.status for response in responses] == [201, 201]
    first, repeated = [await response.json() for response in responses]
    assert (
        first
        == repeated
        == {"number": 1, "text": TEXT, "user_id": paid_shop.staff.id, "created_at": first["created_at"]}
    )
    concurrent = await asyncio.gather(*(paid_shop.post_ok(colleague, path, {"text": text}) for text in "abc"))
    assert await paid_shop.get(path, colleague) == [first, *sorted(concurrent, key=lambda note: note["number"])]
    assert await customer_view() == before
    await problem(await orders.get(path, headers=paid_shop.buyer.headers), 403, "forbidden")
    await problem(await paid_shop.post(paid_shop.buyer, path, {"text": "mine"}), 403, "forbidden")
    await problem(await orders.get("/v1/orders/1/notes", headers=colleague.headers), 404, "not_found")
    await problem(await paid_shop.post(colleague, "/v1/orders/1/notes", {"text": "a"}), 404, "not_found")
    assert b"lovelace" not in (await dump_store(paid_shop.shop)).lower()


async def test_audit_log_records_note_access_but_not_the_text(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 1)
    path = order_path(await (await shop.order(ada, {"cup": 1})).json()) + "/notes"
    assert (await shop.orders.get(path, headers=staff.headers)).status == 200  # no notes yet, so not audited
    assert (await shop.orders.post(path, json={"text": TEXT}, headers=staff.command_headers())).status == 201
    assert (await shop.orders.get(path, headers=staff.headers)).status == 200
    entries = await read_audit_log(shop, await shop.admin(), about=f"users/{ada.id}")
    assert sorted(entry["action"] for entry in entries) == ["add_note", "list_notes"]
    assert "Lovelace" not in str(entries)


async def test_note_text_is_validated_and_note_count_is_limited(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    store = paid_shop.shop.store
    path = f"{order_path(order)}/notes"
    longest = "\U0001f600" * 2000
    for text in ("", " \n", "a\r\nb", "a\x00", "a\u202eb", longest + "a"):
        await problem(await paid_shop.post(paid_shop.staff, path, {"text": text}), 422, "invalid_body")
    for number in range(1, NOTES_MAX):
        value = await personal_data(store, Service.ORDERS).encode(Note(order["id"], number, longest, 1, 1), SHOP)
        await store.put(note_key(order["id"], number), value)
    assert (await paid_shop.post_ok(paid_shop.staff, path, {"text": longest}))["number"] == NOTES_MAX
    await problem(await paid_shop.post(paid_shop.staff, path, {"text": "one more"}), 409, "too_many_notes")
    assert [note["text"] for note in await paid_shop.get(path, paid_shop.staff)] == [longest] * NOTES_MAX


async def test_notes_are_erased_with_the_customers_account(paid_shop: PaidShop) -> None:
    pending = await paid_shop.place_order()
    cancelled = await paid_shop.place_order()
    await paid_shop.post_ok(paid_shop.buyer, f"{order_path(cancelled)}/cancel", {"reason": "no"})
    unrelated = await (await paid_shop.shop.order(await paid_shop.shop.customer(), {"cup": 1})).json()
    for order in (pending, pending, cancelled, unrelated):
        await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/notes", {"text": TEXT})
    await paid_shop.shop.store.put(erased_key(Service.ORDERS, paid_shop.buyer.id), b"{}")
    await run_erasure(paid_shop)
    remaining = await paid_shop.shop.store.range(prefix=NOTES)
    assert [record.key for record in remaining.records] == [note_key(unrelated["id"], 1)]
    await problem(
        await paid_shop.post(paid_shop.staff, f"{order_path(cancelled)}/notes", {"text": TEXT}), 409, "customer_erased"
    )
    assert (await audit(paid_shop.shop.store)).is_clean


async def test_note_is_rejected_if_the_customer_is_erased_concurrently(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = await paid_shop.place_order()
    encode = PersonalData.encode

    async def erase_then_encode(self: PersonalData, record: Any, owner: int) -> bytes:
        await paid_shop.shop.store.put(erased_key(Service.ORDERS, paid_shop.buyer.id), b"{}")
        return await encode(self, record, owner)

    monkeypatch.setattr(PersonalData, "encode", erase_then_encode)
    await problem(
        await paid_shop.post(paid_shop.staff, f"{order_path(order)}/notes", {"text": TEXT}), 409, "customer_erased"
    )
    assert not (await paid_shop.shop.store.range(prefix=NOTES)).records


async def test_note_is_rejected_if_a_guests_contact_is_erased_concurrently(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = await place_guest_order(paid_shop)
    encode = PersonalData.encode
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {})

    async def erase_then_encode(self: PersonalData, record: Any, owner: int) -> bytes:
        if isinstance(record, Note):
            await paid_shop.post_ok(paid_shop.buyer, f"{path}/erase-contact")
        return await encode(self, record, owner)

    monkeypatch.setattr(PersonalData, "encode", erase_then_encode)
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/notes", {"text": TEXT}), 409, "customer_erased")
    assert not (await paid_shop.shop.store.range(prefix=NOTES)).records
