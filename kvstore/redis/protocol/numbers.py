"""Numbers as Redis reads and writes them."""

from __future__ import annotations

import math
from decimal import Decimal, localcontext

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.protocol.errors import CommandError, not_a_float, not_an_integer

# INCRBYFLOAT and HINCRBYFLOAT write at most this many digits after the point.
_DECIMALS_MAX = 17


def integer(text: bytes) -> int:
    """Return a signed 64-bit number. Raises `CommandError` if the text is not exactly as Redis would write it."""
    try:
        number = int(text)
    except ValueError:
        raise not_an_integer() from None
    if b"%d" % number != text or not INT64_MIN <= number <= INT64_MAX:  # int() also takes "+1", " 1" and "1_000"
        raise not_an_integer()
    return number


def natural(text: bytes, error: str, least: int = 0) -> int:
    """Return a number from `least` on. Raises `CommandError` with the text of `error`."""
    try:
        number = integer(text)
    except CommandError:
        raise CommandError(error) from None
    if number < least:
        raise CommandError(error)
    return number


def random_count(text: bytes) -> int:
    """Return how many random members a client asks for. If the number is negative, they may repeat. Raises
    `CommandError`."""
    number = integer(text)
    if number == INT64_MIN:
        raise CommandError(f"ERR value is out of range, value must between {-INT64_MAX} and {INT64_MAX}")
    return number


def real(text: bytes, error: str = "") -> float:
    """Return a double, which may be infinite. Raises `CommandError`, with the text of `error` if it is given."""
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if math.isnan(number) or text.strip() != text or b"_" in text:
        raise CommandError(error) if error else not_a_float()
    return number


def decimal_sum(text: bytes, increment: bytes) -> bytes:
    """Return the sum of two numbers with decimals, as INCRBYFLOAT writes it. Raises `CommandError`."""
    for part in (text, increment):
        real(part)
    with localcontext() as context:
        context.prec = 40
        context.clear_traps()  # the sum of inf and -inf, or a huge exponent, then gives NaN or infinity
        total = Decimal(text.decode()) + Decimal(increment.decode())
        if not total.is_finite() or abs(total) > Decimal("1e308"):
            raise CommandError("ERR increment would produce NaN or Infinity")
        written = f"{total:.{_DECIMALS_MAX}f}".rstrip("0").rstrip(".")
    return b"0" if written == "-0" else written.encode()


class FixedPoint(float):
    """A double that Redis writes with up to 17 digits after the point, such as a longitude."""


def write_real(number: float) -> bytes:
    """Return a double as text, with the 17 digits that Redis writes."""
    if isinstance(number, FixedPoint):
        return (b"%.17f" % number).rstrip(b"0").rstrip(b".")
    return b"%.17g" % number
