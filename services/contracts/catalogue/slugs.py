"""Guesses the slugs that other platforms derive from names. WooCommerce exports none, and Shopify only for products."""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import accumulate
from typing import Final

from anyascii import anyascii

_ENCODED_CHARS_MAX: Final = 200  # WordPress truncates percent-encoded slugs here: 22 Chinese characters
_SYMBOL_REPLACEMENTS: Final = str.maketrans({"\N{MULTIPLICATION SIGN}": "x", "€": "e"})
_UMLAUT_REPLACEMENTS: Final = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue"})
_ACCENTED_LETTER: Final = re.compile("[\u00c0-\u024f\u1e00-\u1eff]")
_SEPARATORS: Final = re.compile(r"[\s./\u2011-\u2014-]+")
_PUNCTUATION: Final = re.compile(r"[^\w\u0370-\u1fff\u2200-\U0010ffff-]")  # Chinese punctuation and emoji are kept


@lru_cache(8192)  # more than any shop's number of categories
def guess_slugs(name: str) -> frozenset[str]:
    """Return a name's likely slugs: "Müsli (1,5 kg)" gives `musli-15-kg` and, for German sites, `muesli-15-kg`."""
    lower = name.lower().translate(_SYMBOL_REPLACEMENTS)
    return frozenset(filter(None, map(_slugify, (lower, lower.translate(_UMLAUT_REPLACEMENTS)))))


def _slugify(name: str) -> str:
    plain = _ACCENTED_LETTER.sub(lambda letter: anyascii(letter[0]), name)
    lengths = accumulate(1 if char.isascii() else 3 * len(char.encode()) for char in plain)
    truncated = plain[: sum(length <= _ENCODED_CHARS_MAX for length in lengths)]
    return "-".join(filter(None, (_PUNCTUATION.sub("", word) for word in _SEPARATORS.split(truncated))))
