"""Number parsing and bounds checks for `Add`.

Shared by the state machine and by client transactions, which can evaluate some sums before they commit.
"""

from __future__ import annotations

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import INT64_MAX, INT64_MIN, Add, ErrorFacts

_NUMBER_BYTES_MAX = 20  # "-9223372036854775808"


def parse_number(value: bytes) -> int:
    """Parse a value as a signed 64-bit decimal integer. Raises `Refused(not_a_number)`."""
    if len(value) <= _NUMBER_BYTES_MAX:
        try:
            number = int(value)
        except ValueError:
            pass
        else:
            # int() also accepts spaces, underscores, "+1" and "007". Allow only the canonical form and "-0".
            if (b"%d" % number == value or value == b"-0") and INT64_MIN <= number <= INT64_MAX:
                return number
    raise Refused("the value is no signed 64-bit decimal number", code="not_a_number")


def apply_add(add: Add, value: bytes | None) -> int:
    """Return the result of applying `add` to `value`, which is None if the key does not exist.

    Raises `Refused`: `not_a_number`, `overflow`, `out_of_range`.
    """
    number = (0 if value is None else parse_number(value)) + add.delta
    if not INT64_MIN <= number <= INT64_MAX:
        raise Refused("the sum leaves the signed 64-bit range", code="overflow")
    if add.min is not None and number < add.min:
        raise _out_of_range(number, f"below the minimum of {add.min}")
    if add.max is not None and number > add.max:
        raise _out_of_range(number, f"above the maximum of {add.max}")
    return number


def _out_of_range(total: int, problem: str) -> Refused:
    return Refused(f"the sum {total} is {problem}", code="out_of_range")._with_facts(ErrorFacts("sum", sum=total))


def combine(first: Add, second: Add) -> Add:
    """Merge two additions into a single `Add` that fails if and only if either of them would.

    For an initial value v, the first requires min1 <= v + d1 <= max1 and the second min2 <= v + d1 + d2 <= max2.
    Shifting the first pair of bounds by d2 makes both apply to the final sum. Missing bounds default to the 64-bit
    range.

    Raises `Refused` if no value satisfies both, or if the combined delta overflows 64 bits.
    """
    delta = first.delta + second.delta
    low1 = INT64_MIN if first.min is None else first.min
    high1 = INT64_MAX if first.max is None else first.max
    low2 = INT64_MIN if second.min is None else second.min
    high2 = INT64_MAX if second.max is None else second.max
    low = max(low1 + second.delta, low2)
    high = min(high1 + second.delta, high2)
    if low > high:
        raise Refused(
            "the two additions to this key have incompatible min and max bounds", code="out_of_range", key=first.key
        )
    if not INT64_MIN <= delta <= INT64_MAX:
        raise Refused("the combined delta of the two additions does not fit in 64 bits", code="overflow")
    return Add(first.key, delta, low if low > INT64_MIN else None, high if high < INT64_MAX else None)
