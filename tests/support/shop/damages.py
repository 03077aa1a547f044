"""Ways to corrupt a store or the provider's ledger, for testing the auditor.

Each function is registered under the code of the check that must detect it, and returns the key that the check must
report.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

import kvstore
from services.admin.audit.between_services import DELIVERY_TIMEOUT_MS
from services.admin.audit.run import Report, audit
from services.orders.providers.provider import Charge, ChargeEntry, RefundEntry
from services.orders.records.orders import ADDRESSES
from services.orders.records.products import category_key, product_key
from services.shared.store.ids import now_ms, order_number
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from services.users.records import EVENTS, ErasedUser, encode
from tests.support.shop.busy_shop import FixedBooks, Snapshot

ID_MAX: Final = 2**53 - 1


class DamagedShop:
    """An initially consistent store and provider ledger, with helpers for corrupting them."""

    def __init__(self, store: kvstore.Client, snapshot: Snapshot) -> None:
        self.store = store
        self.orders = snapshot.orders
        self.charges = list(snapshot.charges)
        self.refunds = list(snapshot.refunds)

    async def read(self, key: str) -> dict[str, Any]:
        record = await self.store.get(key.encode())
        assert record is not None, key
        fields: dict[str, Any] = json.loads(record.value)
        return fields

    async def set(self, key: str, **fields: Any) -> str:
        await self.put(key, {**await self.read(key), **fields})
        return key

    async def put(self, key: str, value: object) -> None:
        raw = value if isinstance(value, bytes) else json.dumps(value).encode()
        await self.store.put(key.encode(), raw)

    async def delete(self, key: str) -> str:
        assert (await self.store.delete(key.encode())).deleted == 1, key
        return key

    async def delete_all(self, prefix: str) -> None:
        assert (await self.store.delete_prefix(prefix.encode())).deleted > 0, prefix

    async def keys(self, prefix: str) -> list[str]:
        return [record.key.decode() async for record in self.store.scan(prefix=prefix.encode())]

    def order(self, name: str) -> str:
        return f"orders/order/{self.orders[name]}"

    def part(self, kind: str, name: str, number: int = 1) -> str:
        return f"orders/{kind}/{self.orders[name]}/{number:06d}"

    async def set_line(self, name: str, position: int = 0, **fields: Any) -> str:
        key = self.order(name)
        lines = (await self.read(key))["lines"]
        lines[position] |= fields
        return await self.set(key, lines=lines)

    def charge_index(self, name: str, attempt: int = 1) -> int:
        key = f"{self.orders[name]}:{attempt}:authorise"
        return next(index for index, entry in enumerate(self.charges) if entry.key == key)

    def set_charge(self, name: str, **fields: Any) -> str:
        index = self.charge_index(name)
        entry = self.charges[index]
        self.charges[index] = ChargeEntry(entry.key, msgspec.structs.replace(entry.charge, **fields))
        return entry.key

    async def audit(self) -> Report:
        return await audit(self.store, FixedBooks(self.charges, self.refunds))


Damage = Callable[[DamagedShop], Awaitable[str]]
DAMAGES: Final[list[tuple[str, Damage]]] = []


def damage(code: str) -> Callable[[Damage], Damage]:
    def register(function: Damage) -> Damage:
        DAMAGES.append((code, function))
        return function

    return register


@damage("payment_amounts")
async def captured_more_than_authorised(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "in parts"), captured=9000)


@damage("payment_amounts")
async def wrong_payment_amount(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "returned"), amount=6000)


@damage("payment_state")
async def failed_payment_with_capture(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "second attempt"), authorised=4000, captured=4000)


@damage("payment_state")
async def partial_capture_marked_as_full(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "in parts"), state="captured")


@damage("request_keys")
async def wrong_payment_request_key(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "returned"), request_key=f"{shop.orders['voided']}:1:authorise")


@damage("request_keys")
async def wrong_refund_request_key(shop: DamagedShop) -> str:
    return await shop.set(shop.part("refund", "returned"), request_key=f"{shop.orders['returned']}:1:refund-2")


@damage("request_keys")
async def charge_shared_by_two_payments(shop: DamagedShop) -> str:
    charge = (await shop.read(shop.part("payment", "second attempt", 2)))["charge"]
    await shop.set(shop.part("payment", "second attempt", 1), charge=charge)
    return shop.order("second attempt")


@damage("refund_amounts")
async def wrong_refund_amount(shop: DamagedShop) -> str:
    await shop.set(shop.part("refund", "returned"), amount=1)
    return shop.part("payment", "returned")


@damage("refund_amounts")
async def refund_of_unknown_payment(shop: DamagedShop) -> str:
    return await shop.set(shop.part("refund", "returned"), attempt=7)


@damage("refund_amounts")
async def double_repayment_without_refund(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "in parts"), given_twice=1)


@damage("line_unheld")
async def write_off_without_cancellation(shop: DamagedShop) -> str:
    return await shop.set_line("returned", written_off=1)


@damage("grant_balance")
async def outstanding_amount_omits_grant(shop: DamagedShop) -> str:
    return await shop.set(shop.order("refund failed"), outstanding=0)


@damage("grant_balance")
async def more_granted_than_paid(shop: DamagedShop) -> str:
    key = shop.part("grant", "cancelled")
    await shop.set(key, amount=(await shop.read(key))["amount"] + 1)
    return await shop.set(shop.order("cancelled"), outstanding=1)


@damage("grant_payouts")
async def refund_without_grant(shop: DamagedShop) -> str:
    return await shop.set(shop.part("refund", "returned"), grant=0)


@damage("grant_payouts")
async def failed_refund_counted_as_paid_out(shop: DamagedShop) -> str:
    return await shop.set(shop.part("grant", "refund failed"), paid_out=1)


@damage("grant_payouts")
async def paid_grant_marked_as_withdrawn(shop: DamagedShop) -> str:
    return await shop.set(shop.part("grant", "returned"), state="withdrawn")


@damage("grant_set_off")
async def set_off_without_dispute(shop: DamagedShop) -> str:
    await shop.set(shop.part("grant", "refund failed"), set_off=1)
    return shop.order("refund failed")


@damage("grant_set_off")
async def lost_dispute_without_set_off(shop: DamagedShop) -> str:
    return await shop.set(shop.order("refund failed"), disputes={"lost": 1})


@damage("grant_set_off")
async def dashboard_refund_without_provisional_grant(shop: DamagedShop) -> str:
    refund = await shop.read(shop.part("refund", "returned"))
    await shop.put(shop.part("refund", "returned", 9), refund | {"number": 9, "origin": "provider", "grant": 0})
    return shop.order("returned")


@damage("forgotten_grant")
async def unpaid_grant_without_dispute(shop: DamagedShop) -> str:
    return await shop.set(shop.part("grant", "refund failed"), state="approved")


@damage("forgotten_grant")
async def open_grant_not_flagged_for_staff(shop: DamagedShop) -> str:
    await shop.set(shop.order("refund failed"), needs_attention="")
    return shop.part("grant", "refund failed")


@damage("grant_missing")
async def cancelled_order_without_grant(shop: DamagedShop) -> str:
    await shop.delete(shop.part("grant", "cancelled"))
    return shop.order("cancelled")


@damage("grant_too_small")
async def cancelled_paid_unit_without_grant(shop: DamagedShop) -> str:
    return await shop.set_line("lost parcel", cancelled=1)


@damage("grant_missing")
async def return_without_grant(shop: DamagedShop) -> str:
    await shop.delete(shop.part("grant", "returned"))
    return shop.part("return", "returned")


@damage("grant_split")
async def grant_without_tax_breakdown(shop: DamagedShop) -> str:
    return await shop.set(shop.part("grant", "returned"), by_rate=[])


@damage("grant_tax")
async def refund_of_unpaid_tax(shop: DamagedShop) -> str:
    key = shop.part("grant", "returned")
    amount = (await shop.read(key))["amount"]
    await shop.set(key, by_rate=[{"rate": 1, "net": amount - 1, "tax": 1, "gross": amount}])
    return shop.order("returned")


@damage("grant_goods")
async def grant_for_unordered_goods(shop: DamagedShop) -> str:
    await shop.set(shop.part("grant", "returned"), lines=[{"sku": "vase", "quantity": 1, "amount": 1}])
    return shop.order("returned")


@damage("refunded_shipped")
async def shipped_after_refund(shop: DamagedShop) -> str:
    shipment = shop.part("shipment", "returned")
    sku = (await shop.read(shipment))["lines"][0]["sku"]
    await shop.set(shop.part("grant", "returned"), lines=[{"sku": sku, "quantity": 0, "amount": ID_MAX}])
    await shop.set(
        (await shop.keys(f"orders/order-event/{shop.orders['returned']}/"))[-1],
        type="shipment.shipped",
        data={"number": 1},
    )
    return shipment


@damage("refunded_missed")
async def refunded_lost_unit_still_cancellable(shop: DamagedShop) -> str:
    grant = shop.part("grant", "lost parcel")
    lines = [{"sku": "cup", "quantity": 1, "amount": 1}]
    other = await shop.read(shop.part("grant", "returned"))
    await shop.put(
        grant, other | {"order_id": shop.orders["lost parcel"], "amount": 1, "return_number": 0, "lines": lines}
    )
    await shop.set(
        (await shop.keys(f"orders/order-event/{shop.orders['lost parcel']}/"))[-1],
        type="grant.approved",
        data={"number": 1},
    )
    return grant


@damage("order_authorised")
async def wrong_authorised_total(shop: DamagedShop) -> str:
    return await shop.set(shop.order("in parts"), authorised=7999)


@damage("order_captured")
async def wrong_captured_total(shop: DamagedShop) -> str:
    return await shop.set(shop.order("in parts"), captured=999)


@damage("order_refunded")
async def external_refund_not_counted(shop: DamagedShop) -> str:
    await shop.set(shop.part("refund", "refund failed"), state="settled_outside")
    return shop.order("refund failed")


@damage("order_refunded")
async def wrong_refunded_total(shop: DamagedShop) -> str:
    return await shop.set(shop.order("returned"), refunded=0)


@damage("order_refunded")
async def wrong_pending_refund_total(shop: DamagedShop) -> str:
    return await shop.set(shop.order("second attempt"), refunds_pending=0)


@damage("order_disputes")
async def nonexistent_dispute_counted_as_won(shop: DamagedShop) -> str:
    return await shop.set(shop.order("returned"), disputes={"won": 100})


@damage("order_money")
async def paid_twice(shop: DamagedShop) -> str:
    return await shop.set(shop.order("returned"), authorised=10000, captured=10000)


@damage("payment_owner")
async def payment_with_wrong_owner(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "just paid"), user_id=9)


@damage("paid_by_hand")
async def transfer_never_marked_as_paid(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "returned"), flow="transfer")


@damage("paid_by_hand")
async def card_order_due_on_delivery(shop: DamagedShop) -> str:
    return await shop.set(shop.order("just paid"), is_due_on_delivery=True)


@damage("unpaid_counts")
async def unpaid_count_without_order(shop: DamagedShop) -> str:
    await shop.put("orders/unpaid/count/product/unordered", 1000)
    return "orders/unpaid/count/product/unordered"


@damage("live_payment")
async def live_payment_not_referenced_by_order(shop: DamagedShop) -> str:
    return await shop.set(shop.order("just paid"), live_payment=0)


@damage("live_payment")
async def two_live_payments(shop: DamagedShop) -> str:
    await shop.set(shop.part("payment", "second attempt", 1), state="authorising")
    return shop.order("second attempt")


@damage("live_payment")
async def queued_payment_started_early(shop: DamagedShop) -> str:
    await shop.set(shop.part("payment", "at the bank", 2), state="authorising")
    return shop.order("at the bank")


@damage("live_payment")
async def two_queued_payments(shop: DamagedShop) -> str:
    payment = await shop.read(shop.part("payment", "at the bank", 2))
    await shop.put(shop.part("payment", "at the bank", 3), {**payment, "attempt": 3})
    return shop.order("at the bank")


@damage("forgotten_payment")
async def queued_payment_never_started(shop: DamagedShop) -> str:
    await shop.set(shop.order("at the bank"), live_payment=2)
    return shop.part("payment", "at the bank", 2)


@damage("confirmed_paid")
async def confirmed_but_unpaid(shop: DamagedShop) -> str:
    return await shop.set(shop.order("in parts"), authorised=0, captured=0)


@damage("confirmed_paid")
async def shipped_but_not_captured(shop: DamagedShop) -> str:
    return await shop.set(shop.order("lines cancelled"), captured=2499)


@damage("ended_settled")
async def cancelled_but_still_authorised(shop: DamagedShop) -> str:
    return await shop.set(shop.part("payment", "voided"), state="authorised")


@damage("order_total")
async def wrong_line_total(shop: DamagedShop) -> str:
    return await shop.set_line("placed", total=1)


@damage("order_total")
async def wrong_order_total(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), total=1)


@damage("order_total")
async def tax_rounded_onto_wrong_line(shop: DamagedShop) -> str:
    for position, line in enumerate((await shop.read(shop.order("coupon")))["lines"]):
        await shop.set_line("coupon", position, tax=line["tax"] + (1, -1)[position])
    return shop.order("coupon")


@damage("document_numbers")
async def gap_in_document_numbers(shop: DamagedShop) -> str:
    await shop.delete(f"orders/document/{2:016}")
    return f"orders/document/{3:016}"


@damage("document_numbers")
async def unused_document_number(shop: DamagedShop) -> str:
    return await shop.set("orders/document-counter", number=(await shop.read("orders/document-counter"))["number"] + 1)


@damage("document_changed")
async def altered_invoice_seller(shop: DamagedShop) -> str:
    key = f"orders/order-document/{shop.orders['returned']}/{1:016}"
    await shop.set(key, seller={**(await shop.read(key))["seller"], "vat_id": "DE999999999"})
    return f"orders/document/{1:016}"


@damage("document_sums")
async def grant_without_credit_note(shop: DamagedShop) -> str:
    await shop.delete((await shop.keys(f"orders/order-document/{shop.orders['cancelled']}/"))[1])
    await shop.set(shop.order("cancelled"), documents=1)
    return shop.order("cancelled")


@damage("document_sums")
async def store_credit_without_adjustments(shop: DamagedShop) -> str:
    await shop.set(shop.part("refund", "returned"), to_credit=True)
    return shop.order("returned")


@damage("forgotten_document")
async def pending_document_without_job(shop: DamagedShop) -> str:
    cause = {"v": 1, "kind": "invoice", "order_id": shop.orders["placed"], "amount": 1, "provider": "", "charge": ""}
    await shop.put("orders/document-waiting/1", cause)
    for key in await shop.keys("orders/job/"):
        if "/issue-documents/" in key:
            await shop.delete(key)
    return "orders/document-waiting/"


@damage("movement_sums")
async def missing_money_movements(shop: DamagedShop) -> str:
    await shop.delete_all("orders/movement/")
    return "orders/movement/"


@damage("coupon_uses")
async def coupon_use_released_early(shop: DamagedShop) -> str:
    await shop.put("orders/coupon-uses/TEN", 1)
    return "orders/coupon-uses/TEN"


@damage("release_count")
async def limited_units_counted_without_an_order(shop: DamagedShop) -> str:
    await shop.put("orders/limited/bought/7/1", 1)
    return "orders/limited/bought/7/1"


@damage("release_limit")
async def mailbox_counts_more_than_its_limit(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("placed"))
    line = order["lines"][0]
    release = {"product_id": 1, "sku": line["sku"], "limit": line["quantity"]}
    await shop.set(shop.order("placed"), limited_release=release)
    await shop.put("orders/limited/mailbox/ab", {"v": 1, "order_ids": [order["id"]] * 2})
    return "orders/limited/mailbox/ab"


@damage("release_limit")
async def limited_release_bought_beyond_its_limit(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("placed"))
    line = order["lines"][0]
    release = {"product_id": 1, "sku": line["sku"], "limit": line["quantity"] - 1}
    await shop.set(shop.order("placed"), limited_release=release)
    return f"orders/limited/bought/{order['user_id']}/1"


@damage("guest_order")
async def guest_order_with_customer_only_coupon(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), user_id=ID_MAX, coupon_limit=1)


@damage("card_testing")
async def hundred_declined_cards_for_one_customer(shop: DamagedShop) -> str:
    paid_payment = await shop.read(shop.part("payment", "returned"))
    declined_payment = {**paid_payment, "state": "failed", "authorised": 0, "failure": "stolen_card"}
    for attempt in range(2, 202):  # alternate declined and successful payments
        await shop.put(
            shop.part("payment", "returned", attempt),
            {**(paid_payment if attempt % 2 else declined_payment), "attempt": attempt},
        )
    return shop.order("returned")


@damage("coupon_limit")
async def coupon_limit_exceeded(shop: DamagedShop) -> str:
    await shop.set("orders/prices/coupon/TEN", limit=1)
    return "orders/coupon-uses/TEN"


@damage("coupon_limit")
async def coupon_limit_exceeded_and_raised_later(shop: DamagedShop) -> str:
    for name in ("coupon", "coupon again"):
        await shop.set(shop.order(name), coupon_max=1)
    return "orders/coupon-uses/TEN"


@damage("unreserved_index")
async def reserved_order_indexed_as_unreserved(shop: DamagedShop) -> str:
    key = f"orders/unpaid/waiting/{shop.orders['placed']}"
    await shop.put(key, {"v": 1, "order_id": shop.orders["placed"], "units": {}, "is_reported_sold_out": False})
    return key


@damage("coupon_limit")
async def per_customer_coupon_limit_exceeded(shop: DamagedShop) -> str:
    for name in ("coupon", "coupon again"):
        await shop.set(shop.order(name), coupon_limit=1)
    return f"orders/coupon-uses/TEN/{(await shop.read(shop.order('coupon')))['user_id']}"


@damage("line_bounds")
async def more_delivered_than_shipped(shop: DamagedShop) -> str:
    return await shop.set_line("lines cancelled", delivered=2)


@damage("line_shipped")
async def shipped_without_shipment(shop: DamagedShop) -> str:
    return await shop.set_line("lines cancelled", shipped=2)


@damage("line_shipped")
async def lost_units_counted_as_shipped(shop: DamagedShop) -> str:
    return await shop.set_line("lost parcel", shipped=4, unheld=0)


@damage("line_unheld")
async def stock_released_without_loss(shop: DamagedShop) -> str:
    return await shop.set_line("placed", unheld=1)


@damage("stock_allocated")
async def stock_allocated_to_lost_unit(shop: DamagedShop) -> str:
    await shop.set_line("lost parcel", unheld=1)
    return "orders/units/cup/on_hand"


@damage("shipment_restocked")
async def lost_parcel_restocked(shop: DamagedShop) -> str:
    return await shop.set(shop.part("shipment", "lost parcel", 1), restocked=[{"sku": "cup", "quantity": 1}])


@damage("shipment_restocked")
async def more_missing_than_shipped(shop: DamagedShop) -> str:
    return await shop.set(shop.part("shipment", "lost parcel", 3), missing=[{"sku": "cup", "quantity": 4}])


@damage("shipment_restocked")
async def more_restocked_than_shipped(shop: DamagedShop) -> str:
    return await shop.set(shop.part("shipment", "lost parcel", 2), restocked=[{"sku": "cup", "quantity": 3}])


@damage("line_delivered")
async def delivered_count_disagrees_with_shipments(shop: DamagedShop) -> str:
    return await shop.set_line("lines cancelled", delivered=1)


@damage("line_returns")
async def wrong_returning_count(shop: DamagedShop) -> str:
    return await shop.set_line("returned", returning=2)


@damage("line_returns")
async def wrong_returned_count(shop: DamagedShop) -> str:
    return await shop.set_line("returned", returned=1)


@damage("line_cancelled")
async def cancelled_line_without_event(shop: DamagedShop) -> str:
    return await shop.set_line("lines cancelled", cancelled=1)


@damage("return_restocked")
async def more_restocked_than_received(shop: DamagedShop) -> str:
    return await shop.set(shop.part("return", "returned"), restocked=[{"sku": "cup", "quantity": 3}])


@damage("return_restocked")
async def restocked_before_receipt(shop: DamagedShop) -> str:
    return await shop.set(shop.part("return", "returned", 3), restocked=[{"sku": "cup", "quantity": 1}])


@damage("return_received")
async def more_received_than_requested(shop: DamagedShop) -> str:
    return await shop.set(shop.part("return", "returned"), received=[{"sku": "cup", "quantity": 3}])


@damage("return_received")
async def received_before_approval(shop: DamagedShop) -> str:
    return await shop.set(shop.part("return", "returned", 3), received=[{"sku": "cup", "quantity": 1}])


@damage("return_received")
async def fully_received_return_marked_as_closed(shop: DamagedShop) -> str:
    return await shop.set(shop.part("return", "short return", 2), received=[{"sku": "cup", "quantity": 1}])


@damage("order_complete")
async def completed_but_not_delivered(shop: DamagedShop) -> str:
    return await shop.set_line("returned", delivered=3)


@damage("held_stock")
async def expired_but_still_reserved(shop: DamagedShop) -> str:
    return await shop.set(shop.order("expired"), stock="reserved")


@damage("event_numbers")
async def missing_event(shop: DamagedShop) -> str:
    await shop.delete(shop.part("order-event", "returned", 3))
    return shop.order("returned")


@damage("event_numbers")
async def extra_event(shop: DamagedShop) -> str:
    event = await shop.read(shop.part("order-event", "expired", 2)) | {"order_id": shop.orders["placed"]}
    await shop.put(shop.part("order-event", "placed", 2), {**event, "seq": 2, "type": "order.attended"})
    return shop.order("placed")


def _withdrawal(state: str) -> list[dict[str, object]]:
    return [{"number": 1, "state": state, "source": "customer", "received_ms": 1, "name": ""}]


@damage("withdrawal_history")
async def withdrawal_without_event(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), withdrawals=_withdrawal("unconfirmed"))


@damage("withdrawal_applied")
async def withdrawn_units_still_shippable(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), withdrawals=_withdrawal("applied"))


@damage("withdrawal_replaced")
async def withdrawal_ignores_replacement(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("returned"))
    await shop.set(shop.part("shipment", "returned"), replacements=[{"sku": order["lines"][0]["sku"], "quantity": 1}])
    await shop.set_line("returned", returned=1, deducted=1)
    await shop.delete_all(f"orders/grant/{order['id']}/")
    await shop.set(shop.part("order-event", "returned", order["events"]), type="order.withdrawal_received")
    return await shop.set(shop.order("returned"), withdrawals=_withdrawal("applied"))


@damage("order_history")
async def state_change_without_event(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), state="confirmed")


@damage("order_history")
async def illegal_order_transition(shop: DamagedShop) -> str:
    await shop.set(shop.part("order-event", "expired", 2), type="order.cancelled")
    await shop.set(shop.order("expired"), state="cancelled")
    return shop.order("expired")


@damage("part_history")
async def illegal_payment_transition(shop: DamagedShop) -> str:
    await shop.set(shop.part("order-event", "returned", 3), type="payment.voided")
    return shop.part("payment", "returned")


@damage("part_history")
async def return_approved_without_event(shop: DamagedShop) -> str:
    return await shop.set(shop.part("return", "returned", 3), state="approved")


@damage("part_history")
async def event_for_missing_payment(shop: DamagedShop) -> str:
    await shop.set(shop.order("placed"), events=2)
    event = await shop.read(shop.part("order-event", "expired", 2)) | {"order_id": shop.orders["placed"]}
    event |= {"seq": 2, "type": "payment.created", "data": {"attempt": 1}}
    await shop.put(shop.part("order-event", "placed", 2), event)
    return shop.part("payment", "placed")


@damage("part_numbers")
async def missing_shipment(shop: DamagedShop) -> str:
    await shop.delete(shop.part("shipment", "returned", 1))
    return shop.order("returned")


@damage("order_number")
async def wrong_order_number(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), number=order_number(shop.orders["voided"]))


@damage("state_index")
async def order_missing_from_state_index(shop: DamagedShop) -> str:
    return await shop.delete(f"orders/order-state/expired/{ID_MAX - shop.orders['expired']:016d}")


@damage("state_index")
async def order_indexed_under_two_states(shop: DamagedShop) -> str:
    key = f"orders/order-state/confirmed/{ID_MAX - shop.orders['expired']:016d}"
    await shop.put(key, b"")
    return key


@damage("state_index")
async def orphaned_state_index_entry(shop: DamagedShop) -> str:
    await shop.put("orders/order-state/confirmed/0000000000000007", b"")
    return "orders/order-state/confirmed/0000000000000007"


@damage("state_index")
async def stale_entry_in_place_of_a_missing_one(shop: DamagedShop) -> str:
    await order_missing_from_state_index(shop)
    return await order_indexed_under_two_states(shop)


@damage("state_index")
async def stale_entry_and_a_copied_order(shop: DamagedShop) -> str:
    await shop.put("orders/order/7", await shop.read(shop.order("expired")))
    return await orphaned_state_index_entry(shop)


@damage("orphan")
async def address_under_a_longer_key(shop: DamagedShop) -> str:
    key = f"orders/order-address/{shop.orders['placed']}/1"
    await shop.put(key, b"{}")
    return key


@damage("user_index")
async def order_missing_from_user_index(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("placed"))
    return await shop.delete(f"orders/user-orders/{order['user_id']}/{ID_MAX - order['created_ms']:016d}/{order['id']}")


@damage("user_index")
async def order_indexed_under_wrong_user(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("placed"))
    key = f"orders/user-orders/999/{ID_MAX - order['created_ms']:016d}/{order['id']}"
    await shop.put(key, b"")
    return key


@damage("attention_index")
async def order_missing_from_attention_index(shop: DamagedShop) -> str:
    return await shop.delete(f"orders/order-attention/{ID_MAX - shop.orders['refund failed']:016d}")


@damage("attention_index")
async def spurious_attention_index_entry(shop: DamagedShop) -> str:
    key = f"orders/order-attention/{ID_MAX - shop.orders['placed']:016d}"
    await shop.put(key, b"late_capture")
    return key


@damage("forgotten_expiry")
async def order_without_expiry_job(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("placed"))
    await shop.delete(queue_of(Service.ORDERS).key("expire", str(order["id"]), order["expires_ms"]).decode())
    return shop.order("placed")


@damage("forgotten_payment")
async def payment_without_job(shop: DamagedShop) -> str:
    for key in await shop.keys("orders/job/"):
        if key.endswith(f"/payment/{shop.orders['just paid']}-1"):
            await shop.delete(key)
    return shop.part("payment", "just paid")


@damage("forgotten_reconciliation")
async def missing_reconciliation_job(shop: DamagedShop) -> str:
    await shop.put("orders/reconcile/begun", b"")
    return "orders/reconcile/begun"


@damage("forgotten_refund")
async def refund_without_job(shop: DamagedShop) -> str:
    for key in await shop.keys("orders/job/"):
        if key.endswith(f"/refund/{shop.orders['second attempt']}-1"):
            await shop.delete(key)
    return shop.part("refund", "second attempt")


@damage("forgotten_cancellation")
async def order_stuck_in_cancelling(shop: DamagedShop) -> str:
    return await shop.set(shop.order("voided"), state="cancelling")


@damage("parked_reason")
async def job_dead_lettered_by_internal_error(shop: DamagedShop) -> str:
    (key,) = [key for key in await shop.keys("orders/job/") if key.endswith(f"/payment/{shop.orders['just paid']}-1")]
    job = await shop.read(key)
    dead_letter_key = f"orders/parked/payment/{job['subject']}"
    await shop.put(dead_letter_key, {"v": 1, "job": job, "code": "internal", "detail": "a bug", "parked_ms": 1})
    return dead_letter_key


@damage("job_key")
async def job_due_time_differs_from_key(shop: DamagedShop) -> str:
    key = (await shop.keys("orders/job/"))[0]
    return await shop.set(key, due_ms=1)


@damage("stock_balance")
async def stock_exceeds_adjustments(shop: DamagedShop) -> str:
    await shop.store.add(b"orders/units/cup/on_hand", 1)
    await shop.store.add(b"orders/units/cup/total", 1)
    return "orders/units/cup/total"


@damage("stock_balance")
async def missing_stock_adjustment(shop: DamagedShop) -> str:
    await shop.delete((await shop.keys("orders/stock/cup/adjustment/"))[0])
    return "orders/units/cup/total"


@damage("stock_reserved")
async def reservation_without_order(shop: DamagedShop) -> str:
    await shop.store.add(b"orders/units/cup/reserved", 1)
    return "orders/units/cup/reserved"


@damage("stock_allocated")
async def allocation_without_order(shop: DamagedShop) -> str:
    await shop.store.add(b"orders/units/pot/on_hand", -1)
    return "orders/units/pot/on_hand"


@damage("stock_in_flight")
async def in_flight_without_payment(shop: DamagedShop) -> str:
    key = f"orders/order-state/pending_payment/{ID_MAX - shop.orders['placed']:016d}"
    await shop.put(key, b'{"cup":1}')
    return key


@damage("stock_key")
async def unknown_stock_counter(shop: DamagedShop) -> str:
    await shop.put("orders/units/cup/allocated", b"1")
    return "orders/units/cup/allocated"


@damage("stock_negative")
async def negative_stock(shop: DamagedShop) -> str:
    await shop.store.add(b"orders/units/cup/on_hand", -1000)
    return "orders/units/cup/on_hand"


@damage("stock_product")
async def stock_without_product(shop: DamagedShop) -> str:
    return await shop.delete("orders/item/pot/pot")


@damage("stock_key")
async def unknown_stock_record(shop: DamagedShop) -> str:
    await shop.put("orders/stock/cup/lent", b"1")
    return "orders/stock/cup/lent"


@damage("answered_order")
async def stored_response_for_missing_order(shop: DamagedShop) -> str:
    for key in await shop.keys("orders/idem/"):
        if (await shop.read(key))["location"] == f"/v1/orders/{shop.orders['placed']}":
            return await shop.set(key, location="/v1/orders/7")
    raise AssertionError("no stored response refers to the order")


@damage("answered_order")
async def stored_response_for_missing_grant(shop: DamagedShop) -> str:
    for key in await shop.keys("orders/idem/"):
        if (await shop.read(key))["location"] == f"/v1/orders/{shop.orders['second attempt']}/grants/1":
            return await shop.set(key, location=f"/v1/orders/{shop.orders['second attempt']}/grants/2")
    raise AssertionError("no stored response refers to the grant")


@damage("answered_order")
async def stored_response_for_wrong_user(shop: DamagedShop) -> str:
    for key in await shop.keys("orders/idem/"):
        if (await shop.read(key))["location"] == f"/v1/orders/{shop.orders['placed']}":
            other = "orders/idem/999 " + key.partition(" ")[2]
            await shop.put(other, await shop.read(key))
            return other
    raise AssertionError("no stored response refers to the order")


@damage("ordered_cart")
async def guest_cart_without_order(shop: DamagedShop) -> str:
    await shop.store.put("orders/guest-cart/0", "1")
    return "orders/guest-cart/0"


@damage("ordered_cart")
async def ordered_cart_still_active(shop: DamagedShop) -> str:
    cart = (await shop.read(shop.order("returned")))["cart_id"]
    return await shop.set(f"orders/cart/{cart}", state="active")


@damage("ordered_cart")
async def cart_linked_to_wrong_order(shop: DamagedShop) -> str:
    cart = (await shop.read(shop.order("returned")))["cart_id"]
    return await shop.set(f"orders/cart/{cart}", order_id=shop.orders["placed"])


@damage("ordered_cart")
async def cart_linked_to_missing_order(shop: DamagedShop) -> str:
    ordered_cart = (await shop.read(shop.order("returned")))["cart_id"]
    (key,) = [key for key in await shop.keys("orders/cart/") if key != f"orders/cart/{ordered_cart}"]
    return await shop.set(key, state="ordered", order_id=7)


@damage("cart_lines")
async def order_lines_differ_from_cart(shop: DamagedShop) -> str:
    cart = (await shop.read(shop.order("returned")))["cart_id"]
    await shop.set(f"orders/cart/{cart}", lines=[{"sku": "cup", "quantity": 5}])
    return shop.order("returned")


@damage("orphan")
async def orphaned_payment(shop: DamagedShop) -> str:
    payment = await shop.read(shop.part("payment", "returned"))
    await shop.put("orders/payment/9/000001", {**payment, "order_id": 9})
    return "orders/payment/9/000001"


@damage("orphan")
async def orphaned_address(shop: DamagedShop) -> str:
    await shop.put("orders/order-address/1", b"{}")
    return "orders/order-address/1"


@damage("orphan")
async def missing_order(shop: DamagedShop) -> str:
    await shop.delete(shop.order("returned"))
    return shop.part("shipment", "returned", 2)


@damage("unreadable")
async def truncated_order(shop: DamagedShop) -> str:
    await shop.put(shop.order("placed"), b'{"v":1,"id"')
    return shop.order("placed")


@damage("unreadable")
async def non_numeric_stock(shop: DamagedShop) -> str:
    await shop.put("orders/units/cup/reserved", b"many")
    return "orders/units/cup/reserved"


@damage("record_key")
async def order_id_differs_from_key(shop: DamagedShop) -> str:
    return await shop.set(shop.order("placed"), id=7)


@damage("record_key")
async def shipment_number_differs_from_key(shop: DamagedShop) -> str:
    return await shop.set(shop.part("shipment", "returned", 2), number=3)


@damage("charge_unknown")
async def charge_for_unknown_order(shop: DamagedShop) -> str:
    shop.charges.append(ChargeEntry("7:1:authorise", Charge("ch_7", "EUR", 100, 100, 0)))
    return "7:1:authorise"


@damage("charge_unknown")
async def charge_for_unsent_payment(shop: DamagedShop) -> str:
    key = f"{shop.orders['at the bank']}:2:authorise"
    shop.charges.append(ChargeEntry(key, Charge("ch_8", "EUR", 3750, 0, 0)))
    return key


@damage("charge_unknown")
async def wrong_charge_id(shop: DamagedShop) -> str:
    return shop.set_charge("returned", id="ch_9")


@damage("charge_twice")
async def charged_twice(shop: DamagedShop) -> str:
    entry = shop.charges[shop.charge_index("returned")]
    shop.charges.append(ChargeEntry(entry.key, msgspec.structs.replace(entry.charge, id="ch_10")))
    return entry.key


@damage("charge_amounts")
async def provider_captured_more(shop: DamagedShop) -> str:
    return shop.set_charge("in parts", captured=2000)


@damage("charge_amounts")
async def provider_refunded_less(shop: DamagedShop) -> str:
    return shop.set_charge("cancelled", refunded=0)


@damage("charge_amounts")
async def provider_did_not_void(shop: DamagedShop) -> str:
    return shop.set_charge("voided", is_voided=False)


@damage("charge_amounts")
async def provider_authorised_declined_payment(shop: DamagedShop) -> str:
    return shop.set_charge("second attempt", authorised=4000)


@damage("charge_amounts")
async def unrecorded_chargeback(shop: DamagedShop) -> str:
    return shop.set_charge("returned", charged_back=100)


@damage("charge_missing")
async def charge_missing_at_provider(shop: DamagedShop) -> str:
    del shop.charges[shop.charge_index("returned")]
    return f"orders/payment/{shop.orders['returned']}:1"


@damage("charge_missing")
async def refund_missing_at_provider(shop: DamagedShop) -> str:
    shop.refunds = [entry for entry in shop.refunds if entry.key != f"{shop.orders['returned']}:1:refund"]
    return f"orders/refund/{shop.orders['returned']}:1"


@damage("refund_unknown")
async def refund_for_unknown_order(shop: DamagedShop) -> str:
    shop.refunds.append(RefundEntry("re_7", "7:1:refund", "ch_7", 100, "EUR", "succeeded"))
    return "7:1:refund"


@damage("refund_amounts_on_books")
async def provider_refunded_more(shop: DamagedShop) -> str:
    shop.refunds = [msgspec.structs.replace(entry, amount=entry.amount + 1) for entry in shop.refunds]
    return f"{shop.orders['returned']}:1:refund"


@damage("erased_address")
async def address_kept_after_erasure(shop: DamagedShop) -> str:
    return await shop.set(shop.order("returned"), forget_by_ms=1)


@damage("erased_address")
async def address_without_erasure_job(shop: DamagedShop) -> str:
    return await shop.set(shop.order("lines cancelled"), forget_by_ms=1)


@damage("erased_proof")
async def proof_not_referenced_by_order(shop: DamagedShop) -> str:
    await shop.put(f"orders/order-proof/{shop.orders['returned']}", b"{}")
    return shop.order("returned")


@damage("erased_notes")
async def note_kept_after_erasure(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("returned"))
    await shop.put(f"orders/erased-user/{order['user_id']}", b"{}")
    return shop.part("order-note", "returned")


@damage("erased_address")
async def erasure_without_job(shop: DamagedShop) -> str:
    await shop.put(f"orders/erased-user/{(await shop.read(shop.order('returned')))['user_id']}", b"")
    return f"{ADDRESSES.decode()}{shop.orders['returned']}"


@damage("erased_customer_orders")
async def order_placed_after_erasure(shop: DamagedShop) -> str:
    order = await shop.read(shop.order("placed"))
    await shop.put(f"orders/erased-user/{order['user_id']}", b"")
    await shop.put(await shop.delete(shop.order("placed")), order)
    return shop.order("placed")


@damage("erased_account_exists")
async def erased_account_restored(shop: DamagedShop) -> str:
    await shop.put("orders/erased-user/7", b"")
    return await _put_account(shop, 7, "customer")


@damage("erasure_lost")
async def erasure_without_event(shop: DamagedShop) -> str:
    await shop.put("users/erased-user/7", encode(ErasedUser(7, now_ms(), 0, 0)))
    return "users/erased-user/7"


@damage("erasure_late")
async def erasure_event_never_delivered(shop: DamagedShop) -> str:
    await shop.put("users/erased-user/7", encode(ErasedUser(7, now_ms() - 2 * DELIVERY_TIMEOUT_MS, 0, 0)))
    await shop.store.txn(success=[EVENTS.append(("account.erased", "users/7", {"user_id": 7}))])
    await shop.store.delete(b"users/events-progress/orders")
    return "users/erased-user/7"


@damage("sign_out_lost")
async def global_sign_out_without_event(shop: DamagedShop) -> str:
    key = f"users/ended-session/{now_ms():016d}/*{now_ms() // 1000}"
    await shop.put(key, b"")
    return key


@damage("orphan")
async def orphaned_note(shop: DamagedShop) -> str:
    await shop.put(
        "orders/order-note/9/000001", {**await shop.read(shop.part("order-note", "returned")), "order_id": 9}
    )
    return "orders/order-note/9/000001"


@damage("record_key")
async def note_number_differs_from_key(shop: DamagedShop) -> str:
    return await shop.set(shop.part("order-note", "returned"), number=2)


@damage("unrecorded_price")
async def unaudited_price_change(shop: DamagedShop) -> str:
    await shop.set("orders/item/cup/cup", price=1)
    key = product_key((await shop.read("orders/item/cup/cup"))["product_id"]).decode()
    return await shop.set(key, variants=[(await shop.read(key))["variants"][0] | {"price": 1}])


@damage("product_item")
async def item_price_differs_from_product(shop: DamagedShop) -> str:
    return await shop.set("orders/item/cup/cup", price=1)


@damage("product_handle")
async def product_without_handle(shop: DamagedShop) -> str:
    return await shop.delete("orders/handle/a-cup")


@damage("product_handle")
async def orphaned_former_handle(shop: DamagedShop) -> str:
    await shop.store.put(key := "orders/former-handle/a-mug", b"1")
    return key


@damage("product_picture")
async def orphaned_image(shop: DamagedShop) -> str:
    await shop.put("orders/picture/0123456789abcdef/small", b"")
    return "orders/picture/0123456789abcdef/small"


@damage("category_tree")
async def category_cycle(shop: DamagedShop) -> str:
    await shop.put(category_key(5).decode(), {"v": 1, "id": 5, "name": "Tea", "parent_id": 5})
    return category_key(5).decode()


@damage("unrecorded_role")
async def admin_role_contradicts_audit_log(shop: DamagedShop) -> str:
    origin = {"request_id": ""}
    for index, (before, after) in enumerate([("customer", "staff"), ("staff", "customer")]):
        role_change = {
            "id": "a",
            "at_ms": now_ms() + index,
            "action": "role_changed",
            "actor": 1,
            "subject": 7,
            **origin,
        }
        await shop.put(
            f"users/audit/entry/{index:016d}/a", {"v": 1, **role_change, "details": {"from": before, "to": after}}
        )
    return await _put_account(shop, 7, "admin")


@damage("unrecorded_role")
async def admin_without_audit_entry(shop: DamagedShop) -> str:
    return await _put_account(shop, 7, "admin")


@damage("forged_role")
async def staff_action_by_customer(shop: DamagedShop) -> str:
    await _put_account(shop, ID_MAX, "customer")  # a small id could belong to existing staff
    key = "orders/audit/entry/0000000000000001/a"
    await shop.put(
        key, {**await shop.read((await shop.keys("orders/audit/entry/"))[0]), "actor": ID_MAX, "origin_hash": ""}
    )
    return key


@damage("admins_decision")
async def staff_mark_their_own_order_as_paid(shop: DamagedShop) -> str:
    await _put_account(shop, ID_MAX, "staff")
    key = "orders/audit/entry/0000000000000001/a"
    self_approval = {"action": "mark_paid", "actor": ID_MAX, "subject": ID_MAX}
    await shop.put(
        key, {**await shop.read((await shop.keys("orders/audit/entry/"))[0]), **self_approval, "origin_hash": ""}
    )
    return key


async def _put_account(shop: DamagedShop, user_id: int, role: str) -> str:
    user = {"id": user_id, "email": "", "name": "", "age": 0, "password_hash": "", "created_ms": now_ms()}
    await shop.put(f"users/user/{user_id}", {"v": 1, **user, "role": role})
    return f"users/user/{user_id}"


@damage("audit_entry_removed")
async def deleted_audit_entry(shop: DamagedShop) -> str:
    return await shop.delete((await shop.keys("orders/audit/entry/"))[0])


@damage("audit_entry_changed")
async def altered_audit_actor(shop: DamagedShop) -> str:
    return await shop.set((await shop.keys("orders/audit/entry/"))[0], actor=9)


@damage("audit_entry_changed")
async def deleted_audit_origin(shop: DamagedShop) -> str:
    return (await shop.delete((await shop.keys("orders/audit-origin/"))[0])).replace("audit-origin", "audit/entry")


@damage("audit_entry_changed")
async def replaced_audit_origin(shop: DamagedShop) -> str:
    first, second, *_ = await shop.keys("orders/audit-origin/")
    await shop.put(first, await shop.read(second))
    return first.replace("audit-origin", "audit/entry")


@damage("personal_data_in_clear")
async def unencrypted_account(shop: DamagedShop) -> str:
    user = {"id": 8, "email": "ada@example.com", "name": "Ada", "age": 36, "password_hash": "", "created_ms": 0}
    await shop.put("users/user/8", {"v": 1, **user, "role": "customer"})
    return "users/user/8"


@damage("email_cursor")
async def email_cursor_ahead_of_event_log(shop: DamagedShop) -> str:
    await shop.put("orders/shop/unsent", {"v": 1, "after": f"orders/events/{ID_MAX:019d}-0000"})
    return "orders/shop/unsent"


@damage("shop_logo")
async def missing_logo_file(shop: DamagedShop) -> str:
    await shop.put("orders/shop/identity", {"v": 1, "name": "Lamps", "logo": "0123456789abcdef"})
    return "orders/shop/logo"


@damage("credit_conserved")
async def store_credit_without_grant(shop: DamagedShop) -> str:
    await shop.put("users/credit/8", {"v": 1, "balances": {"EUR": {"available": 0, "held": 1}}})
    return "users/credit/8"


@damage("credit_statement")
async def credit_statement_missing_first_entry(shop: DamagedShop) -> str:
    line = {"number": 2, "operation": "grant", "key": "1:1:refund", "amount": 1, "available": 1, "created_ms": 0}
    await shop.put(key := f"users/credit-entry/8/{2:016d}", {"v": 1, "currency": "EUR", **line})
    return key


@damage("return_index")
async def open_return_missing_from_index(shop: DamagedShop) -> str:
    return await shop.delete(f"orders/open-return/decision/{ID_MAX - shop.orders['returned']:016d}")


@damage("return_index")
async def undecided_return_indexed_as_awaiting_goods(shop: DamagedShop) -> str:
    key = f"orders/open-return/goods/{ID_MAX - shop.orders['returned']:016d}"
    await shop.put(key, b"")
    return key


@damage("return_index")
async def spurious_open_return_entry(shop: DamagedShop) -> str:
    key = f"orders/open-return/decision/{ID_MAX - shop.orders['placed']:016d}"
    await shop.put(key, b"")
    return key


@damage("staff_index")
async def erased_address_still_indexed(shop: DamagedShop) -> str:
    last_event = (await shop.keys("orders/events/"))[-1].rpartition("/")[2]
    await shop.put("orders/order-index-position", {"v": 1, "event": last_event, "next_order": "", "form": 1})
    block = {"v": 1, "ids": sorted(shop.orders.values()), "marks": base64.b64encode(b"@" * len(shop.orders)).decode()}
    await shop.put(f"orders/order-index/{0:016d}", {**block, "text": ""})
    await shop.delete_all("orders/order-address/")
    return "orders/order-index/"
