"""The currencies of ISO 4217, and amounts as people read them.

An amount is an integer of minor units. Their number in one unit depends on the currency: a euro has 100 cents, a
Kuwaiti dinar has 1,000 fils, and a yen has no smaller unit. The list leaves out currencies that have ended (DEM), and
codes that nobody can pay with (XXX, gold).
"""

from __future__ import annotations

from typing import Final

from iso4217 import Currency

MINOR_DIGITS: Final = {one.code: one.exponent for one in Currency if one.exponent is not None}


def amount_text(amount: int, currency: str) -> str:
    """Return the amount with its currency: "12.50 EUR", "1250 JPY". A currency may have left the list since it
    was stored. For such a currency the text gives the minor units: "1250 minor units of ABC"."""
    if currency not in MINOR_DIGITS:
        return f"{amount} minor units of {currency}"
    return f"{decimal_text(amount, currency)} {currency}"


def decimal_text(amount: int, currency: str) -> str:
    """Return the amount as a decimal number: "12.50", "-0.05". A currency that has left the list has no decimals."""
    digits = MINOR_DIGITS.get(currency, 0)
    whole, part = divmod(abs(amount), 10**digits)
    return f"{'-' * (amount < 0)}{whole}.{part:0{digits}}" if digits else str(amount)
