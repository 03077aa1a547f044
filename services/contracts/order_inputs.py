"""The parts of request bodies that both checkout and the endpoints of orders and payments use."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from services.contracts.catalogue.products import QUANTITY_MAX, Sku
from services.contracts.orders import CaptureMode
from services.shared.auth.tokens import Caller
from services.shared.http.bodies import RequestBody
from services.shared.problems import Problem

ReturnUrl = Annotated[
    str,
    Meta(
        max_length=500,
        pattern=r"\Ahttps?://[!-~]+\Z",
        description="The page to which the provider sends the customer back. The order's id takes the place of "
        "`{order_id}` in it. It must be a page of the shop. Some providers need it, such as `stripe`.",
    ),
]


class LineItemInput(RequestBody, frozen=True):
    """A quantity of one product, as a client sends them."""

    sku: Sku
    quantity: Annotated[int, Meta(ge=1, le=QUANTITY_MAX, examples=[1])]


class PaymentInput(RequestBody, frozen=True):
    """An attempt to pay an order. `provider` is one of `GET /v1/payment-methods`. Without it, the shop's first provider
    is used. Send `token` only if the provider's flow is `token`. It stands for the customer's card, and the customer's
    browser gets it from the provider."""

    provider: Annotated[str, Meta(max_length=40, examples=[""])] = ""
    token: Annotated[str, Meta(max_length=200, pattern=r"\A[!-~]*\Z", examples=["tok_ok"])] = ""
    capture: CaptureMode = CaptureMode.AUTOMATIC
    return_url: ReturnUrl | None = None

    def check_allowed(self, caller: Caller | None) -> None:
        """Raise `Problem` `forbidden` if the caller may not pay in this way. None is a guest."""
        if self.capture is CaptureMode.MANUAL and not (caller and caller.is_staff):
            raise Problem("forbidden", "Only staff may use manual capture")
