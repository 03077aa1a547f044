"""Reads gettext catalogues directly from `.po` files, so translations need no build step.

`locale/LANGUAGE.po` contains customer-facing messages, and `locale/staff/LANGUAGE.po` the rest.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

from babel.messages import pofile

CATALOGUES: Final = Path(__file__).parent / "locale"
_STRING: Final = r'"(?:\\.|[^"\\\n])*"'
# Babel's `read_po` misreads typos even with `abort_invalid`: it takes any character for a quote, and gives a msgstr
# without a msgid to the next entry. It also ignores an appended translation, and rejects msgmerge's `#~|` comments.
_ITEM: Final = re.compile(rf"(#.*)|msgid\s*((?:{_STRING}\s*)+)msgstr\s*((?:{_STRING}\s*)+)|\S")
_PLACEHOLDER: Final = re.compile(r"%(?:%|\(\w+\)s)?")
# Translations may omit the total, because German law allows no extra words on this button (§ 312j BGB).
_ORDER_BUTTON: Final = "Order and pay %(total)s"


def placeholders(text: str) -> set[str]:
    """Return a string's placeholders, such as `%(number)s`, including any stray `%`."""
    return {*_PLACEHOLDER.findall(text)} - {"%%"}


def parse_catalogue(source: str) -> tuple[dict[str, str], list[str]]:
    """Return the valid translations by msgid, and a list of errors. For duplicates, the last entry wins."""
    translations = {}
    errors = []
    is_fuzzy = False
    line = 1
    offset = 0
    for item in _ITEM.finditer(source):
        line, offset = line + source.count("\n", offset, item.start()), item.start()
        if comment := item[1]:  # flags apply to the next entry, which may be obsolete (#~)
            is_fuzzy = not comment.startswith("#~") and (is_fuzzy or (comment.startswith("#,") and "fuzzy" in comment))
            continue
        if not item[2]:
            return {}, [f'line {line}: expected msgid "…" followed by msgstr "…". Escape inner quotes as \\"']
        message, text = ("".join(map(pofile.unescape, re.findall(_STRING, quoted))) for quoted in item.group(2, 3))
        if is_fuzzy or not (message and text):
            is_fuzzy = False
            continue
        expected, actual = placeholders(message), placeholders(text)
        where = f"line {line}: the translation of “{message}”"
        if expected != actual and (actual or message != _ORDER_BUTTON):
            errors.append(f"{where} needs {', '.join(sorted(expected)) or 'no placeholder'}. Write a literal % as %%")
        elif re.search(r"</?[A-Za-z]|&#?\w+;|[\r\n]", text) or text.isspace():
            errors.append(f"{where} must be one line of plain text, without HTML")
        else:
            translations[message] = text
    return translations, errors


@cache
def builtin_translations(language: str) -> dict[str, str]:
    """Return the built-in customer and staff translations. Errors are ignored, because a test checks for them."""
    parsed = (parse_catalogue(path.read_text(encoding="utf-8"))[0] for path in CATALOGUES.rglob(f"{language}.po"))
    return {message: text for catalogue in parsed for message, text in catalogue.items()}
