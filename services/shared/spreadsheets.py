"""Protection against CSV injection, where a spreadsheet runs untrusted text as a formula."""

from __future__ import annotations

import re
from typing import Final

# Locales that use semicolon separators, such as German, start a new cell after each one, despite the quotes.
_FORMULA: Final = re.compile(r"(\A|[;\t\r\n])(?=[\s\"]*[-+=@\uff0d\uff0b\uff1d\uff20])")


def escape_formulas(text: str) -> str:
    """Insert an apostrophe wherever a formula could start."""
    return _FORMULA.sub(r"\1'", text)
