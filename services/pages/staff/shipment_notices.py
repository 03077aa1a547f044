"""Confirms a shipment's new state to staff, in the words that fit a parcel, a pickup or a service."""

from __future__ import annotations

from typing import Final

from services.pages.presentation.wording import N_
from services.pages.visitor.visit import Visit

_SHIPMENT_NOTICES: Final = {
    "shipped": N_("Marked as shipped."),
    "delivered": N_("Marked as delivered."),
    "returned_to_sender": N_("Shipment marked as returned to sender."),
    "pickup_shipped": N_("Marked as ready for pickup."),
    "pickup_delivered": N_("Marked as picked up."),
    "pickup_returned_to_sender": N_("Marked as not picked up."),
    "service_shipped": N_("Marked as fulfilled."),
    "service_delivered": N_("Marked as completed."),
    "service_returned_to_sender": N_("Marked as not provided."),
}


def flash_shipment_state(visit: Visit, state: str) -> None:
    """Confirm a shipment's new state in the words for the form's `delivery`, which is a `DeliveryKind`."""
    visit.flash(_SHIPMENT_NOTICES.get(f"{visit.text('delivery')}_{state}", _SHIPMENT_NOTICES[state]))
