"""The arithmetic of `Add`: which values are numbers, and which sums are refused.

The store decides by these rules. A transaction of a client uses them as well: it knows some sums before its commit.
"""

from __future__ import annotations

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import INT64_MAX, INT64_MIN, Add

_NUMBER_BYTES_MAX = 20  # "-9223372036854775808"


def parse_number(value: bytes) -> int:
    """Return the signed 64-bit decimal number that a value holds. Raises `Refused(not_a_number)`."""
    if len(value) <= _NUMBER_BYTES_MAX:
        try:
            number = int(value)
        except ValueError:
            pass
        else:
            # int() also takes spaces, underscores, "+1" and "007". The store takes a number only as it prints it.
            if (b"%d" % number == value or value == b"-0") and INT64_MIN <= number <= INT64_MAX:
                return number
    # Stored responses have these words, so they never change (`state/txn.py`). The same holds for those of `sum_after`.
    raise Refused("the value is no signed 64-bit decimal number", code="not_a_number")


def sum_after(add: Add, value: bytes | None) -> int:
    """Return the number after `add`. `value` is the one before, or None if the key is absent.

    Raises `Refused`: `not_a_number`, `overflow`, `out_of_range`.
    """
    number = (0 if value is None else parse_number(value)) + add.delta
    if not INT64_MIN <= number <= INT64_MAX:
        raise Refused("the sum leaves the signed 64-bit range", code="overflow")
    if add.min is not None and number < add.min:
        raise Refused(f"the sum {number} is below the minimum of {add.min}", code="out_of_range")
    if add.max is not None and number > add.max:
        raise Refused(f"the sum {number} is above the maximum of {add.max}", code="out_of_range")
    return number


def combine(first: Add, second: Add) -> Add:
    """Return one `Add` that does both. It is refused exactly if one of the two would be.

    Let v be the value before. The first needs min1 <= v + d1 <= max1, the second min2 <= v + d1 + d2 <= max2. With d2
    added, the first condition also bounds the sum v + d1 + d2. A missing bound is that of 64 bits. Raises `Refused` if
    no value passes both, or if the sum of both deltas does not fit into 64 bits.
    """
    delta = first.delta + second.delta
    low1 = INT64_MIN if first.min is None else first.min
    high1 = INT64_MAX if first.max is None else first.max
    low2 = INT64_MIN if second.min is None else second.min
    high2 = INT64_MAX if second.max is None else second.max
    low, high = max(low1 + second.delta, low2), min(high1 + second.delta, high2)
    if low > high:
        raise Refused("no sum is within the bounds of both additions", code="out_of_range", key=first.key)
    if not INT64_MIN <= delta <= INT64_MAX:
        raise Refused("both additions together do not fit into 64 bits", code="overflow")
    return Add(first.key, delta, low if low > INT64_MIN else None, high if high < INT64_MAX else None)
