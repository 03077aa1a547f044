"""Redis-compatible number parsing and formatting."""

from __future__ import annotations

import math
from decimal import ROUND_HALF_EVEN, Context, Decimal, localcontext

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.protocol.errors import CommandError, not_a_float, not_an_integer
from kvstore.work import pace

# The maximum number of decimal places in the results of INCRBYFLOAT and HINCRBYFLOAT.
_DECIMALS_MAX = 17
# Independent of the process's own decimal context. Without traps, errors produce NaN or infinity instead of raising.
_DECIMAL_CONTEXT = Context(prec=40, rounding=ROUND_HALF_EVEN, Emin=-999_999, Emax=999_999, clamp=0, traps=[])
INTEGER_BYTES_MAX = len(str(INT64_MIN))
# The speed of `Decimal`, which parses the operands of a sum again. `float` is about ten times as fast.
_FLOAT_BYTES_PER_US = 64


def parse_int(text: bytes) -> int:
    """Parse a signed 64-bit integer. Raises `CommandError` unless it is in canonical form."""
    if len(text) > INTEGER_BYTES_MAX:  # int() takes quadratic time if the interpreter's digit limit is disabled
        raise not_an_integer()
    try:
        number = int(text)
    except ValueError:
        raise not_an_integer() from None
    if b"%d" % number != text or not INT64_MIN <= number <= INT64_MAX:  # int() also accepts "+1", " 1", "1_000"
        raise not_an_integer()
    return number


def parse_unsigned(text: bytes, error: str, minimum: int = 0) -> int:
    try:
        number = parse_int(text)
    except CommandError:
        raise CommandError(error) from None
    if number < minimum:
        raise CommandError(error)
    return number


def parse_sample_count(text: bytes) -> int:
    """Parse the count for SRANDMEMBER and similar commands. Negative counts allow repeats. Raises `CommandError`."""
    number = parse_int(text)
    if number == INT64_MIN:
        raise CommandError(f"ERR value is out of range, value must between {-INT64_MAX} and {INT64_MAX}")
    return number


def parse_float(text: bytes, error: str = "") -> float:
    pace(len(text) // _FLOAT_BYTES_PER_US)
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if math.isnan(number) or text.strip() != text or b"_" in text:
        raise CommandError(error) if error else not_a_float()
    return number


def decimal_sum(text: bytes, increment: bytes) -> bytes:
    """Add two decimal strings, and format the sum as INCRBYFLOAT does. Raises `CommandError`."""
    for operand in (text, increment):
        parse_float(operand)
    with localcontext(_DECIMAL_CONTEXT):
        total = Decimal(text.decode()) + Decimal(increment.decode())
        if not total.is_finite() or abs(total) > Decimal("1e308"):
            raise CommandError("ERR increment would produce NaN or Infinity")
        formatted = f"{total:.{_DECIMALS_MAX}f}".rstrip("0").rstrip(".")
    return b"0" if formatted == "-0" else formatted.encode()


class FixedPoint(float):
    """A double that Redis formats with up to 17 decimal places, such as a longitude."""


def format_float(number: float) -> bytes:
    """Format a double with up to 17 digits, as Redis does."""
    if isinstance(number, FixedPoint):
        return (b"%.17f" % number).rstrip(b"0").rstrip(b".")
    return b"%.17g" % number
