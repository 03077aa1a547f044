"""All free text about a customer is encrypted at rest, included in exports, and removed on erasure."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts.addresses import AddressInput
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.records.orders import address_key
from services.orders.records.texts import FREE_TEXT_FIELDS, decrypt_strings
from services.shared.api.endpoints import Endpoint
from services.shared.auth.tokens import Role
from services.shared.store.idempotency import responses_prefix
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.work import jobs
from services.users.records import ERASED_ORDERS, User, user_key
from tests.services.orders.ordering import CUP
from tests.services.pages.browsing import ADDRESS as TYPED_ADDRESS
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

MARKER = "call-0171"


def test_every_free_text_field_of_order_commands_is_encrypted(endpoints: dict[str, Endpoint]) -> None:
    """If this fails for a new free-text field, add the field to `FREE_TEXT_FIELDS` and to the next test."""
    names = {
        field.name
        for endpoint in endpoints.values()
        if endpoint.path.startswith("/v1/orders/{id}/") and endpoint.body not in (None, AddressInput)
        for field in msgspec.structs.fields(endpoint.body)
        if "pattern=" in str(field.type) and "tuple" not in str(field.type)
    }
    names.remove("metadata")  # encrypted as a whole; see test_metadata_and_note.py
    names.remove("payment_reference")  # stored as the payment's `reference`
    # `Draft.seal` encrypts the name in a withdrawal, which test_withdrawals.py checks.
    assert names - {"name", "text", "token", "provider", "return_url", "code"} == set(FREE_TEXT_FIELDS) - {
        "cancel_reason"
    }


async def test_free_text_is_encrypted_exported_and_erased(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    admin = await pages.staff(Role.ADMIN)
    sent_texts = list[str]()
    buyer = paid_shop.buyer = await paid_shop.shop.register()

    async def send(order: dict[str, Any], path: str, *text_fields: str, **body: Any) -> None:
        sent_texts.extend(f'{MARKER} "{len(sent_texts) + index}" 茶' for index in range(len(text_fields)))
        body |= dict(zip(text_fields, sent_texts[len(sent_texts) - len(text_fields) :], strict=True))
        headers = paid_shop.staff.command_headers() | {"If-Match": "*"}
        for _ in range(2):  # the second response is an idempotent replay
            response = await paid_shop.shop.orders.post(
                f"/v1/orders/{order['id']}/{path}", json=body or None, headers=headers
            )
            response_text = await response.text()
            assert (response.status < 300, "u0001" in response_text) == (True, False), response_text

    cancelled = await paid_shop.place_order({"pot": 1})
    await send(cancelled, "cancel", "reason")
    order = await paid_shop.place_order({"cup": 6}, ADDRESS | {"line2": MARKER})
    await paid_shop.post_ok(buyer, f"/v1/orders/{order['id']}/payments", {"provider": "bank_transfer"})
    await paid_shop.wait_for_payment(order, "requires_action")
    await send(order, "payments/1/mark-paid", "reference", amount=order["total"])
    await send(order, "notes", "text")
    await send(order, "ship-to", **ADDRESS | {"line2": MARKER})
    await send(order, "shipments", "carrier", "tracking", lines=[{"sku": "cup", "quantity": 4}])
    await send(order, "shipments/1/lose", "reason", lines=CUP)
    await send(order, "shipments/1/deliver")
    await send(order, "shipments", "carrier", "tracking", lines=CUP)
    await send(order, "shipments/2/take-back", "reason", restocked=CUP)
    await send(order, "cancel-lines", "reason", lines=[{"sku": "cup", "quantity": 3}])
    await send(order, "refunds", "reason", amount=1, in_addition=True)
    await send(order, "grants/1/pay", "note", via="outside")  # an outstanding refund would block erasure
    await send(order, "grants/2/withdraw", "note")
    await send(order, "returns", "reason", lines=CUP)
    await send(order, "returns/1/reject", "note")
    await send(order, "returns", "reason", lines=CUP)
    await send(order, "returns/2/approve", "note")

    stored = b"\n".join([record.key + record.value async for record in pages.store.scan(prefix=b"")])
    assert MARKER.encode() not in stored
    # Some texts are stored more than once.
    assert (await decrypt_strings(pages.store, stored)).count(MARKER.encode()) > len(sent_texts)
    await (await admin.open(f"/staff/customers/{buyer.id}")).submit("export")
    exported = json.dumps(json.loads(admin.html), ensure_ascii=False)
    assert [text for text in [*sent_texts, MARKER] if json.dumps(text, ensure_ascii=False) not in exported] == []
    assert (
        await paid_shop.shop.orders.get(f"/v1/order-exports?user_id={buyer.id}", headers=paid_shop.staff.headers)
    ).status == 403

    await (await admin.open(f"/staff/customers/{buyer.id}")).submit("erase", {"password": "not mine"}, 403)
    await admin.submit("erase", {"password": PASSWORD})
    # Skip the ten-minute delay.
    job = jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, str(buyer.id), by_ms=now_ms() + 60_000)
    await pages.store.txn(success=[job])

    async def is_done() -> bool:
        return await pages.store.get(job.key) is None

    await until(is_done, PATIENCE_S, "the orders to be erased", poll_s=0.02)
    await send(order, "returns/2/close", "note")  # text entered after erasure
    stored = b"\n".join([record.value async for record in pages.store.scan(prefix=b"")])
    assert MARKER.encode() not in await decrypt_strings(pages.store, stored)
    async for response in pages.store.scan(prefix=responses_prefix(Service.ORDERS)):
        body = json.dumps(json.loads(response.value).get("body", {})).encode()
        assert MARKER.encode() not in await personal_data(pages.store, Service.ORDERS).open_json(body)
    assert MARKER not in json.dumps(
        await paid_shop.get(f"/v1/order-exports?user_id={buyer.id}", await paid_shop.shop.admin())
    )
    log = await paid_shop.shop.users.get(
        f"/v1/audit?user={buyer.id}", headers=(await paid_shop.shop.register(Role.ADMIN)).account_headers
    )
    admin_actions = {entry["action"] for entry in (await log.json())["data"] if entry["actor"] != buyer.id}
    assert admin_actions == {"exported", "erased"}


async def test_admin_can_export_and_erase_a_guest(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.orders.privacy.export._ADDRESSES_PER_SCAN", 1)
    admin = await pages.staff(Role.ADMIN)
    paths = list[str]()
    for email, is_cancelled in (("Ada@example.com", True), ("bob@example.com", True), ("ada@example.com", False)):
        guest = await pages.guest_with_paid_order(email)
        paths.append(guest.url.path)
        if is_cancelled:
            await guest.submit("cancel", {"reason": MARKER})
            await guest.wait_for_text("Order cancelled")

    async def exported_reasons(email: str) -> list[str | None]:
        await (await admin.open("/staff/customers")).submit("export-guest", {"email": email})
        return [entry["order"]["cancel_reason"] for entry in json.loads(admin.html)["orders"]]

    assert await exported_reasons("ADA@example.com") == [MARKER, None]
    assert "guest-orders.json" in (admin.headers or {})["Content-Disposition"]
    await admin.open("/staff/customers")
    await admin.submit("erase-guest", {"email": "ada@example.com", "password": "x"}, 403)
    assert await exported_reasons("ada@example.com") == [MARKER, None]
    await admin.open("/staff/customers")
    await admin.submit("erase-guest", {"email": "ada@example.com", "password": PASSWORD})
    assert len((await pages.store.range(prefix=ERASED_ORDERS)).records) == 2
    assert "personal data erased: 1. Still open or awaiting a refund: 1 (" in admin.text()
    assert (await pages.paid_shop.post(pages.paid_shop.staff, f"/v1{paths[0]}/notes", {"text": MARKER})).status == 409
    assert (await exported_reasons("ada@example.com"), await exported_reasons("bob@example.com")) == ([None], [MARKER])


async def test_damaged_address_does_not_block_requests_of_other_guests(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    await pages.guest_with_paid_order("ada@example.com")
    await pages.store.put(address_key(1), b"damaged")
    await (await admin.open("/staff/customers")).submit("export-guest", {"email": "ada@example.com"})
    await pages.store.delete(address_key(1))
    assert len(json.loads(admin.html)["orders"]) == 1


async def test_proof_of_delivery_survives_erasure_and_shows_its_expiry(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    guest = await pages.guest_with_paid_order("ada@example.com")
    path = guest.url.path
    paid_shop = pages.paid_shop
    await paid_shop.post_ok(
        paid_shop.staff, f"/v1{path}/shipments", {"lines": CUP, "carrier": "Post", "tracking": MARKER}
    )
    await paid_shop.post_ok(paid_shop.staff, f"/v1{path}/shipments/1/deliver")
    assert "deleted 180 days after delivery" in (await guest.open(path)).html
    await guest.submit("erase")
    for page in (guest, await admin.open(f"/staff{path}")):
        assert ("They will be deleted on" in page.text(), MARKER in page.html, "ada@" in page.html) == (
            True,
            False,
            False,
        )
    assert f"Post · {MARKER}" in (await admin.open(f"/staff{path}/proof")).text()


async def test_guest_cannot_be_erased_until_manual_refund_is_sent(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    staff = await pages.staff()
    await guest.submit("order", {**TYPED_ADDRESS, "email": "ada@example.com", "way": "bank_transfer"})
    path = guest.url.path
    await guest.wait_for_text("IBAN")
    await guest.submit("cancel")
    await guest.wait_for_text("Order cancelled")
    await (await staff.open(f"/staff{path}")).submit("mark-paid-1", {"reference": "statement 7"})
    await staff.wait_for_text("Refund the customer manually")
    assert "Not sent yet" in staff.text("#grant-1")
    assert "Refund 1 · Not sent yet" in staff.text("#story")
    assert "Processing" not in staff.text("#story")
    await (await guest.open(path)).submit("erase", status=409)
    assert "try again once it has been paid" in guest.text()
    await staff.submit("settle-1")
    await (await guest.open(path)).submit("erase")
    assert "ada@example.com" not in guest.text()


@pytest.mark.parametrize("is_verified", [True, False])
async def test_account_data_includes_guest_orders_only_if_email_is_verified(pages: Pages, is_verified: bool) -> None:
    admin = await pages.staff(Role.ADMIN)
    email = "ada@example.com"
    guest = await pages.guest_with_paid_order(email)
    await guest.submit("cancel", {"reason": MARKER})
    await guest.wait_for_text("Order cancelled")
    ada = await (await pages.customer(email)).open("/account/settings")
    user_id = int(ada.fields("profile")["author"].partition(":")[2])
    personal = personal_data(pages.store, Service.USERS)
    stored = await pages.store.get(user_key(user_id))
    assert stored is not None
    user = msgspec.structs.replace(await personal.decode(User, stored.value), is_email_verified=is_verified)
    await pages.store.put(stored.key, await personal.encode(user, user_id))

    await (await admin.open(f"/staff/customers/{user_id}")).submit("export")
    assert (MARKER in admin.html) == is_verified
    await (await admin.open()).submit("erase", {"password": PASSWORD})
    await (await admin.open("/staff/customers")).submit("export-guest", {"email": email})
    assert (MARKER in admin.html) != is_verified
