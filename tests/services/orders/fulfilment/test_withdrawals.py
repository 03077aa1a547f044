"""The EU right of withdrawal: its rules, and the protection of its endpoints against abuse."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientResponse
from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.contracts.orders import LineItem
from services.contracts.prices import ShippingMethod
from services.contracts.withdrawals import WithdrawalSource
from services.orders.api import withdrawals
from services.orders.emails.budget import EmailBudget, is_rate_limited
from services.orders.prices.calculation import Item
from services.orders.records.alerts import AlertKind, recent_alerts
from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore
from services.orders.records.withdrawals import DECLARATIONS
from services.orders.rules import cancellation_rules, fulfilment_rules, payment_rules, withdrawal_rules
from services.orders.rules.draft import Draft
from services.orders.rules.notifications import OrderEmail
from services.orders.staff.shipping_export import exportable_lines
from services.shared.problems import Problem
from services.shared.store.ids import now_ms, order_number
from services.shared.store.records import encode
from tests.services.orders.emails.mailing import drain_emails, place_guest_order, wait_for_count
from tests.services.orders.ordering import CARD, configure_eu_shop
from tests.services.orders.rules.sale import Sale
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox, Person, problem

ONE_CUP = (LineItem("cup", 1),)


def cup_sale(**options: Any) -> Sale:
    return Sale({"cup": Item(1000, 3, 19000)}, shipping=490, **options)


def declare(sale: Sale, items: tuple[LineItem, ...] = (), needs_staff: bool = False) -> str:
    sale.apply(withdrawal_rules.declare, "Ada", items, needs_staff=needs_staff)
    sale.audit()
    return sale.full_order.order.withdrawals[-1].state


@pytest.mark.parametrize("by_transfer", [False, True])
@pytest.mark.parametrize("shipped", [0, 1, 3])
def test_full_withdrawal_grants_a_full_refund(shipped: int, by_transfer: bool) -> None:
    sale = cup_sale(by_transfer=by_transfer)
    if shipped:
        sale.deliver(cup=shipped)
    assert (declare(sale), declare(sale), len(sale.full_order.order.withdrawals)) == ("applied", "applied", 1)
    if shipped:
        assert sale.balance.granted == 1000 * (3 - shipped)
        sale.apply(fulfilment_rules.receive_return, 1, None, (), None, "")
    assert (sale.balance.granted, sale.books("gross")) == (3490, {19000: 0})
    sale.audit()


def test_partial_withdrawal_cancels_unshipped_units_first() -> None:
    sale = cup_sale()
    sale.deliver(cup=2)
    declare(sale, (LineItem("cup", 2),))
    [line] = sale.full_order.order.lines
    assert (line.cancelled, line.returning, line.written_off, sale.balance.granted) == (1, 1, 0, 1000)
    with pytest.raises(Problem, match=r"Only 1 unit.* can be withdrawn"):
        declare(sale, (LineItem("cup", 3),))
    sale.apply(fulfilment_rules.request_return, ONE_CUP, "too blue")
    declare(sale)
    assert [return_.state for return_ in sale.full_order.returns.values()] == ["approved", "approved"]


def test_two_equal_partial_withdrawals_are_both_recorded() -> None:
    sale = cup_sale()
    assert (declare(sale, ONE_CUP), declare(sale, ONE_CUP), sale.balance.granted) == ("applied", "applied", 2000)


@pytest.mark.parametrize(("shipped", "granted"), [(0, 3490), (1, 2000), (3, 0)])
@pytest.mark.parametrize("is_handover_known", [True, False])
def test_withdrawal_after_warehouse_handover_is_left_to_staff(
    shipped: int, granted: int, is_handover_known: bool
) -> None:
    sale = cup_sale()
    if is_handover_known:
        sale.apply(fulfilment_rules.hand_over)
    else:
        sale.apply(lambda draft: draft.set(is_handover_unknown=True))
    assert not sale.accepts(fulfilment_rules.change_address, b"", is_staff=False)
    assert (declare(sale), sale.balance.granted) == ("open", 0)
    if shipped:
        sale.apply(fulfilment_rules.ship, (LineItem("cup", shipped),), "Post", "P")
    sale.apply(withdrawal_rules.apply, 1, ())
    order = sale.full_order.order
    assert (sale.balance.granted, order.lines[0].returning, order.attention_codes) == (granted, shipped, ())
    sale.audit()


def test_withdrawn_pickup_needs_attention_until_the_return_is_received() -> None:
    sale = cup_sale()
    sale.apply(Draft.set, quote=replace(sale.full_order.order.quote, shipping_method=ShippingMethod(is_pickup=True)))
    sale.apply(fulfilment_rules.ship, (LineItem("cup", 3),), "", "")
    assert (declare(sale), sale.full_order.order.attention_codes) == ("applied", ("pickup_withdrawn",))
    sale.apply(fulfilment_rules.receive_return, 1, None, (), None, "")
    assert not sale.full_order.order.needs_attention


def test_cash_on_delivery_is_due_for_shipped_units_and_refunded_on_return() -> None:
    sale = cup_sale(on_delivery=True)
    sale.deliver(cup=1)
    assert (declare(sale), sale.full_order.order.owed, sale.full_order.grants) == ("applied", 1490, {})
    sale.apply(payment_rules.mark_paid, 1, 1490, "receipt")
    sale.apply(fulfilment_rules.receive_return, 1, None, (), None, "")
    assert (sale.balance.owed, sale.full_order.order.attention_codes) == (1490, ("refund_by_hand",))
    sale.audit()


def test_withdrawal_during_a_dispute_does_not_refund_twice() -> None:
    sale = cup_sale()
    sale.deliver(cup=1)
    sale.reconcile(disputed=3490)
    assert (declare(sale), sale.full_order.refunds, sale.full_order.order.holds) == ("applied", {}, {"charged_back"})


def test_a_late_withdrawal_is_recorded_and_left_to_staff() -> None:
    sale = cup_sale()
    sale.deliver(cup=3)

    def declare_late(draft: Draft) -> None:
        draft.now_ms += 15 * 24 * 3600_000
        withdrawal_rules.declare(draft, "Ada", (), needs_staff=False)

    sale.apply(declare_late)
    sale.apply(payment_rules.dismiss_flags)
    assert not sale.accepts(payment_rules.dismiss_flags, "withdrawal")
    assert (sale.full_order.order.attention_codes, sale.full_order.returns) == (("withdrawal",), {})
    assert not sale.accepts(withdrawal_rules.confirm, 1, (), needs_staff=False)
    assert not sale.accepts(withdrawal_rules.close, 1, "", is_staff=False)
    assert not sale.accepts(withdrawal_rules.close, 1, "", is_staff=True)
    sale.apply(withdrawal_rules.close, 1, "Too late", is_staff=True)
    assert (sale.full_order.order.attention_codes, len(sale.full_order.order.withdrawals)) == ((), 1)
    sale.audit()


@pytest.mark.parametrize(
    ("rules", "limit"), [(fulfilment_rules, "RETURNS_MAX"), (withdrawal_rules, "SHORT_ORDER_LINES_MAX")]
)
def test_withdrawal_that_exceeds_a_limit_holds_the_order(
    rules: object, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sale = cup_sale()
    sale.deliver(cup=1)
    with monkeypatch.context() as patch:
        patch.setattr(rules, limit, 0)
        assert (declare(sale), sale.full_order.grants) == ("open", {})
    assert not sale.accepts(fulfilment_rules.release)
    assert not sale.accepts(fulfilment_rules.ship, ONE_CUP, "", "")
    sale.apply(withdrawal_rules.apply, 1, ())
    assert (sale.full_order.order.attention_codes, sale.balance.granted) == ((), 2000)
    sale.audit()


@pytest.mark.parametrize(("items", "holds"), [((), ("withdrawn_by_customer",)), (ONE_CUP, ())])
def test_withdrawn_goods_returned_to_sender_are_not_reshipped(
    items: tuple[LineItem, ...], holds: tuple[str, ...]
) -> None:
    sale = cup_sale()
    parcel = (LineItem("cup", 2),)
    sale.apply(fulfilment_rules.ship, parcel, "Post", "P")
    declare(sale, items)
    for number in sale.full_order.returns:
        sale.apply(fulfilment_rules.close_return, number, "refused at the door")
    sale.apply(fulfilment_rules.take_back, 1, parcel, "refused at the door")
    assert sale.full_order.order.holds == {"undelivered", *holds}
    sale.audit()


def test_a_late_transfer_does_not_reopen_a_withdrawn_order() -> None:
    sale = cup_sale(by_transfer=True, is_paid=False)
    sale.apply(Draft.set, is_cancelled_by_shop=True)
    sale.apply(cancellation_rules.cancel, "not paid")
    sale.apply(payment_rules.on_voided, 1)
    assert Draft(sale.full_order, now_ms()).allows(
        lambda draft: payment_rules.accept_late(draft, 1, None, "statement 2")
    )
    sale.apply(withdrawal_rules.declare, "Ada", (), needs_staff=False)
    assert not sale.accepts(payment_rules.accept_late, 1, None, "statement 2")


def test_acknowledgement_for_shipped_free_goods_is_not_rate_limited() -> None:
    sale = cup_sale()
    sale.deliver(cup=1)
    assert not is_rate_limited(replace(sale.full_order, payments={}), OrderEmail.WITHDRAWAL)


def test_partial_withdrawal_limit_does_not_block_a_full_withdrawal() -> None:
    sale = Sale({"cup": Item(1000, 30, 19000)})
    accepted = [
        sale.accepts(withdrawal_rules.declare, "Ada", (LineItem("cup", n),), needs_staff=False) for n in range(1, 7)
    ]
    assert (accepted, declare(sale), sale.balance.granted) == ([True] * 5 + [False], "applied", 30_000)


def test_unconfirmed_withdrawals_block_neither_shipping_nor_the_customer() -> None:
    sale = cup_sale()
    record = withdrawal_rules.record_unconfirmed
    for source, limit in ((WithdrawalSource.NUMBER, 1), (WithdrawalSource.NUMBER_AND_EMAIL, 3)):
        assert sum(sale.accepts(record, source, 1, f"{source} {n}", "e@example.com", "") for n in range(5)) == limit
    assert exportable_lines(sale.full_order, now_ms(), Restore()) == [LineItem("cup", 3)]
    sale.deliver(cup=1)
    assert (sale.full_order.grants, declare(sale)) == ({}, "applied")


@pytest.fixture
def outbox() -> Outbox:
    return Outbox()


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path, outbox: Outbox) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        yield paid_shop


async def submit_withdrawal(
    paid_shop: PaidShop, order: str, email: str = "ada@example.com", **fields: str
) -> ClientResponse:
    headers = {"Idempotency-Key": secrets.token_hex(16), "X-Forwarded-For": "192.0.2.1"}
    body = {"order": order, "name": "Ada Byron", "email": email, **fields}
    return await paid_shop.shop.orders.post("/v1/withdrawals", json=body, headers=headers)


async def test_withdrawal_without_the_order_link_is_recorded_but_not_applied(
    paid_shop: PaidShop, store: kvstore.Client, outbox: Outbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    await problem(await submit_withdrawal(paid_shop, "1"), 404, "not_found")
    await configure_eu_shop(paid_shop)
    placed = await place_guest_order(paid_shop, language="de", payment=CARD)
    order = placed["order"]
    guest = Person(placed["order"]["user_id"], "", placed["token"])
    path = f"/v1/orders/{order['id']}"
    await outbox.next("order-paid")

    async def deny_all(*_: object, was_deferred: bool) -> bool:
        return False

    monkeypatch.setattr(EmailBudget, "take", deny_all)
    responses = [
        await submit_withdrawal(paid_shop, number, "eve@example.com") for number in (order["number"], order_number(7))
    ]
    assert [(response.status, list(await response.json())) for response in responses] == [(202, ["received_at"])] * 2
    message = await outbox.next("order-withdrawal")
    assert message.to == "ada@example.com"
    for part in ("widerrufe", "Gesamte Bestellung", "Eingegangen am", placed["token"]):
        assert part in message.text
    assert ("Byron" in message.text, "eve@" in message.text) == (False, False)

    await submit_withdrawal(paid_shop, order["number"], "eve@example.com", items="spam")  # over the limit
    await wait_for_count(store, DECLARATIONS, 2)

    async def is_alerted() -> bool:
        return AlertKind.UNMATCHED_WITHDRAWAL in await recent_alerts(store)

    await until(is_alerted, PATIENCE_S, "an alert", poll_s=0.01)
    await drain_emails(store)
    overview = await paid_shop.get(f"{path}/overview", guest)
    assert (outbox.mails, overview["order"]["state"], len(overview["withdrawals"])) == ([], "confirmed", 1)
    await submit_withdrawal(paid_shop, order["number"])
    assert "Byron" not in (await outbox.next("order-withdrawal")).text  # paying does not verify the mailbox
    assert "Byron" not in str(await paid_shop.get(f"{path}/overview", guest))
    assert "Byron" in str(await paid_shop.get(f"{path}/overview", paid_shop.staff))
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/withdrawals/1/apply", {}), 404, "not_found")
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/withdrawals", {"name": "Ada"}), 403, "forbidden")
    assert (await paid_shop.post_ok(guest, f"{path}/withdrawals/1/apply", {}))["state"] == "applied"
    await outbox.next("order-refunded")

    unmatched = (await paid_shop.get("/v1/withdrawals", paid_shop.staff))["data"]
    assert [withdrawal["order"] for withdrawal in unmatched] == [order_number(7), order["number"]]
    for withdrawal in unmatched:
        await paid_shop.post_ok(paid_shop.staff, f"/v1/withdrawals/{withdrawal['id']}/attended")
    exports = await paid_shop.get("/v1/order-exports?guest_email=ada@example.com", await paid_shop.shop.admin())
    assert exports["data"][0]["withdrawals"][0]["name"] == "Ada Byron"
    assert not [record.key async for record in store.scan(prefix=b"orders/") if b"Byron" in record.value]
    await paid_shop.post_ok(guest, f"{path}/erase-contact")
    assert (await paid_shop.get(f"{path}/overview", paid_shop.staff))["withdrawals"][0]["name"] == ""
    assert (await audit(store)).is_clean


async def test_withdrawal_after_a_restore_is_left_to_staff(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await configure_eu_shop(paid_shop)
    order = await paid_shop.place_order()
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, state="confirmed")
    await store.put(RESTORE_KEY, encode(Restore(LostInterval(0, now_ms() + 1), orders_ms=now_ms() + 1)))
    assert (await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/withdrawals", {"name": "Ada"}))[
        "state"
    ] == "open"
    await paid_shop.get(f"/v1/orders/{order['id']}/overview", paid_shop.staff)
    assert (await paid_shop.get("/v1/audit?action=read_order_overview", await paid_shop.shop.admin()))["data"]
    details = await paid_shop.get(f"/v1/orders/{order['id']}/details", paid_shop.staff)
    assert (details["order"]["state"], details["attention_codes"]) == ("confirmed", ["withdrawn_by_customer"])


async def test_spam_and_floods_are_limited(paid_shop: PaidShop, outbox: Outbox) -> None:
    await configure_eu_shop(paid_shop)
    await submit_withdrawal(
        paid_shop, (await place_guest_order(paid_shop))["order"]["number"], items="Visit evil.example"
    )
    text = (await outbox.next("order-withdrawal")).text
    assert ("evil" in text, "Byron" in text) == (False, False)
    await paid_shop.stop_workers()
    for _ in range(withdrawals.WITHDRAWALS_PER_DAY - 1):
        assert (await submit_withdrawal(paid_shop, "a guess")).status == 202
    await problem(await submit_withdrawal(paid_shop, "a guess"), 429, "rate_limited")
