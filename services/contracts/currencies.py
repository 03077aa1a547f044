"""ISO 4217 currencies, and amount formatting.

Amounts are integers in minor units, whose size depends on the currency: a euro is 100 cents, a Kuwaiti dinar is 1,000
fils, and the yen has no subunit. Obsolete currencies (DEM) and non-payment codes (XXX, gold) are excluded.
"""

from __future__ import annotations

from typing import Final

from iso4217 import Currency

MINOR_DIGITS: Final = {currency.code: currency.exponent for currency in Currency if currency.exponent is not None}


def format_amount(amount: int, currency: str) -> str:
    """Format an amount with its currency: "12.50 EUR", "1250 JPY".

    A currency that has been retired since the amount was stored gives "1250 minor units of ABC".
    """
    if currency not in MINOR_DIGITS:
        return f"{amount} minor units of {currency}"
    return f"{format_decimal(amount, currency)} {currency}"


def format_decimal(amount: int, currency: str) -> str:
    """Format an amount as a decimal number: "12.50", "-0.05". Unknown currencies get no decimal places."""
    digits = MINOR_DIGITS.get(currency, 0)
    whole, fraction = divmod(abs(amount), 10**digits)
    return f"{'-' * (amount < 0)}{whole}.{fraction:0{digits}}" if digits else str(amount)
