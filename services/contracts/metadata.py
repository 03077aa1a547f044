"""Opaque key-value pairs that integrations attach to orders and products."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from services.contracts.catalogue.products import LINE_PATTERN
from services.shared.problems import field_problem
from services.shared.store.records import encode

# The maximum size as JSON, which is enough for 20 UUIDs. It is kept small because anonymous clients can send metadata,
# and events include a copy.
BYTES_MAX: Final = 1024

Metadata = Annotated[
    dict[
        Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.-]{1,40}\Z")],  # both length limits match Stripe's
        Annotated[str, Meta(max_length=500, pattern=LINE_PATTERN)],
    ],
    Meta(
        max_length=BYTES_MAX // len('"k":"v",'),  # more keys can never fit
        description="Custom key-value pairs. Omitted keys are unchanged, and an empty value deletes its key. The "
        f"result is limited to {BYTES_MAX} bytes of JSON. It is visible to customers and included in "
        "events, so do not store secrets.",
        examples=[{"erp_id": "A-17"}],
    ),
]


def merge_metadata(current: dict[str, str], changes: dict[str, str]) -> dict[str, str]:
    """Apply `changes`, where an empty value deletes its key. Raises `Problem` (`invalid_body`) if too large."""
    merged = {key: value for key, value in (current | changes).items() if value}
    if (size := len(encode(merged))) > BYTES_MAX:
        detail = f"The metadata would be {size} bytes of JSON, but the limit is {BYTES_MAX}: shorten or remove values"
        raise field_problem("/metadata", "too_many_bytes", detail)
    return merged
