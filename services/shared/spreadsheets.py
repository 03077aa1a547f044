"""Protects those who open a CSV file in a spreadsheet from formulas in the texts of others (CSV injection)."""

from __future__ import annotations

import re
from typing import Final

# A spreadsheet that expects semicolons, as in Germany, also begins a cell after each of them, despite the quotes.
_FORMULA: Final = re.compile(r"(\A|[;\t\r\n])(?=[\s\"]*[-+=@\uff0d\uff0b\uff1d\uff20])")


def without_formulas(text: str) -> str:
    """Return the text with an apostrophe wherever a formula could begin."""
    return _FORMULA.sub(r"\1'", text)
