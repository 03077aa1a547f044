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
from services.admin.audit.between_services import OVERDUE_MS
from services.admin.audit.run import Report, audit
from services.orders.providers.provider import Charge, ChargeEntry, RefundEntry
from services.orders.records.orders import ADDRESSES
from services.orders.records.products import category_key, product_key
from services.shared.store.ids import now_ms, order_number
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from services.users.records import EVENTS, ErasedUser, encode
from tests.support.shop.busy_shop import FixedBooks, Snapshot

LARGEST: Final = 2**53 - 1


class Damaged:
    """An initially consistent store and provider ledger, with helpers for corrupting them."""

    def __init__(self, store: kvstore.Client, snapshot: Snapshot) -> None:
        self.store = store
        self.orders = snapshot.orders
        self.charges, self.refunds = list(snapshot.charges), list(snapshot.refunds)

    async def read(self, key: str) -> dict[str, Any]:
        record = await self.store.get(key.encode())
        assert record is not None, key
        found: dict[str, Any] = json.loads(record.value)
        return found

    async def set(self, key: str, **fields: Any) -> str:
        """Update fields of a record and return its key."""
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

    async def line(self, name: str, position: int = 0, **fields: Any) -> str:
        """Update fields of an order line and return the order's key."""
        key = self.order(name)
        lines = (await self.read(key))["lines"]
        lines[position] |= fields
        return await self.set(key, lines=lines)

    def charge_of(self, name: str, attempt: int = 1) -> int:
        key = f"{self.orders[name]}:{attempt}:authorise"
        return next(at for at, entry in enumerate(self.charges) if entry.key == key)

    def set_charge(self, name: str, **fields: Any) -> str:
        at = self.charge_of(name)
        entry = self.charges[at]
        self.charges[at] = ChargeEntry(entry.key, msgspec.structs.replace(entry.charge, **fields))
        return entry.key

    async def audit(self) -> Report:
        return await audit(self.store, FixedBooks(self.charges, self.refunds))


Damage = Callable[[Damaged], Awaitable[str]]
DAMAGES: Final[list[tuple[str, Damage]]] = []


def damage(code: str) -> Callable[[Damage], Damage]:
    def add(function: Damage) -> Damage:
        DAMAGES.append((code, function))
        return function

    return add


@damage("payment_amounts")
async def captured_more_than_authorised(it: Damaged) -> str:
    return await it.set(it.part("payment", "in parts"), captured=9000)


@damage("payment_amounts")
async def paid_another_amount(it: Damaged) -> str:
    return await it.set(it.part("payment", "returned"), amount=6000)


@damage("payment_state")
async def captured_though_failed(it: Damaged) -> str:
    return await it.set(it.part("payment", "second attempt"), authorised=4000, captured=4000)


@damage("payment_state")
async def captured_in_part_but_called_captured(it: Damaged) -> str:
    return await it.set(it.part("payment", "in parts"), state="captured")


@damage("request_keys")
async def another_payments_key(it: Damaged) -> str:
    return await it.set(it.part("payment", "returned"), request_key=f"{it.orders['voided']}:1:authorise")


@damage("request_keys")
async def another_refunds_key(it: Damaged) -> str:
    return await it.set(it.part("refund", "returned"), request_key=f"{it.orders['returned']}:1:refund-2")


@damage("request_keys")
async def one_charge_in_two_payments(it: Damaged) -> str:
    charge = (await it.read(it.part("payment", "second attempt", 2)))["charge"]
    await it.set(it.part("payment", "second attempt", 1), charge=charge)
    return it.order("second attempt")


@damage("refund_amounts")
async def refunded_another_amount(it: Damaged) -> str:
    await it.set(it.part("refund", "returned"), amount=1)
    return it.part("payment", "returned")


@damage("refund_amounts")
async def refunded_from_no_payment(it: Damaged) -> str:
    return await it.set(it.part("refund", "returned"), attempt=7)


@damage("refund_amounts")
async def given_twice_though_not_given_back(it: Damaged) -> str:
    return await it.set(it.part("payment", "in parts"), given_twice=1)


@damage("line_unheld")
async def written_off_though_not_cancelled(it: Damaged) -> str:
    return await it.line("returned", written_off=1)


@damage("grant_balance")
async def a_debt_that_the_order_has_forgotten(it: Damaged) -> str:
    return await it.set(it.order("refund failed"), outstanding=0)


@damage("grant_balance")
async def more_granted_than_paid(it: Damaged) -> str:
    key = it.part("grant", "cancelled")
    await it.set(key, amount=(await it.read(key))["amount"] + 1)
    return await it.set(it.order("cancelled"), outstanding=1)


@damage("grant_payouts")
async def a_refund_without_a_grant(it: Damaged) -> str:
    return await it.set(it.part("refund", "returned"), grant=0)


@damage("grant_payouts")
async def a_failed_refund_that_still_counts_for_its_grant(it: Damaged) -> str:
    return await it.set(it.part("grant", "refund failed"), paid_out=1)


@damage("grant_payouts")
async def a_withdrawn_grant_that_was_paid(it: Damaged) -> str:
    return await it.set(it.part("grant", "returned"), state="withdrawn")


@damage("grant_set_off")
async def set_off_against_nothing(it: Damaged) -> str:
    await it.set(it.part("grant", "refund failed"), set_off=1)
    return it.order("refund failed")


@damage("grant_set_off")
async def a_lost_dispute_that_is_not_set_off(it: Damaged) -> str:
    return await it.set(it.order("refund failed"), disputes={"lost": 1})


@damage("grant_set_off")
async def a_refund_in_the_dashboard_without_a_provisional_grant(it: Damaged) -> str:
    refund = await it.read(it.part("refund", "returned"))
    await it.put(it.part("refund", "returned", 9), refund | {"number": 9, "origin": "provider", "grant": 0})
    return it.order("returned")


@damage("forgotten_grant")
async def a_grant_that_waits_for_no_dispute(it: Damaged) -> str:
    return await it.set(it.part("grant", "refund failed"), state="approved")


@damage("forgotten_grant")
async def an_open_grant_of_which_staff_are_not_told(it: Damaged) -> str:
    await it.set(it.order("refund failed"), needs_attention="")
    return it.part("grant", "refund failed")


@damage("grant_missing")
async def cancelled_and_not_granted(it: Damaged) -> str:
    await it.delete(it.part("grant", "cancelled"))
    return it.order("cancelled")


@damage("grant_too_small")
async def a_paid_unit_is_cancelled_and_not_granted(it: Damaged) -> str:
    return await it.line("lost parcel", cancelled=1)


@damage("grant_missing")
async def a_return_without_its_grant(it: Damaged) -> str:
    await it.delete(it.part("grant", "returned"))
    return it.part("return", "returned")


@damage("grant_split")
async def a_grant_without_its_tax(it: Damaged) -> str:
    return await it.set(it.part("grant", "returned"), by_rate=[])


@damage("grant_tax")
async def tax_refunded_that_was_not_paid(it: Damaged) -> str:
    key = it.part("grant", "returned")
    amount = (await it.read(key))["amount"]
    await it.set(key, by_rate=[{"rate": 1, "net": amount - 1, "tax": 1, "gross": amount}])
    return it.order("returned")


@damage("grant_goods")
async def a_grant_for_goods_that_were_not_ordered(it: Damaged) -> str:
    await it.set(it.part("grant", "returned"), lines=[{"sku": "vase", "quantity": 1, "amount": 1}])
    return it.order("returned")


@damage("refunded_shipped")
async def shipped_after_its_refund(it: Damaged) -> str:
    shipment = it.part("shipment", "returned")
    sku = (await it.read(shipment))["lines"][0]["sku"]
    await it.set(it.part("grant", "returned"), lines=[{"sku": sku, "quantity": 0, "amount": LARGEST}])
    await it.set(
        (await it.keys(f"orders/order-event/{it.orders['returned']}/"))[-1], type="shipment.shipped", data={"number": 1}
    )
    return shipment


@damage("refunded_missed")
async def a_lost_unit_is_refunded_and_can_still_be_cancelled(it: Damaged) -> str:
    grant = it.part("grant", "lost parcel")
    lines = [{"sku": "cup", "quantity": 1, "amount": 1}]
    other = await it.read(it.part("grant", "returned"))
    await it.put(grant, other | {"order_id": it.orders["lost parcel"], "amount": 1, "return_number": 0, "lines": lines})
    await it.set(
        (await it.keys(f"orders/order-event/{it.orders['lost parcel']}/"))[-1],
        type="grant.approved",
        data={"number": 1},
    )
    return grant


@damage("order_authorised")
async def another_sum_of_authorisations(it: Damaged) -> str:
    return await it.set(it.order("in parts"), authorised=7999)


@damage("order_captured")
async def another_sum_of_captures(it: Damaged) -> str:
    return await it.set(it.order("in parts"), captured=999)


@damage("order_refunded")
async def settled_outside_and_not_counted(it: Damaged) -> str:
    await it.set(it.part("refund", "refund failed"), state="settled_outside")
    return it.order("refund failed")


@damage("order_refunded")
async def another_sum_of_refunds(it: Damaged) -> str:
    return await it.set(it.order("returned"), refunded=0)


@damage("order_refunded")
async def another_sum_of_pending_refunds(it: Damaged) -> str:
    return await it.set(it.order("second attempt"), refunds_pending=0)


@damage("order_disputes")
async def a_won_dispute_that_never_was(it: Damaged) -> str:
    return await it.set(it.order("returned"), disputes={"won": 100})


@damage("order_money")
async def paid_twice(it: Damaged) -> str:
    return await it.set(it.order("returned"), authorised=10000, captured=10000)


@damage("payment_owner")
async def a_payment_that_another_user_may_read(it: Damaged) -> str:
    return await it.set(it.part("payment", "just paid"), user_id=9)


@damage("paid_by_hand")
async def a_transfer_that_nobody_has_marked_as_paid(it: Damaged) -> str:
    return await it.set(it.part("payment", "returned"), flow="transfer")


@damage("paid_by_hand")
async def an_order_that_may_be_shipped_unpaid(it: Damaged) -> str:
    return await it.set(it.order("just paid"), is_due_on_delivery=True)


@damage("unpaid_counts")
async def cash_on_delivery_that_is_counted_without_an_order(it: Damaged) -> str:
    await it.put("orders/unpaid/count/product/unordered", 1000)
    return "orders/unpaid/count/product/unordered"


@damage("live_payment")
async def a_live_payment_that_the_order_does_not_name(it: Damaged) -> str:
    return await it.set(it.order("just paid"), live_payment=0)


@damage("live_payment")
async def two_live_payments(it: Damaged) -> str:
    await it.set(it.part("payment", "second attempt", 1), state="authorising")
    return it.order("second attempt")


@damage("live_payment")
async def another_card_that_did_not_wait(it: Damaged) -> str:
    await it.set(it.part("payment", "at the bank", 2), state="authorising")
    return it.order("at the bank")


@damage("live_payment")
async def two_cards_that_wait(it: Damaged) -> str:
    payment = await it.read(it.part("payment", "at the bank", 2))
    await it.put(it.part("payment", "at the bank", 3), {**payment, "attempt": 3})
    return it.order("at the bank")


@damage("forgotten_payment")
async def a_card_that_waits_for_nothing(it: Damaged) -> str:
    await it.set(it.order("at the bank"), live_payment=2)
    return it.part("payment", "at the bank", 2)


@damage("confirmed_paid")
async def confirmed_and_not_paid(it: Damaged) -> str:
    return await it.set(it.order("in parts"), authorised=0, captured=0)


@damage("confirmed_paid")
async def shipped_and_not_captured(it: Damaged) -> str:
    return await it.set(it.order("lines cancelled"), captured=2499)


@damage("ended_settled")
async def cancelled_and_still_held(it: Damaged) -> str:
    return await it.set(it.part("payment", "voided"), state="authorised")


@damage("order_total")
async def a_line_that_costs_less(it: Damaged) -> str:
    return await it.line("placed", total=1)


@damage("order_total")
async def a_total_that_is_not_the_sum(it: Damaged) -> str:
    return await it.set(it.order("placed"), total=1)


@damage("order_total")
async def a_cent_of_tax_on_the_wrong_line(it: Damaged) -> str:
    for position, line in enumerate((await it.read(it.order("coupon")))["lines"]):
        await it.line("coupon", position, tax=line["tax"] + (1, -1)[position])
    return it.order("coupon")


@damage("document_numbers")
async def a_gap_in_the_numbers(it: Damaged) -> str:
    await it.delete(f"orders/document/{2:016}")
    return f"orders/document/{3:016}"


@damage("document_numbers")
async def a_number_that_was_taken_and_not_used(it: Damaged) -> str:
    return await it.set("orders/document-counter", number=(await it.read("orders/document-counter"))["number"] + 1)


@damage("document_changed")
async def an_invoice_with_another_seller(it: Damaged) -> str:
    key = f"orders/order-document/{it.orders['returned']}/{1:016}"
    await it.set(key, seller={**(await it.read(key))["seller"], "vat_id": "DE999999999"})
    return f"orders/document/{1:016}"


@damage("document_sums")
async def a_grant_without_its_credit_note(it: Damaged) -> str:
    await it.delete((await it.keys(f"orders/order-document/{it.orders['cancelled']}/"))[1])
    await it.set(it.order("cancelled"), documents=1)
    return it.order("cancelled")


@damage("document_sums")
async def store_credit_without_its_adjustments(it: Damaged) -> str:
    await it.set(it.part("refund", "returned"), to_credit=True)
    return it.order("returned")


@damage("forgotten_document")
async def a_document_that_waits_for_ever(it: Damaged) -> str:
    cause = {"v": 1, "kind": "invoice", "order_id": it.orders["placed"], "amount": 1, "provider": "", "charge": ""}
    await it.put("orders/document-waiting/1", cause)
    for key in await it.keys("orders/job/"):
        if "/issue-documents/" in key:
            await it.delete(key)
    return "orders/document-waiting/"


@damage("movement_sums")
async def money_that_the_statistics_miss(it: Damaged) -> str:
    await it.delete_all("orders/movement/")
    return "orders/movement/"


@damage("coupon_uses")
async def a_coupon_given_back_too_early(it: Damaged) -> str:
    await it.put("orders/coupon-uses/TEN", 1)
    return "orders/coupon-uses/TEN"


@damage("guest_order")
async def a_guest_has_a_coupon_for_customers(it: Damaged) -> str:
    return await it.set(it.order("placed"), user_id=LARGEST, coupon_limit=1)


@damage("card_testing")
async def one_customer_has_tried_a_hundred_cards(it: Damaged) -> str:
    paid = await it.read(it.part("payment", "returned"))
    declined = {**paid, "state": "failed", "authorised": 0, "failure": "stolen_card"}
    for attempt in range(2, 202):  # alternate declined and successful payments
        await it.put(
            it.part("payment", "returned", attempt), {**(paid if attempt % 2 else declined), "attempt": attempt}
        )
    return it.order("returned")


@damage("coupon_limit")
async def a_coupon_used_too_often(it: Damaged) -> str:
    await it.set("orders/prices/coupon/TEN", limit=1)
    return "orders/coupon-uses/TEN"


@damage("coupon_limit")
async def a_coupon_used_too_often_by_one_customer(it: Damaged) -> str:
    for name in ("coupon", "coupon again"):
        await it.set(it.order(name), coupon_limit=1)
    return f"orders/coupon-uses/TEN/{(await it.read(it.order('coupon')))['user_id']}"


@damage("line_bounds")
async def more_delivered_than_shipped(it: Damaged) -> str:
    return await it.line("lines cancelled", delivered=2)


@damage("line_shipped")
async def shipped_without_a_shipment(it: Damaged) -> str:
    return await it.line("lines cancelled", shipped=2)


@damage("line_shipped")
async def lost_and_still_counted_as_shipped(it: Damaged) -> str:
    return await it.line("lost parcel", shipped=4, unheld=0)


@damage("line_unheld")
async def no_stock_for_what_was_never_lost(it: Damaged) -> str:
    return await it.line("placed", unheld=1)


@damage("stock_allocated")
async def stock_for_what_was_lost(it: Damaged) -> str:
    await it.line("lost parcel", unheld=1)
    return "orders/units/cup/on_hand"


@damage("shipment_restocked")
async def restocked_though_it_is_lost(it: Damaged) -> str:
    return await it.set(it.part("shipment", "lost parcel", 1), restocked=[{"sku": "cup", "quantity": 1}])


@damage("shipment_restocked")
async def more_missing_than_was_sent(it: Damaged) -> str:
    return await it.set(it.part("shipment", "lost parcel", 3), missing=[{"sku": "cup", "quantity": 4}])


@damage("shipment_restocked")
async def more_restocked_than_was_sent(it: Damaged) -> str:
    return await it.set(it.part("shipment", "lost parcel", 2), restocked=[{"sku": "cup", "quantity": 3}])


@damage("line_delivered")
async def delivered_without_a_shipment(it: Damaged) -> str:
    return await it.line("lines cancelled", delivered=1)


@damage("line_returns")
async def returning_without_a_return(it: Damaged) -> str:
    return await it.line("returned", returning=2)


@damage("line_returns")
async def returned_without_a_return(it: Damaged) -> str:
    return await it.line("returned", returned=1)


@damage("line_cancelled")
async def a_cancelled_line_without_an_event(it: Damaged) -> str:
    return await it.line("lines cancelled", cancelled=1)


@damage("return_restocked")
async def more_restocked_than_came(it: Damaged) -> str:
    return await it.set(it.part("return", "returned"), restocked=[{"sku": "cup", "quantity": 3}])


@damage("return_restocked")
async def restocked_before_it_came(it: Damaged) -> str:
    return await it.set(it.part("return", "returned", 3), restocked=[{"sku": "cup", "quantity": 1}])


@damage("return_received")
async def more_received_than_was_announced(it: Damaged) -> str:
    return await it.set(it.part("return", "returned"), received=[{"sku": "cup", "quantity": 3}])


@damage("return_received")
async def received_before_it_was_approved(it: Damaged) -> str:
    return await it.set(it.part("return", "returned", 3), received=[{"sku": "cup", "quantity": 1}])


@damage("return_received")
async def closed_though_all_came(it: Damaged) -> str:
    return await it.set(it.part("return", "short return", 2), received=[{"sku": "cup", "quantity": 1}])


@damage("order_complete")
async def completed_and_not_delivered(it: Damaged) -> str:
    return await it.line("returned", delivered=3)


@damage("held_stock")
async def expired_and_still_reserved(it: Damaged) -> str:
    return await it.set(it.order("expired"), stock="reserved")


@damage("event_numbers")
async def an_event_that_is_missing(it: Damaged) -> str:
    await it.delete(it.part("order-event", "returned", 3))
    return it.order("returned")


@damage("event_numbers")
async def an_event_too_many(it: Damaged) -> str:
    event = await it.read(it.part("order-event", "expired", 2)) | {"order_id": it.orders["placed"]}
    await it.put(it.part("order-event", "placed", 2), {**event, "seq": 2, "type": "order.attended"})
    return it.order("placed")


def _withdrawal(state: str) -> list[dict[str, object]]:
    return [{"number": 1, "state": state, "source": "customer", "received_ms": 1, "name": ""}]


@damage("withdrawal_history")
async def a_withdrawal_without_an_event(it: Damaged) -> str:
    return await it.set(it.order("placed"), withdrawals=_withdrawal("unconfirmed"))


@damage("withdrawal_applied")
async def withdrawn_units_that_are_still_to_ship(it: Damaged) -> str:
    return await it.set(it.order("placed"), withdrawals=_withdrawal("applied"))


@damage("order_history")
async def a_state_without_an_event(it: Damaged) -> str:
    return await it.set(it.order("placed"), state="confirmed")


@damage("order_history")
async def a_transition_that_is_not_in_the_table(it: Damaged) -> str:
    await it.set(it.part("order-event", "expired", 2), type="order.cancelled")
    await it.set(it.order("expired"), state="cancelled")
    return it.order("expired")


@damage("part_history")
async def a_payment_that_skipped_a_state(it: Damaged) -> str:
    await it.set(it.part("order-event", "returned", 3), type="payment.voided")
    return it.part("payment", "returned")


@damage("part_history")
async def a_return_without_an_event(it: Damaged) -> str:
    return await it.set(it.part("return", "returned", 3), state="approved")


@damage("part_history")
async def events_of_a_payment_that_is_not_there(it: Damaged) -> str:
    await it.set(it.order("placed"), events=2)
    event = await it.read(it.part("order-event", "expired", 2)) | {"order_id": it.orders["placed"]}
    event |= {"seq": 2, "type": "payment.created", "data": {"attempt": 1}}
    await it.put(it.part("order-event", "placed", 2), event)
    return it.part("payment", "placed")


@damage("part_numbers")
async def a_shipment_that_is_missing(it: Damaged) -> str:
    await it.delete(it.part("shipment", "returned", 1))
    return it.order("returned")


@damage("order_number")
async def another_orders_number(it: Damaged) -> str:
    return await it.set(it.order("placed"), number=order_number(it.orders["voided"]))


@damage("state_index")
async def an_order_without_an_entry_for_its_state(it: Damaged) -> str:
    return await it.delete(f"orders/order-state/expired/{LARGEST - it.orders['expired']:016d}")


@damage("state_index")
async def an_order_with_entries_for_two_states(it: Damaged) -> str:
    key = f"orders/order-state/confirmed/{LARGEST - it.orders['expired']:016d}"
    await it.put(key, b"")
    return key


@damage("state_index")
async def a_state_of_no_order(it: Damaged) -> str:
    await it.put("orders/order-state/confirmed/0000000000000007", b"")
    return "orders/order-state/confirmed/0000000000000007"


@damage("user_index")
async def an_order_missing_in_its_users_list(it: Damaged) -> str:
    order = await it.read(it.order("placed"))
    return await it.delete(f"orders/user-orders/{order['user_id']}/{LARGEST - order['created_ms']:016d}/{order['id']}")


@damage("user_index")
async def an_order_in_another_users_list(it: Damaged) -> str:
    order = await it.read(it.order("placed"))
    key = f"orders/user-orders/999/{LARGEST - order['created_ms']:016d}/{order['id']}"
    await it.put(key, b"")
    return key


@damage("attention_index")
async def attention_that_nobody_sees(it: Damaged) -> str:
    return await it.delete(f"orders/order-attention/{LARGEST - it.orders['refund failed']:016d}")


@damage("attention_index")
async def attention_for_nothing(it: Damaged) -> str:
    key = f"orders/order-attention/{LARGEST - it.orders['placed']:016d}"
    await it.put(key, b"late_capture")
    return key


@damage("forgotten_expiry")
async def an_order_without_a_job_for_its_expiry(it: Damaged) -> str:
    order = await it.read(it.order("placed"))
    await it.delete(queue_of(Service.ORDERS).key("expire", str(order["id"]), order["expires_ms"]).decode())
    return it.order("placed")


@damage("forgotten_payment")
async def a_payment_without_a_job(it: Damaged) -> str:
    for key in await it.keys("orders/job/"):
        if key.endswith(f"/payment/{it.orders['just paid']}-1"):
            await it.delete(key)
    return it.part("payment", "just paid")


@damage("forgotten_reconciliation")
async def nobody_looks_at_payments(it: Damaged) -> str:
    await it.put("orders/reconcile/begun", b"")
    return "orders/reconcile/begun"


@damage("forgotten_refund")
async def a_refund_without_a_job(it: Damaged) -> str:
    for key in await it.keys("orders/job/"):
        if key.endswith(f"/refund/{it.orders['second attempt']}-1"):
            await it.delete(key)
    return it.part("refund", "second attempt")


@damage("forgotten_cancellation")
async def cancelling_for_ever(it: Damaged) -> str:
    return await it.set(it.order("voided"), state="cancelling")


@damage("parked_reason")
async def parked_by_an_error_of_ours(it: Damaged) -> str:
    (key,) = [key for key in await it.keys("orders/job/") if key.endswith(f"/payment/{it.orders['just paid']}-1")]
    job = await it.read(key)
    parked = f"orders/parked/payment/{job['subject']}"
    await it.put(parked, {"v": 1, "job": job, "code": "internal", "detail": "a bug", "parked_ms": 1})
    return parked


@damage("job_key")
async def a_job_at_another_time(it: Damaged) -> str:
    key = (await it.keys("orders/job/"))[0]
    return await it.set(key, due_ms=1)


@damage("stock_balance")
async def more_stock_than_the_adjustments_say(it: Damaged) -> str:
    await it.store.add(b"orders/units/cup/on_hand", 1)
    await it.store.add(b"orders/units/cup/total", 1)
    return "orders/units/cup/total"


@damage("stock_balance")
async def an_adjustment_that_is_gone(it: Damaged) -> str:
    await it.delete((await it.keys("orders/stock/cup/adjustment/"))[0])
    return "orders/units/cup/total"


@damage("stock_reserved")
async def reserved_for_nobody(it: Damaged) -> str:
    await it.store.add(b"orders/units/cup/reserved", 1)
    return "orders/units/cup/reserved"


@damage("stock_allocated")
async def allocated_for_nobody(it: Damaged) -> str:
    await it.store.add(b"orders/units/pot/on_hand", -1)
    return "orders/units/pot/on_hand"


@damage("stock_in_flight")
async def in_flight_without_a_payment(it: Damaged) -> str:
    key = f"orders/order-state/pending_payment/{LARGEST - it.orders['placed']:016d}"
    await it.put(key, b'{"cup":1}')
    return key


@damage("stock_key")
async def a_counter_of_another_kind(it: Damaged) -> str:
    await it.put("orders/units/cup/allocated", b"1")
    return "orders/units/cup/allocated"


@damage("stock_negative")
async def negative_stock(it: Damaged) -> str:
    await it.store.add(b"orders/units/cup/on_hand", -1000)
    return "orders/units/cup/on_hand"


@damage("stock_product")
async def stock_of_no_product(it: Damaged) -> str:
    return await it.delete("orders/item/pot/pot")


@damage("stock_key")
async def stock_of_another_kind(it: Damaged) -> str:
    await it.put("orders/stock/cup/lent", b"1")
    return "orders/stock/cup/lent"


@damage("answered_order")
async def a_response_about_a_missing_order(it: Damaged) -> str:
    for key in await it.keys("orders/idem/"):
        if (await it.read(key))["location"] == f"/v1/orders/{it.orders['placed']}":
            return await it.set(key, location="/v1/orders/7")
    raise AssertionError("no stored response refers to the order")


@damage("answered_order")
async def a_response_about_a_missing_grant(it: Damaged) -> str:
    for key in await it.keys("orders/idem/"):
        if (await it.read(key))["location"] == f"/v1/orders/{it.orders['second attempt']}/grants/1":
            return await it.set(key, location=f"/v1/orders/{it.orders['second attempt']}/grants/2")
    raise AssertionError("no stored response refers to the grant")


@damage("answered_order")
async def a_response_about_another_users_order(it: Damaged) -> str:
    for key in await it.keys("orders/idem/"):
        if (await it.read(key))["location"] == f"/v1/orders/{it.orders['placed']}":
            other = "orders/idem/999 " + key.partition(" ")[2]
            await it.put(other, await it.read(key))
            return other
    raise AssertionError("no stored response refers to the order")


@damage("ordered_cart")
async def ordered_and_still_active(it: Damaged) -> str:
    cart = (await it.read(it.order("returned")))["cart_id"]
    return await it.set(f"orders/cart/{cart}", state="active")


@damage("ordered_cart")
async def a_cart_that_is_another_order(it: Damaged) -> str:
    cart = (await it.read(it.order("returned")))["cart_id"]
    return await it.set(f"orders/cart/{cart}", order_id=it.orders["placed"])


@damage("ordered_cart")
async def a_cart_that_is_no_order(it: Damaged) -> str:
    named = (await it.read(it.order("returned")))["cart_id"]
    (key,) = [key for key in await it.keys("orders/cart/") if key != f"orders/cart/{named}"]
    return await it.set(key, state="ordered", order_id=7)


@damage("cart_lines")
async def other_lines_than_the_cart(it: Damaged) -> str:
    cart = (await it.read(it.order("returned")))["cart_id"]
    await it.set(f"orders/cart/{cart}", lines=[{"sku": "cup", "quantity": 5}])
    return it.order("returned")


@damage("orphan")
async def a_payment_of_no_order(it: Damaged) -> str:
    payment = await it.read(it.part("payment", "returned"))
    await it.put("orders/payment/9/000001", {**payment, "order_id": 9})
    return "orders/payment/9/000001"


@damage("orphan")
async def an_address_of_no_order(it: Damaged) -> str:
    await it.put("orders/order-address/1", b"{}")
    return "orders/order-address/1"


@damage("orphan")
async def an_order_that_is_gone(it: Damaged) -> str:
    await it.delete(it.order("returned"))
    return it.part("shipment", "returned", 2)


@damage("unreadable")
async def a_torn_order(it: Damaged) -> str:
    await it.put(it.order("placed"), b'{"v":1,"id"')
    return it.order("placed")


@damage("unreadable")
async def stock_that_is_no_number(it: Damaged) -> str:
    await it.put("orders/units/cup/reserved", b"many")
    return "orders/units/cup/reserved"


@damage("record_key")
async def an_order_at_another_id(it: Damaged) -> str:
    return await it.set(it.order("placed"), id=7)


@damage("record_key")
async def a_shipment_at_another_number(it: Damaged) -> str:
    return await it.set(it.part("shipment", "returned", 2), number=3)


@damage("charge_unknown")
async def charged_for_no_order(it: Damaged) -> str:
    it.charges.append(ChargeEntry("7:1:authorise", Charge("ch_7", "EUR", 100, 100, 0)))
    return "7:1:authorise"


@damage("charge_unknown")
async def charged_before_it_was_sent(it: Damaged) -> str:
    key = f"{it.orders['at the bank']}:2:authorise"
    it.charges.append(ChargeEntry(key, Charge("ch_8", "EUR", 3750, 0, 0)))
    return key


@damage("charge_unknown")
async def another_charge_than_the_payment_names(it: Damaged) -> str:
    return it.set_charge("returned", id="ch_9")


@damage("charge_twice")
async def charged_twice(it: Damaged) -> str:
    entry = it.charges[it.charge_of("returned")]
    it.charges.append(ChargeEntry(entry.key, msgspec.structs.replace(entry.charge, id="ch_10")))
    return entry.key


@damage("charge_amounts")
async def captured_more_on_the_books(it: Damaged) -> str:
    return it.set_charge("in parts", captured=2000)


@damage("charge_amounts")
async def refunded_less_on_the_books(it: Damaged) -> str:
    return it.set_charge("cancelled", refunded=0)


@damage("charge_amounts")
async def still_held_on_the_books(it: Damaged) -> str:
    return it.set_charge("voided", is_voided=False)


@damage("charge_amounts")
async def charged_although_declined(it: Damaged) -> str:
    return it.set_charge("second attempt", authorised=4000)


@damage("charge_amounts")
async def charged_back_and_not_noticed(it: Damaged) -> str:
    return it.set_charge("returned", charged_back=100)


@damage("charge_missing")
async def not_on_the_books(it: Damaged) -> str:
    del it.charges[it.charge_of("returned")]
    return f"orders/payment/{it.orders['returned']}:1"


@damage("charge_missing")
async def a_refund_that_is_not_on_the_books(it: Damaged) -> str:
    it.refunds = [entry for entry in it.refunds if entry.key != f"{it.orders['returned']}:1:refund"]
    return f"orders/refund/{it.orders['returned']}:1"


@damage("refund_unknown")
async def refunded_for_no_order(it: Damaged) -> str:
    it.refunds.append(RefundEntry("re_7", "7:1:refund", "ch_7", 100, "EUR", "succeeded"))
    return "7:1:refund"


@damage("refund_amounts_on_books")
async def refunded_more_on_the_books(it: Damaged) -> str:
    it.refunds = [msgspec.structs.replace(entry, amount=entry.amount + 1) for entry in it.refunds]
    return f"{it.orders['returned']}:1:refund"


@damage("erased_address")
async def an_erased_customers_order_still_says_where_it_went(it: Damaged) -> str:
    return await it.set(it.order("returned"), forget_by_ms=1)


@damage("erased_address")
async def no_job_takes_an_erased_customers_address(it: Damaged) -> str:
    return await it.set(it.order("lines cancelled"), forget_by_ms=1)


@damage("erased_proof")
async def a_proof_that_its_order_does_not_know(it: Damaged) -> str:
    await it.put(f"orders/order-proof/{it.orders['returned']}", b"{}")
    return it.order("returned")


@damage("erased_notes")
async def a_note_about_an_erased_customer(it: Damaged) -> str:
    order = await it.read(it.order("returned"))
    await it.put(f"orders/erased-user/{order['user_id']}", b"{}")
    return it.part("order-note", "returned")


@damage("erased_address")
async def an_erasure_that_has_started_no_job(it: Damaged) -> str:
    await it.put(f"orders/erased-user/{(await it.read(it.order('returned')))['user_id']}", b"")
    return f"{ADDRESSES.decode()}{it.orders['returned']}"


@damage("erased_customer_orders")
async def an_erased_customer_goes_on_ordering(it: Damaged) -> str:
    order = await it.read(it.order("placed"))
    await it.put(f"orders/erased-user/{order['user_id']}", b"")
    await it.put(await it.delete(it.order("placed")), order)
    return it.order("placed")


@damage("erased_account_exists")
async def a_restore_has_brought_an_account_back(it: Damaged) -> str:
    await it.put("orders/erased-user/7", b"")
    return await _account(it, 7, "customer")


@damage("erasure_lost")
async def an_erasure_without_an_event(it: Damaged) -> str:
    await it.put("users/erased-user/7", encode(ErasedUser(7, now_ms(), 0, 0)))
    return "users/erased-user/7"


@damage("erasure_late")
async def an_erasure_that_nobody_sends(it: Damaged) -> str:
    await it.put("users/erased-user/7", encode(ErasedUser(7, now_ms() - 2 * OVERDUE_MS, 0, 0)))
    await it.store.txn(success=[EVENTS.append(("account.erased", "users/7", {"user_id": 7}))])
    await it.store.delete(b"users/events-progress/orders")
    return "users/erased-user/7"


@damage("sign_out_lost")
async def the_end_of_all_sessions_without_an_event(it: Damaged) -> str:
    key = f"users/ended-session/{now_ms():016d}/*{now_ms() // 1000}"
    await it.put(key, b"")
    return key


@damage("orphan")
async def a_note_on_no_order(it: Damaged) -> str:
    await it.put("orders/order-note/9/000001", {**await it.read(it.part("order-note", "returned")), "order_id": 9})
    return "orders/order-note/9/000001"


@damage("record_key")
async def a_note_under_another_number(it: Damaged) -> str:
    return await it.set(it.part("order-note", "returned"), number=2)


@damage("unrecorded_price")
async def a_price_that_somebody_changed_in_secret(it: Damaged) -> str:
    await it.set("orders/item/cup/cup", price=1)
    key = product_key((await it.read("orders/item/cup/cup"))["product_id"]).decode()
    return await it.set(key, variants=[(await it.read(key))["variants"][0] | {"price": 1}])


@damage("product_item")
async def sold_for_less_than_the_page_shows(it: Damaged) -> str:
    return await it.set("orders/item/cup/cup", price=1)


@damage("product_handle")
async def a_product_without_its_handle(it: Damaged) -> str:
    return await it.delete("orders/handle/a-cup")


@damage("product_handle")
async def a_former_handle_of_no_product(it: Damaged) -> str:
    await it.store.put(key := "orders/former-handle/a-mug", b"1")
    return key


@damage("product_picture")
async def an_image_of_no_product(it: Damaged) -> str:
    await it.put("orders/picture/0123456789abcdef/small", b"")
    return "orders/picture/0123456789abcdef/small"


@damage("category_tree")
async def a_category_below_itself(it: Damaged) -> str:
    await it.put(category_key(5).decode(), {"v": 1, "id": 5, "name": "Tea", "parent_id": 5})
    return category_key(5).decode()


@damage("unrecorded_role")
async def an_admin_whom_nobody_has_made(it: Damaged) -> str:
    origin = {"request_id": ""}
    for at, (before, after) in enumerate([("customer", "staff"), ("staff", "customer")]):
        changed = {"id": "a", "at_ms": now_ms() + at, "action": "role_changed", "actor": 1, "subject": 7, **origin}
        await it.put(f"users/audit/entry/{at:016d}/a", {"v": 1, **changed, "details": {"from": before, "to": after}})
    return await _account(it, 7, "admin")


@damage("unrecorded_role")
async def an_admin_without_any_entry(it: Damaged) -> str:
    return await _account(it, 7, "admin")


@damage("forged_role")
async def a_customer_with_a_token_of_staff(it: Damaged) -> str:
    await _account(it, LARGEST, "customer")  # a small id could belong to existing staff
    key = "orders/audit/entry/0000000000000001/a"
    await it.put(key, {**await it.read((await it.keys("orders/audit/entry/"))[0]), "actor": LARGEST, "origin_hash": ""})
    return key


@damage("admins_decision")
async def staff_mark_their_own_order_as_paid(it: Damaged) -> str:
    await _account(it, LARGEST, "staff")
    key, own = "orders/audit/entry/0000000000000001/a", {"action": "mark_paid", "actor": LARGEST, "subject": LARGEST}
    await it.put(key, {**await it.read((await it.keys("orders/audit/entry/"))[0]), **own, "origin_hash": ""})
    return key


async def _account(it: Damaged, user_id: int, role: str) -> str:
    user = {"id": user_id, "email": "", "name": "", "age": 0, "password_hash": "", "created_ms": now_ms()}
    await it.put(f"users/user/{user_id}", {"v": 1, **user, "role": role})
    return f"users/user/{user_id}"


@damage("audit_entry_removed")
async def somebody_hides_what_they_did(it: Damaged) -> str:
    return await it.delete((await it.keys("orders/audit/entry/"))[0])


@damage("audit_entry_changed")
async def somebody_blames_a_colleague(it: Damaged) -> str:
    return await it.set((await it.keys("orders/audit/entry/"))[0], actor=9)


@damage("audit_entry_changed")
async def somebody_hides_their_network_address(it: Damaged) -> str:
    return (await it.delete((await it.keys("orders/audit-origin/"))[0])).replace("audit-origin", "audit/entry")


@damage("audit_entry_changed")
async def somebody_replaces_their_network_address(it: Damaged) -> str:
    first, second, *_ = await it.keys("orders/audit-origin/")
    await it.put(first, await it.read(second))
    return first.replace("audit-origin", "audit/entry")


@damage("personal_data_in_clear")
async def an_account_that_is_not_encrypted(it: Damaged) -> str:
    user = {"id": 8, "email": "ada@example.com", "name": "Ada", "age": 36, "password_hash": "", "created_ms": 0}
    await it.put("users/user/8", {"v": 1, **user, "role": "customer"})
    return "users/user/8"


@damage("email_cursor")
async def the_cursor_of_the_emails_is_ahead_of_the_log(it: Damaged) -> str:
    await it.put("orders/shop/unsent", {"v": 1, "after": f"orders/events/{LARGEST:019d}-0000"})
    return "orders/shop/unsent"


@damage("shop_logo")
async def a_logo_without_its_file(it: Damaged) -> str:
    await it.put("orders/shop/identity", {"v": 1, "name": "Lamps", "logo": "0123456789abcdef"})
    return "orders/shop/logo"


@damage("credit_conserved")
async def store_credit_that_nobody_granted(it: Damaged) -> str:
    await it.put("users/credit/8", {"v": 1, "balances": {"EUR": {"available": 0, "held": 1}}})
    return "users/credit/8"


@damage("credit_statement")
async def a_statement_without_its_first_line(it: Damaged) -> str:
    line = {"number": 2, "operation": "grant", "key": "1:1:refund", "amount": 1, "available": 1, "created_ms": 0}
    await it.put(key := f"users/credit-entry/8/{2:016d}", {"v": 1, "currency": "EUR", **line})
    return key


@damage("return_index")
async def a_return_that_nobody_sees(it: Damaged) -> str:
    return await it.delete(f"orders/open-return/decision/{LARGEST - it.orders['returned']:016d}")


@damage("return_index")
async def goods_are_awaited_before_the_decision(it: Damaged) -> str:
    key = f"orders/open-return/goods/{LARGEST - it.orders['returned']:016d}"
    await it.put(key, b"")
    return key


@damage("return_index")
async def an_open_return_of_an_order_without_returns(it: Damaged) -> str:
    key = f"orders/open-return/decision/{LARGEST - it.orders['placed']:016d}"
    await it.put(key, b"")
    return key


@damage("staff_index")
async def an_erased_address_stays_in_the_index(it: Damaged) -> str:
    newest = (await it.keys("orders/events/"))[-1].rpartition("/")[2]
    await it.put("orders/order-index-position", {"v": 1, "event": newest, "next_order": "", "form": 1})
    block = {"v": 1, "ids": sorted(it.orders.values()), "marks": base64.b64encode(b"@" * len(it.orders)).decode()}
    await it.put(f"orders/order-index/{0:016d}", {**block, "text": ""})
    await it.delete_all("orders/order-address/")
    return "orders/order-index/"
