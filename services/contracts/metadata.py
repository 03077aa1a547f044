"""Metadata: keys and values that other programs attach to an order or a product. The shop only stores them."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from services.contracts.catalogue.products import LINE_PATTERN
from services.shared.problems import field_problem
from services.shared.store.records import encode

BYTES_MAX: Final = 1024  # as JSON: enough for 20 UUIDs. Strangers can send metadata, and each event has a copy

Metadata = Annotated[
    dict[
        Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.-]{1,40}\Z")],  # both lengths are those of Stripe
        Annotated[str, Meta(max_length=500, pattern=LINE_PATTERN)],
    ],
    Meta(
        max_length=BYTES_MAX // len('"k":"v",'),  # more keys can never fit
        description="Your own keys and values. Keys that you leave out stay, and an empty value removes its key. The "
        f"result may have {BYTES_MAX} bytes of JSON. Customers and events get it: send no secrets.",
        examples=[{"erp_id": "A-17"}],
    ),
]


def merged_metadata(before: dict[str, str], changes: dict[str, str]) -> dict[str, str]:
    """Return metadata with these changes. An empty value removes its key. Raises `Problem` `invalid_body`."""
    merged = {key: value for key, value in (before | changes).items() if value}
    if (size := len(encode(merged))) > BYTES_MAX:
        detail = f"The metadata would have {size} bytes of JSON, and may have {BYTES_MAX}: shorten or remove values"
        raise field_problem("/metadata", "too_many_bytes", detail)
    return merged
