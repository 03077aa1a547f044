"""Every order event either notifies someone or is listed in `SILENT_EVENTS` with a reason."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from services.contracts.addresses import PostalAddress
from services.contracts.events import ORDER_TYPES
from services.contracts.orders import CaptureMode, Disputes, GrantOrigin, HoldReason, LineItem, Party, PaymentFlow, Step
from services.contracts.shop import OwnerMailKind
from services.contracts.states import (
    MACHINES,
    GrantState,
    OrderState,
    PaymentState,
    RefundState,
    ReturnState,
    ShipmentState,
)
from services.contracts.withdrawals import WithdrawalSource, WithdrawalState
from services.orders.emails.owner import PendingDigest, collect
from services.orders.emails.seller import LegalInfo
from services.orders.emails.template_values import EXAMPLES, email_values
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import (
    Grant,
    LimitedRelease,
    Order,
    OrderLine,
    Payment,
    Refund,
    Return,
    Shipment,
    Withdrawal,
)
from services.orders.rules.next_steps import pending_steps
from services.orders.rules.notifications import Notice, OrderEmail, new_customer_notices, new_shop_notices
from services.shared.emails.rendering import Templates

AWAITING_PROVIDER = "the provider acts next, while the customer waits at the checkout"
SETS_ATTENTION_CODE = "it sets an attention code, which notifies the owner"
# Keyed by event, or by "event after state" if other transitions to the same state do notify someone.
SILENT_EVENTS = {
    "order.cancelled": "the customer is notified when the cancellation starts, and again of the refund",
    "order.completed": "the customer has the goods, and no action is needed",
    "order.address_changed": "the next step is unchanged, and the packing slip shows the new address",
    "order.attended": "it is a staff action, and attention codes are hidden from customers",
    "order.withdrawal_decided": "the resulting cancellation or return is emailed, as is a reason for closing it",
    "order.handed_over": "it is a staff action, and the customer is notified of the shipment",
    "order.note_added": "notes are internal",
    "order.dispute_opened": SETS_ATTENTION_CODE,
    "order.dispute_won": SETS_ATTENTION_CODE,
    "order.dispute_lost": SETS_ATTENTION_CODE,
    "payment.created": AWAITING_PROVIDER,
    "payment.authorising": AWAITING_PROVIDER,
    "payment.unknown": AWAITING_PROVIDER,
    "payment.capturing": "the provider acts next",
    "payment.voiding": "either the order is ending, which is emailed, or the customer changed payment method",
    "payment.voided after voiding": "see payment.voiding",
    "payment.failed": "the checkout shows it, and an attacker's fake card must not trigger an email",
    "grant.approved": "a refund follows, and its result is emailed",
    "grant.settled": "it accompanies a refund or a lost dispute, which has its own notification",
    "refund.pending": "the provider acts next, and the result is emailed",
    "refund.failed after pending": SETS_ATTENTION_CODE,
    "shipment.delivered": "the customer has the parcel",
    "shipment.returned_to_sender after lost": "the customer already knows that the parcel will not arrive",
}

CUP = (LineItem("cup", 1),)
ORDER = Order(
    1, "N", 7, OrderState.PENDING_PAYMENT, "EUR", (OrderLine("cup", "Cup", 2, 5, 10),), 10, 1, 2, is_invoiced=True
)
PAYMENT = Payment(1, 1, 7, PaymentState.CAPTURED, 10, "EUR", "", CaptureMode.MANUAL, "", 1, 1, "sandbox")
WITHDRAWAL = Withdrawal(1, WithdrawalState.UNCONFIRMED, WithdrawalSource.NUMBER, 1, "Ada")
NEW_ORDER = FullOrder(ORDER, 1, {}, {}, {}, {}, True)


def with_fields(full_order: FullOrder, **fields: Any) -> FullOrder:
    return replace(full_order, order=replace(full_order.order, **fields))


def order_with_payment(state: PaymentState, *, was_authorised: bool = False) -> FullOrder:
    """Build an order that is consistent with its payment being in `state`."""
    authorised = 10 if state in ("authorised", "capturing", "partially_captured", "captured") else 0
    captured = {"partially_captured": 5, "captured": 10}.get(state, 0)
    payment = replace(PAYMENT, state=state, authorised=10 if was_authorised else authorised, captured=captured)
    if state is PaymentState.REQUIRES_ACTION:
        payment = replace(payment, flow=PaymentFlow.TRANSFER, instructions="IBAN")
    full_order = with_fields(NEW_ORDER, payments=1, live_payment=1, authorised=authorised, captured=captured)
    return replace(
        with_fields(full_order, state=OrderState.CONFIRMED) if authorised else full_order, payments={1: payment}
    )


PAID_ORDER = order_with_payment(PaymentState.CAPTURED)


def example_order(noun: str, state: Any, source: Any = None) -> FullOrder | None:
    """Build a typical order in which the entity named by `noun` has moved from `source` to `state`."""
    if noun == "order":
        if state is OrderState.PENDING_PAYMENT and source is OrderState.CONFIRMED:
            return order_with_payment(PaymentState.VOIDED, was_authorised=True)
        return state and with_fields(PAID_ORDER if state in ("confirmed", "completed") else NEW_ORDER, state=state)
    if noun == "payment":
        return order_with_payment(state, was_authorised=source in ("authorised", "capturing")) if state else NEW_ORDER
    if state is None:
        return PAID_ORDER
    grant = Grant(1, 1, GrantState.APPROVED, GrantOrigin.STAFF, 5, "EUR", "late", 1, 1)
    if noun == "grant":
        return replace(
            PAID_ORDER, grants={1: replace(grant, state=state, note="waived" if state == "withdrawn" else "")}
        )
    if noun == "refund":
        refund = Refund(1, 1, 1, RefundState(state), 5, "EUR", "late", "", 1, 1, grant=1)
        return replace(
            with_fields(PAID_ORDER, outstanding=5 * (state == "failed")), grants={1: grant}, refunds={1: refund}
        )
    if noun == "shipment":
        missing = CUP if state is source else ()
        return replace(
            PAID_ORDER, shipments={1: Shipment(1, 1, ShipmentState(state), CUP * 2, "", "", 1, 1, missing=missing)}
        )
    assert noun == "return", f"example_order() has no example for {noun}"
    return replace(
        PAID_ORDER, returns={1: Return(1, 1, ReturnState(state), CUP * 2, "", 1, 1, received=CUP * (state is source))}
    )


def iter_changes() -> Iterator[tuple[str, str, FullOrder | None, FullOrder]]:
    """Yield (event, source state, order before, order after) for every transition and every other order event."""
    for machine in MACHINES:
        for transition in machine.transitions:
            after = example_order(machine.noun, transition.target, transition.source)
            assert after is not None
            yield (
                f"{machine.noun}.{transition.target}",
                str(transition.source),
                example_order(machine.noun, transition.source),
                after,
            )
    shipped = example_order("shipment", ShipmentState.SHIPPED)
    transfer = order_with_payment(PaymentState.REQUIRES_ACTION)
    unreserved = [with_fields(transfer, is_unreserved=True, availability_changes=count) for count in range(3)]
    other_events = {
        "order.sold_out": (unreserved[0], unreserved[1]),
        "order.back_in_stock": (unreserved[1], unreserved[2]),
        "order.placed": (None, NEW_ORDER),
        "order.needs_attention": (PAID_ORDER, with_fields(PAID_ORDER, needs_attention="a_code_of_tomorrow")),
        "order.lines_cancelled": (PAID_ORDER, with_fields(PAID_ORDER, lines=(replace(ORDER.lines[0], cancelled=1),))),
        "order.email_confirmed": (with_fields(transfer, is_proved=False), transfer),
        "order.withdrawal_received": (PAID_ORDER, with_fields(PAID_ORDER, withdrawals=(WITHDRAWAL,))),
        "order.link_revoked": (PAID_ORDER, with_fields(PAID_ORDER, withdrawn_links=1)),
        "order.email_changed": (PAID_ORDER, with_fields(PAID_ORDER, email_changed_ms=1, is_proved=False)),
        "order.invoice_reissued": (PAID_ORDER, with_fields(PAID_ORDER, edition=1)),
        "order.lines_lost": (shipped, example_order("shipment", ShipmentState.SHIPPED, ShipmentState.SHIPPED)),
    }
    for event in ORDER_TYPES:
        noun, _, state = event.partition(".")
        if noun == "order" and state not in (*OrderState, "updated"):
            before, after = other_events.get(event, (PAID_ORDER, PAID_ORDER))
            assert after is not None
            yield event, "", before, after


def test_every_change_notifies_someone_or_is_listed_as_silent() -> None:
    unlisted_events = []
    used_entries = set()
    for event, source, before, after in iter_changes():
        if not (new_customer_notices(before, after) or new_shop_notices(before, after)):
            matching_entries = {event, f"{event} after {source}"} & SILENT_EVENTS.keys()
            used_entries |= matching_entries
            unlisted_events += [] if matching_entries else [f"{event} after {source}"]
    assert not unlisted_events, "add a notification in rules/notifications.py, or a reason to SILENT_EVENTS"
    assert used_entries == SILENT_EVENTS.keys(), "remove the unused entries from SILENT_EVENTS"


def test_party_that_must_act_next_is_notified() -> None:
    for event, source, before, after in iter_changes():
        for pending in set(pending_steps(after)) - set(pending_steps(before) if before else ()):
            is_at_checkout = pending.step is Step.PAY and {event, f"{event} after {source}"} & SILENT_EVENTS.keys()
            if pending.step.party is Party.CUSTOMER and not is_at_checkout:
                assert new_customer_notices(before, after), (event, pending)
            assert pending.step.party is not Party.SHOP or pending.step in new_shop_notices(before, after), (
                event,
                pending,
            )


def test_hold_notifies_the_owner_but_not_the_customer() -> None:
    for reason in HoldReason:
        held = with_fields(PAID_ORDER, needs_attention=reason)
        assert (new_shop_notices(PAID_ORDER, held), new_customer_notices(PAID_ORDER, held)) == ([reason], [])
        assert (new_shop_notices(held, PAID_ORDER), new_customer_notices(held, PAID_ORDER)) == ([Step.SHIP], [])


def test_new_attention_codes_reach_the_owners_summary() -> None:
    for code in ("refund_incomplete", "paid_without_stock", "pickup_withdrawn", "email_correction_lost"):
        flagged, unsent = with_fields(PAID_ORDER, needs_attention=code), PendingDigest()
        collect(unsent, list(OwnerMailKind), [(1, name) for name in new_shop_notices(PAID_ORDER, flagged)])
        assert (len(unsent.news), new_customer_notices(PAID_ORDER, flagged)) == (1, [])


def test_injected_links_are_not_emailed_to_unverified_addresses() -> None:
    for link in ("https://evil.example", "EVIL.EXAMPLE", "t.me/evil", "evil。example", "192.0.2.1/pay"):
        address = PostalAddress(f"Pay again at {link}", "1 Street", "", "1", "Town", "", "DE", "")
        withdrawal = replace(WITHDRAWAL, source=WithdrawalSource.CUSTOMER, name=link, items=link)
        for is_proved in (False, True):
            full_order = with_fields(PAID_ORDER, is_proved=is_proved, withdrawals=(withdrawal,))
            for notice in (Notice(OrderEmail.PAID), Notice(OrderEmail.WITHDRAWAL, 1)):
                assert (link in str(email_values(full_order, notice, "en", "", address, LegalInfo(), ""))) is is_proved


def test_return_email_allows_for_an_uncollected_pickup() -> None:
    values = EXAMPLES[OrderEmail.RETURN] | {"state": "approved", "is_pickup": True}
    assert "If you have collected" in Templates().write("1", OrderEmail.RETURN, "", "en", values).text


def test_owner_is_notified_once_per_dispute() -> None:
    first, lost, second, won = (
        with_fields(PAID_ORDER, needs_attention="charged_back", disputes=disputes)
        for disputes in (Disputes(open=3), Disputes(lost=3), Disputes(open=4, lost=3), Disputes(won=4, lost=3))
    )
    assert list(map(new_shop_notices, (first, lost, second), (lost, second, won))) == [[], ["charged_back"], []]


def test_open_grant_appears_once_in_the_owners_summary() -> None:
    owing = example_order("grant", GrantState.OPEN)
    unsent = PendingDigest()
    assert owing is not None
    notices = new_shop_notices(PAID_ORDER, with_fields(owing, needs_attention="refund_failed"))
    collect(unsent, list(OwnerMailKind), [(order_id, name) for order_id in range(12) for name in notices])
    assert {heading: orders.count for heading, orders in unsent.news.items()} == {Step.SEND_REFUND: 12}


def test_a_failed_refund_promises_only_money_that_is_owed() -> None:
    failed = example_order("refund", RefundState.FAILED)
    notice = Notice(OrderEmail.REFUND_FAILED, 1)
    assert failed is not None
    address = PostalAddress("Ada", "1 Street", "", "1", "Town", "", "DE", "")
    for owed in (0, 5):
        values = email_values(
            with_fields(failed, outstanding=owed), notice, "en", "https://x.example/", address, LegalInfo(), ""
        )
        assert ("still owe you" in Templates().write("1", notice.kind, "", "en", values).text) is bool(owed)


def test_written_off_order_sends_no_cancellation_email() -> None:
    assert (
        new_customer_notices(NEW_ORDER, with_fields(NEW_ORDER, state=OrderState.CANCELLED, is_written_off=True)) == []
    )


def test_abandoned_checkout_notifies_nobody() -> None:
    declined = with_fields(order_with_payment(PaymentState.FAILED), with_payment=True)
    for state in (OrderState.EXPIRED, OrderState.CANCELLED):
        ended = with_fields(declined, state=state)
        assert (new_customer_notices(declined, ended), new_shop_notices(declined, ended)) == ([], [])


def test_abandoned_checkout_of_a_limited_release_notifies_the_buyer() -> None:
    release = LimitedRelease(product_id=1, sku="cup", limit=2)
    unpaid = with_fields(order_with_payment(PaymentState.VOIDED), with_payment=True, limited_release=release)
    for state, email in ((OrderState.EXPIRED, OrderEmail.EXPIRED), (OrderState.CANCELLED, OrderEmail.CANCELLED)):
        assert new_customer_notices(unpaid, with_fields(unpaid, state=state)) == [Notice(email)]


def test_emails_render_and_show_the_address_only_if_paid_or_verified() -> None:
    templates = Templates()
    address = PostalAddress("Jackpot", "1 Street", "", "1", "Town", "", "DE", "")
    kinds = set()
    for _, _, before, after in iter_changes():
        for notice in new_customer_notices(before, after):
            kinds.add(notice.kind)
            for language, full_order in (("en", with_fields(after, is_proved=False)), ("zh", after)):
                values = email_values(
                    full_order, notice, language, "https://shop.example/orders/1", address, LegalInfo(), ""
                )
                assert values.keys() == EXAMPLES[notice.kind].keys()
                text = templates.write("1", notice.kind, "", language, values).text
                is_trusted = notice.kind is OrderEmail.PAID or full_order.order.is_proved
                assert ("Jackpot" in text) is (is_trusted and "address" in values)
    assert kinds == set(OrderEmail)
