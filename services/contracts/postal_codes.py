"""Normalises postal codes to their official format.

| input | country | stored |
|---|---|---|
| `01.310-100` | BR | `01310-100` |
| `wc2a2jr` | GB | `WC2A 2JR` |
| `〒１００ー０００１` | JP | `100-0001` |
| `D-10115` | DE | `10115` |
| `1073` | LV | `LV-1073` |

Only separators and the country's own prefix are added or removed. Typos, such as a missing zero or an O for a 0, are
never corrected. Another country's prefix is rejected: `A-1010` is Vienna, whereas 1010 in Switzerland is Lausanne.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

# Pasted text contains dashes and invisible characters, and Japanese keyboards produce a minus or a long vowel mark.
_HYPHENS: Final = re.compile(r"[\u2010-\u2015\u2212\u30fc]")
_IGNORED_CHARS: Final = re.compile(r"[.,:/()〒。・·\u00ad\u200b-\u200f\u2060\ufeff]")
_ALLOWED_CHARS: Final = re.compile(r"[A-Za-z0-9 -]*")
# Common prefixes other than the ISO 3166-1 code: vehicle registration codes, and local terms for "postal code".
_PREFIXES: Final = {
    "AT": "A PLZ", "BA": "BIH", "BE": "B", "BR": "CEP", "CH": "PLZ", "DE": "D PLZ", "EE": "EST", "ES": "E CP",
    "FI": "FIN SF", "FR": "F CP", "GB": "UK", "HU": "H", "IE": "IRL", "IN": "PIN", "IT": "I CAP", "LI": "FL", "LU": "L",
    "ME": "MNE", "MT": "M", "MX": "CP", "NO": "N", "OM": "PC", "PT": "P", "RS": "SRB", "RU": "RUS", "SE": "S",
    "SI": "SLO", "SM": "RSM", "US": "ZIP", "VA": "V",
}  # fmt: skip
_PATTERN_OVERRIDES: Final = {
    "IE": r"[A-Z]\d[\dW] ?[\dA-Z]{4}",  # the library accepts any seven letters and digits, even "Dublin 4"
    "RE": r"97[478]\d{2}",  # the library lacks the CEDEX codes
    "SJ": r"917\d|8099",  # the library accepts all of Norway, which is taxed differently
}


def clean_postal_code(text: str) -> str | None:
    """Convert input to upper-case ASCII with normalised separators. Return None if it contains invalid characters."""
    if not text.isascii():
        text = _HYPHENS.sub("-", unicodedata.normalize("NFKC", text))
        text = "".join(str(unicodedata.decimal(char, char)) for char in text)
    text = " ".join(_IGNORED_CHARS.sub("", text).split()).strip(" -")
    return text.upper() if _ALLOWED_CHARS.fullmatch(text) else None


class PostalCodeFormat:
    """One country's postal code format. `pattern` and `examples` come from `google-i18n-address`."""

    def __init__(self, country: str, pattern: str, examples: Sequence[str]) -> None:
        self.example = next(iter(examples), "")
        self._pattern = re.compile(_PATTERN_OVERRIDES.get(country, pattern), re.ASCII)
        self._prefixes = (country, *_PREFIXES.get(country, "").split())
        prefix_match = re.match(r"\^([A-Z]{2})", pattern)
        self._fixed_letters = prefix_match[1] if prefix_match else ""  # every code in the country starts with these
        preferred = [separator for separator in "- " if separator in "".join(examples)]
        self._separators = tuple(dict.fromkeys((*preferred, "", "-", " ")))

    def canonical(self, code: str) -> str | None:
        """Return the official form of a cleaned code, or None if it is not valid in this country."""
        compact = code.replace(" ", "").replace("-", "")
        unprefixed = [compact.removeprefix(prefix) for prefix in self._prefixes if compact.startswith(prefix)]
        for candidate in (*unprefixed, compact):
            letters = self._fixed_letters if candidate.isdigit() else ""
            if formatted := self._insert_separator(letters + candidate):
                return formatted
        return None

    def _insert_separator(self, compact: str) -> str | None:
        """Insert a separator where the pattern allows one. No format uses more than one."""
        for separator in self._separators:
            for index in range(1, len(compact)) if separator else (0,):
                if self._pattern.fullmatch(code := compact[:index] + separator + compact[index:]):
                    return code
        return None
