"""ISO 4217 currencies, and amount formatting.

Amounts are integers in minor units, whose size depends on the currency: a euro is 100 cents, a Kuwaiti dinar is 1,000
fils, and the yen has no subunit. Non-payment codes (XXX, gold) are excluded.
"""

from __future__ import annotations

from typing import Final

from iso4217 import Currency

# Never remove or move a code, even if ISO 4217 does: stored amounts, including those of issued invoices, depend on it.
_CODES_BY_DIGITS: Final = {
    0: "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF",
    2: "AED AFN ALL AMD ANG AOA ARS AUD AWG AZN BAM BBD BDT BGN BMD BND BOB BOV BRL BSD BTN BWP BYN BZD CAD CDF CHE "
    "CHF CHW CNY COP COU CRC CUC CUP CVE CZK DKK DOP DZD EGP ERN ETB EUR FJD FKP GBP GEL GHS GIP GMD GTQ GYD HKD "
    "HNL HRK HTG HUF IDR ILS INR IRR JMD KES KGS KHR KPW KYD KZT LAK LBP LKR LRD LSL MAD MDL MGA MKD MMK MNT MOP "
    "MRU MUR MVR MWK MXN MXV MYR MZN NAD NGN NIO NOK NPR NZD PAB PEN PGK PHP PKR PLN QAR RON RSD RUB SAR SBD SCR "
    "SDG SEK SGD SHP SLE SLL SOS SRD SSP STN SVC SYP SZL THB TJS TMT TOP TRY TTD TWD TZS UAH USD USN UYU UZS VED "
    "VES WST XAD XCD XCG YER ZAR ZMW ZWG ZWL",
    3: "BHD IQD JOD KWD LYD OMR TND",
    4: "CLF UYW",
}
MINOR_DIGITS: Final = {code: digits for digits, codes in _CODES_BY_DIGITS.items() for code in codes.split()}
# New prices must use one of these. Existing ones may be in a retired currency, such as BGN.
ACTIVE_CURRENCIES: Final = sorted(MINOR_DIGITS.keys() & {currency.code for currency in Currency})


def format_amount(amount: int, currency: str) -> str:
    """Format an amount with its currency: "12.50 EUR", "1250 JPY", or "1250 minor units of ABC" if it is unknown."""
    if currency not in MINOR_DIGITS:
        return f"{amount} minor units of {currency}"
    return f"{format_decimal(amount, currency)} {currency}"


def format_decimal(amount: int, currency: str) -> str:
    """Format an amount as a decimal number: "12.50", "-0.05". Unknown currencies get no decimal places."""
    digits = MINOR_DIGITS.get(currency, 0)
    whole, fraction = divmod(abs(amount), 10**digits)
    return f"{'-' * (amount < 0)}{whole}.{fraction:0{digits}}" if digits else str(amount)
