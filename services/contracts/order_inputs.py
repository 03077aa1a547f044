"""Request body types shared by the checkout, order and payment endpoints."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar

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
        description="The shop page to which the provider redirects the customer after payment. `{order_id}` is "
        "replaced with the order's id. Required by some providers, such as `stripe`.",
    ),
]


class LineItemInput(RequestBody, frozen=True):
    """A quantity of one product."""

    sku: Sku
    quantity: Annotated[int, Meta(ge=1, le=QUANTITY_MAX, examples=[1])]


class PaymentInput(RequestBody, frozen=True):
    """An attempt to pay for an order.

    `provider` is one of those listed by `GET /v1/payment-methods`, and defaults to the shop's first provider. `token`
    is the card token that the browser obtained from the provider. Send it only for the `token` flow.
    """

    schema_extra: ClassVar[dict[str, Any]] = {"examples": [{"token": "tok_ok"}]}

    provider: Annotated[str, Meta(max_length=40, examples=[""])] = ""
    token: Annotated[str, Meta(max_length=200, pattern=r"\A[!-~]*\Z", examples=["tok_ok"])] = ""
    capture: CaptureMode = CaptureMode.AUTOMATIC
    return_url: ReturnUrl | None = None

    def check_allowed(self, caller: Caller | None) -> None:
        """Raise `Problem` (`forbidden`) if the caller may not use these options. `caller` is None for guests."""
        if self.capture is CaptureMode.MANUAL and not (caller and caller.is_staff):
            raise Problem("forbidden", "Only staff may use manual capture")
