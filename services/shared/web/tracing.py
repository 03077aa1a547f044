"""Trace context (https://www.w3.org/TR/trace-context/): marks everything that follows from one request with its trace.

If a request has a valid `traceparent` header, the service keeps it. Otherwise it makes a new one. The value is in every
line of the log. Durable jobs store it, so the worker that runs a job continues the same trace. Handlers send it along
when they call a payment provider (`traceparent()`).

The services only pass the trace on, and record no spans. So the parent id in it remains that of the caller. Answers do
not contain it.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from typing import Final

from services.shared.store.ids import random_bits

HEADER: Final = "traceparent"

# Version, trace, parent, flags. A later version may append fields, which are ignored. "ff" is not a valid version.
_VALID: Final = re.compile(
    r"\A(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?\Z"
)
_CHARS_MAX: Final = 256  # the present version has 55

_current: ContextVar[str] = ContextVar("traceparent", default="")


def traceparent() -> str:
    """Return the present trace as a `traceparent` value, or an empty text if there is none."""
    return _current.get()


def begin(header: str | None) -> str:
    """Continue the trace in `header`, or begin a new one if it is None or not valid. Returns the `traceparent`
    value."""
    taken = _taken(header) if header is not None else None
    if taken is None:
        ids = random_bits(192).to_bytes(24).hex()
        # The last field says that nobody has recorded this trace.
        taken = f"00-{ids[:32]}-{ids[32:]}-00"
    _current.set(taken)
    return taken


def resume(remembered: str) -> None:
    """Continue a stored trace. An empty text means that there is none."""
    _current.set(remembered)


def _taken(header: str) -> str | None:
    match = _VALID.match(header) if len(header) <= _CHARS_MAX else None
    if match is None or (match[1] == "00" and match[5]):
        return None
    # Pass on a later version as the one that we know.
    return header if match[1] == "00" else f"00-{match[2]}-{match[3]}-{match[4]}"
