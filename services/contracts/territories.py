"""Recognises destinations that have their own ISO 3166-1 code, but can also be addressed through another country.

For example, Mariehamn can be entered as AX, or as FI with the postal code 22100. Tax and shipping depend on the code,
so both must resolve to AX. The table describes how mail is addressed, and says nothing about sovereignty.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final, NamedTuple


class _Territory(NamedTuple):
    """Patterns that identify a territory. Each must match a whole field, after `_simplify`."""

    postal_code: str = ""
    region: str = ""
    city: str = ""


# A region only has to start with one of these. A city must match it, because 香港中路 is a street in Qingdao.
_HONG_KONG: Final = (
    "(中[国國])?香港(特[别別]行政[区區])?([岛島]|九[龙龍]|新界)?|hongkong(sar|island)?|xianggang|kowloon|newterritories"
)
_MACAO: Final = "(中[国國])?澳[门門](特[别別]行政[区區])?|maca[ou](sar)?|aomen"
_TAIWAN: Final = "(中[国國])?[台臺][湾灣]省?|taiwan"
_TERRITORIES: Final = {
    "AU": {"CC": _Territory("6799"), "CX": _Territory("6798"), "NF": _Territory("2899")},
    "CH": {"LI": _Territory("948[5-9]|949[0-8]")},
    "CN": {
        "HK": _Territory("999077", region=f"({_HONG_KONG}).*|(cn)?hk(sar)?|九[龙龍]|新界", city=_HONG_KONG),
        "MO": _Territory("999078", region=f"({_MACAO}).*|(cn)?mo", city=_MACAO),
        "TW": _Territory("999079", region=f"({_TAIWAN}).*|(cn)?tw", city=_TAIWAN),
    },
    "DK": {"FO": _Territory(region="færøerne|føroyar|faroeislands"), "GL": _Territory("39..")},
    "FI": {"AX": _Territory("22...")},
    "FR": {
        "BL": _Territory("97133|9709."),
        "GF": _Territory("973.."),
        "GP": _Territory("971(?!33|50).."),
        "MC": _Territory("980.."),
        "MF": _Territory("97150|970[5-7]."),
        "MQ": _Territory("972.."),
        "NC": _Territory("988.."),
        "PF": _Territory("987.."),
        "PM": _Territory("975.."),
        "RE": _Territory("97[478].."),
        "TF": _Territory("984.."),
        "WF": _Territory("986.."),
        "YT": _Territory("976.."),
    },
    "GB": {
        "FK": _Territory("fiqq1zz"),
        "GG": _Territory(r"gy\d.+"),
        "GI": _Territory("gx111aa"),
        "GS": _Territory("siqq1zz"),
        "IM": _Territory(r"im\d.+"),
        "IO": _Territory("bbnd1zz"),
        "JE": _Territory(r"je\d.+"),
        "PN": _Territory("pcrn1zz"),
        "SH": _Territory("(ascn|sthl)1zz"),
        "TC": _Territory("tkca1zz"),
    },
    "IT": {"SM": _Territory("4789."), "VA": _Territory("00120")},
    "NL": {
        "AW": _Territory(region="aruba"),
        "BQ": _Territory(region="bonaire|saba|s(in)?teustatius"),
        "CW": _Territory(region="curacao"),
        "SX": _Territory(region="s(in)?tmaarten"),
    },
    "NO": {"SJ": _Territory("917.|8099")},
    "NZ": {"CK": _Territory(region="cookislands"), "NU": _Territory(region="niue"), "TK": _Territory(region="tokelau")},
    # The state is enough, because `validate_address` rejects a ZIP code that belongs to another one.
    "US": {
        "AS": _Territory(region="as|americansamoa"),
        "FM": _Territory(region="fm|micronesia"),
        "GU": _Territory(region="gu|guam"),
        "MH": _Territory(region="mh|marshallislands"),
        "MP": _Territory(region="mp|northernmarianaislands"),
        "PR": _Territory(region="pr|puertorico"),
        "PW": _Territory(region="pw|palau"),
        "UM": _Territory("96898"),
        "VI": _Territory(region="vi|virginislands"),
    },
}
# These three share one postal code format, so each accepts the addresses of the others.
_TERRITORIES.update(dict.fromkeys(("BL", "GP", "MF"), _TERRITORIES["FR"]))


def find_territory(country: str, postal_code: str, region: str, city: str) -> str | None:
    """Return the code of the territory that an address is in, if any. `postal_code` must have no country prefix."""
    fields = [_simplify(field) for field in (postal_code, region, city)]
    for code, patterns in _TERRITORIES.get(country, {}).items():
        for pattern, field in zip(patterns, fields, strict=True):
            if pattern and field and re.fullmatch(pattern, field):
                return code
    return None


def _simplify(text: str) -> str:
    """Return `text` in lower case, without accents, spaces or punctuation."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKD", text))).casefold()
