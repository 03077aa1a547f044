"""Time, ids and order numbers.

An id is an integer below 2^53, so it is exact in JavaScript. Ids are ordered by time. An id has 41 bits for the
milliseconds since 2025 (enough until 2094). Its other 12 bits start at random in each millisecond and count up.

Within one process ids never repeat. Two processes may generate the same id: at 500 ids a second each, about once in ten
seconds. So the transaction that creates a record checks that the id is free; after a collision, generate another one.
Ids are not secret: every read checks the caller.

An order's number is its id as people read and type it: `0A2C-4E6G-8HJK`. It has 11 characters of Crockford's base 32
and a check digit. The check digit is Damm's, over the field of 32 elements. It catches every single wrong character and
every swap of two neighbours.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta

ID_MAX: Final = 2**53 - 1
Id = Annotated[int, Meta(ge=1, le=ID_MAX)]
# The type of a moment in responses: `timestamp` makes it.
Timestamp = Annotated[str, Meta(examples=["2026-01-31T12:34:56.789Z"], extra_json_schema={"format": "date-time"})]
# The type of a moment in requests. The pattern allows the 30th of February; `parse_moment` finds such mistakes.
Moment = Annotated[
    str,
    Meta(
        max_length=40,
        pattern=r"\A(?!0000)[0-9]{4}-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])"
        r"[Tt]([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](\.[0-9]+)?([Zz]|[+-]([01][0-9]|2[0-3]):[0-5][0-9])\Z",
        examples=["2026-01-31T12:34:56.789Z", "2026-01-31T13:34:56+01:00"],
        extra_json_schema={"format": "date-time"},
    ),
]
_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_EPOCH_MS: Final = 1_735_689_600_000  # 2025-01-01T00:00:00Z
_MILLISECONDS: Final = tuple(f".{number:03d}Z" for number in range(1000))
_CHANCE_BITS: Final = 12
_ALPHABET: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_VALUES: Final = {character: value for value, character in enumerate(_ALPHABET)}
_DIGITS: Final = 11  # 55 bits, for 53
# The products of 2 and each element of GF(2^5), modulo x^5 + x^2 + 1.
_DOUBLED: Final = tuple(2 * value if value < 16 else 2 * value ^ 0b100101 for value in range(32))

random_bits: Final = random.Random().getrandbits  # noqa: S311
"""Returns a random number with this many bits, without a system call. It is for names that need not be secret."""


def now_ms() -> int:
    """Return the time now, in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def timestamp(moment_ms: int) -> str:
    """Return the moment as RFC 3339 writes it, in UTC and with milliseconds."""
    return _second(moment_ms // 1000) + _MILLISECONDS[moment_ms % 1000]


@lru_cache(maxsize=64)  # new orders need this second, and the one in which they expire
def _second(moment_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(moment_s))


def parse_moment(text: str) -> int | None:
    """Return a `Moment` in milliseconds since 1970, rounded up. Return None if the calendar has no such day."""
    try:
        moment = datetime.fromisoformat(text.upper())
    except ValueError:
        return None
    return -((_UNIX_EPOCH - moment) // timedelta(milliseconds=1))


def first_id(moment_ms: int) -> int:
    """Return a lower bound of the ids that are generated at that moment or later. For years before 2025 or far ahead
    the result is outside the range of ids."""
    return (moment_ms - _EPOCH_MS) << _CHANCE_BITS


class Ids:
    """Generates ids. One per process and kind of record."""

    __slots__ = ("_chance", "_clock_ms", "_last")

    def __init__(self, clock_ms: Callable[[], int] = now_ms, chance: Callable[[int], int] = random_bits) -> None:
        self._clock_ms = clock_ms
        self._chance = chance
        self._last = 0

    def next(self) -> int:
        """Return a new id. It is greater than all earlier ones of this object, even if the clock was set back."""
        moment = (self._clock_ms() - _EPOCH_MS) << _CHANCE_BITS
        if moment > self._last:
            # The random start leaves half of the range for counting up. Past it, ids run into the next milliseconds.
            self._last = moment | self._chance(_CHANCE_BITS - 1)
        else:
            self._last += 1
        assert 0 < self._last <= ID_MAX, self._last
        return self._last


def parse_id(text: str) -> int | None:
    """Return the id that a path names, or None if the text is not an id. Each id has only one spelling."""
    if not text.isascii() or not text.isdigit() or len(text) > 16 or text[0] == "0":
        return None
    value = int(text)
    return value if value <= ID_MAX else None


def order_number(order_id: int) -> str:
    """Return the number that people use for the order."""
    assert 0 < order_id <= ID_MAX, order_id
    high, low = divmod(order_id, 1 << 15)
    start, interim = _start_of_number(high)
    first, second, third = digits = low >> 10, low >> 5 & 31, low & 31
    return f"{start}{_ALPHABET[first]}{_ALPHABET[second]}{_ALPHABET[third]}{_ALPHABET[_check_digit(digits, interim)]}"


@lru_cache(maxsize=1)  # it is the same for all orders of 8 ms
def _start_of_number(high_bits: int) -> tuple[str, int]:
    """Return the first two groups of an order's number, and their check digit."""
    digits = [high_bits >> shift & 31 for shift in range(35, -1, -5)]
    text = "".join([_ALPHABET[digit] for digit in digits])
    return f"{text[:4]}-{text[4:]}-", _check_digit(digits)


def parse_order_number(text: str) -> int | None:
    """Return the id of the order whose number a person has typed, or None if the text is not an order's number."""
    plain = text.upper().replace("-", "").replace(" ", "").replace("O", "0").replace("I", "1").replace("L", "1")
    if len(plain) != _DIGITS + 1 or any(character not in _VALUES for character in plain):
        return None
    digits = [_VALUES[character] for character in plain]
    value = 0
    for digit in digits[:-1]:
        value = value << 5 | digit
    return value if _check_digit(digits) == 0 and 0 < value <= ID_MAX else None


def _check_digit(digits: Iterable[int], interim: int = 0) -> int:
    """Return Damm's check digit with x ∘ y = 2·(x + y) in GF(2^5). For digits that end in their check digit, the result
    is 0. `interim` is the check digit of the digits before these."""
    for digit in digits:
        interim = _DOUBLED[interim ^ digit]
    return interim
