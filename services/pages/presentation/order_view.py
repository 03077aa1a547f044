"""The view model of an order page, and the form actions that customers and staff share.

The order service reports which actions are allowed, so the storefront contains none of those rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Iterable

import msgspec

from services.contracts.addresses import PostalAddress
from services.contracts.invoices import Invoicing, Summary
from services.contracts.orders import (
    ActionBody,
    DeliveryKind,
    EventBody,
    GrantOrigin,
    HoldReason,
    LineItem,
    OrderAction,
    OrderBody,
    OrderPageBody,
    PaymentBody,
    PaymentFlow,
    ShipmentBody,
    StaffOrderBody,
    Step,
    is_guest,
)
from services.contracts.prices import remaining_total
from services.contracts.shipping import tracking_link
from services.contracts.states import AWAITING_PROVIDER, OrderState, PaymentState, ShipmentState
from services.pages.presentation.wording import N_, STAFF_ONLY_EVENTS, state_key
from services.pages.visitor.visit import Visit

_EVENTS_PER_PAGE = 50  # a typical order has a dozen; older events are paginated

# Bank transfers and cash payments involve no provider, so these states are labelled differently.
_MANUAL_PAYMENT_STATES = {"authorising": "created", "authorised": "due_on_delivery", "voided": "cancelled"}


def owed(order: OrderBody) -> int:
    """Return the order total less cancelled items, in minor units. It includes shipping."""
    return remaining_total(order.total, [(line, line.cancelled) for line in order.lines])


def unshipped_units(order: OrderBody) -> int:
    units = sum(line.quantity - line.cancelled - line.shipped for line in order.lines)
    return units if order.state is OrderState.CONFIRMED else 0


def reveal_holds(order: OrderBody, attention_codes: Iterable[str]) -> OrderBody:
    """Return the order as staff see it: `is_on_hold` also if a hold that is hidden from the customer stops shipping."""
    is_stopped = unshipped_units(order) and not set(HoldReason).isdisjoint(attention_codes)
    return msgspec.structs.replace(order, is_on_hold=True) if is_stopped else order


class OrderView(OrderPageBody, frozen=True, kw_only=True):
    """An order prepared for display. `names` maps SKUs to line names. `attention_codes` is empty for customers."""

    names: dict[str, str]
    ship_to: PostalAddress | None
    attention_codes: tuple[str, ...] = ()
    is_email_blocked: bool = False
    is_mailed: bool = True
    return_address: PostalAddress | None = None

    def action(self, name: str, number: int | None = None) -> ActionBody | None:
        """Return the named `OrderAction` if the visitor may take it now, or None.

        `number` selects a specific payment, shipment, return or refund.
        """
        kind = OrderAction(name)
        return next(
            (action for action in self.actions if action.name is kind and number in (None, action.number)), None
        )

    @property
    def holds(self) -> list[str]:
        return [code for code in self.attention_codes if code in set(HoldReason)]

    @property
    def may_have_shipped(self) -> bool:
        """Whether staff are asked if the order left before a restore. An unpaid order may have lost its payment too."""
        has_transfer = self.waiting_flow is PaymentFlow.TRANSFER and self.action("mark_paid") is not None
        return HoldReason.MAY_HAVE_SHIPPED in self.holds or (self.is_restored and has_transfer)

    @property
    def unshipped_lines(self) -> list[LineItem]:
        lines = (LineItem(line.sku, line.quantity - line.cancelled - line.shipped) for line in self.order.lines)
        return [line for line in lines if line.quantity]

    @property
    def faulty_units(self) -> Counter[str]:
        """The units that were replaced and not yet scrapped, by SKU. A return does not restock them by default."""
        arrived: Counter[str] = Counter()
        failed: Counter[str] = Counter()
        for parcel in self.shipments:
            units = Counter({item.sku: item.quantity for item in parcel.replacements})
            if parcel.state in (ShipmentState.LOST, ShipmentState.RETURNED_TO_SENDER):
                failed |= units  # not summed, because a later parcel usually repeats a failed one
            else:
                arrived += units
        scrapped: Counter[str] = Counter()
        for return_ in self.returns:
            scrapped.update({item.sku: item.quantity for item in return_.received})
            scrapped.subtract({item.sku: item.quantity for item in return_.restocked})
        return (arrived | failed) - scrapped

    def skus_of(self, lines: tuple[LineItem, ...]) -> set[str]:
        """Return the SKUs as a set, which a template cannot build. Searching a list would be slow for a long order."""
        return {line.sku for line in lines}

    def name_of(self, sku: str) -> str:
        return self.names.get(sku, sku)

    def tracking_link(self, parcel: ShipmentBody) -> str:
        return tracking_link(parcel.carrier, parcel.tracking)

    def is_for_customer(self, event: EventBody) -> bool:
        number = event.data.get("number")
        if event.type.startswith("refund."):
            return any(refund.number == number for refund in self.refunds)
        if event.type.startswith("grant."):
            return any(grant.number == number and grant.origin is not GrantOrigin.PROVIDER for grant in self.grants)
        return event.type not in STAFF_ONLY_EVENTS

    def shown_state(self, kind: str, number: int, state: str) -> str:
        """Return the `wording.STATES` key for the state of a payment, shipment, return or refund."""
        if state == PaymentState.PARTIALLY_CAPTURED and self.order.captured >= owed(self.order):
            return PaymentState.CAPTURED  # the rest was cancelled
        is_manual = kind == "payment" and any(
            payment.flow.is_manual for payment in self.payments if payment.attempt == number
        )
        return state_key(self.order.delivery_kind, _MANUAL_PAYMENT_STATES.get(state, state) if is_manual else state)

    def is_shown(self, event: EventBody) -> bool:
        """Return False for the steps of a transfer or cash payment that exist only for payments at a provider."""
        is_manual = any(
            payment.flow.is_manual for payment in self.payments if payment.attempt == event.data.get("attempt")
        )
        return not (is_manual and event.type in ("payment.capturing", "payment.voiding"))

    @property
    def is_pickup_held(self) -> bool:
        return self.order.delivery_kind is DeliveryKind.PICKUP and self.order.is_on_hold

    @property
    def payment(self) -> PaymentBody | None:
        """The latest payment attempt."""
        return self.payments[-1] if self.payments else None

    @property
    def is_paying(self) -> bool:
        """Whether the provider is processing a payment, as opposed to waiting for the customer."""
        return self.payment is not None and self.payment.state in AWAITING_PROVIDER

    @property
    def is_guest_order(self) -> bool:
        return is_guest(self.order.user_id)

    @property
    def waiting_flow(self) -> PaymentFlow | None:
        """The flow of the payment that requires customer action, or None."""
        payment = self.payment
        return payment.flow if payment is not None and payment.state is PaymentState.REQUIRES_ACTION else None

    @property
    def progress(self) -> int:
        """The progress step: 1 placed, 2 paid, 3 shipped, 4 delivered, or 0 if cancelled or expired."""
        if self.order.state not in (OrderState.CONFIRMED, OrderState.COMPLETED):
            return int(self.order.state is OrderState.PENDING_PAYMENT)
        if self.is_pickup_held:
            return 2
        return {"shipped": 3, "delivered": 4}.get(self.order.fulfilment_status, 2)


def order_path(visit: Visit, suffix: str = "") -> str:
    """Return the API path of the order in the request URL."""
    return f"/v1/orders/{visit.path_param('id')}{suffix}"


async def read_order(visit: Visit, *, with_details: bool = False) -> OrderView:
    """Fetch the order in the request URL. `with_details` applies only to staff. Raises `Refusal`."""
    get = visit.orders.get
    path = order_path(visit)
    after = visit.parameter("starting_after")
    page = await get(f"{path}/page", OrderPageBody, limit=_EVENTS_PER_PAGE, starting_after=after)
    visit.shown_event = page.last_event
    fields = msgspec.structs.asdict(page)
    # Fetch the details last, so that the address shown to staff is never older than the version in their forms.
    if visit.is_staff:
        details = await get(f"{path}/details", StaffOrderBody)
        fields["contact"] = details.contact
        if with_details:
            fields["order"] = reveal_holds(page.order, details.attention_codes)
            fields |= {"attention_codes": details.attention_codes, "is_email_blocked": details.is_email_blocked}
            fields["is_mailed"] = details.is_mailed
    # Listing documents also issues the pending ones, which is slow. Skip it on the confirmation page, which only needs
    # a link to its one invoice.
    if page.waiting_documents and (with_details or page.waiting_documents + len(page.documents) > 1):
        fields["documents"] = await get(f"{path}/documents", list[Summary])
    awaits_return = page.order.needs_shipping and any(turn.step is Step.SEND_GOODS_BACK for turn in page.turns)
    if awaits_return and (invoicing := await visit.orders.find("/v1/invoicing", Invoicing)):
        fields["return_address"] = invoicing.seller.address
    names = {line.sku: line.name for line in page.order.lines}
    return OrderView(**fields, names=names, ship_to=fields["contact"] and fields["contact"].ship_to)


def order_changes(visit: Visit) -> AsyncGenerator[None, None]:
    """Yield whenever the order has an event that the browser has not displayed yet."""
    return visit.orders.changes(order_path(visit, "/events/stream"), lambda: visit.shown_event)


def stopping_message(order: OrderBody) -> str:
    """Return the untranslated reply to a customer who cancels an order that is already with the warehouse."""
    if order.delivery_kind is DeliveryKind.PARCEL:
        return N_("We are checking whether the parcel can still be stopped.")
    return N_("We are reviewing your request to cancel.")


async def cancel_order(visit: Visit) -> None:
    body = {"reason": visit.text("reason") or None, "written_off": visit.quantities("written_off", allow_empty=True)}
    order = (await visit.command(order_path(visit, "/cancel"), body)).decoded(OrderBody)
    if order.may_have_left:
        visit.flash(stopping_message(order))
    else:
        visit.flash(N_("The order is being cancelled."))


async def confirm_order(visit: Visit) -> str:
    await visit.command(order_path(visit, "/confirm-email"), {"code": visit.text("code")})
    visit.flash(N_("Your email address has been confirmed for this order."))
    return visit.request.path


async def change_address(visit: Visit) -> None:
    await visit.command(order_path(visit, "/ship-to"), visit.confirmed_address())
    visit.flash(N_("The delivery address has been updated."))


async def request_return(visit: Visit) -> None:
    reason = visit.text("reason") or visit.reader.text(N_("No reason given"))
    await visit.command(order_path(visit, "/returns"), {"lines": visit.quantities(), "reason": reason})
    visit.flash(N_("The return has been requested."))
