"""Builds each order's line in the staff search index, and matches queries against those lines.

| field | matching queries |
|---|---|
| name "Anne-Marie Müller" | `muller anne`, `mueller`, `annemarie`, `mül` |
| name "张伟" | `张伟`, `伟`, `zhang wei` |
| phone "+44 20 7946 0018" | `020 7946 0018`, `0044 2079460018`, `0018` |
| postal code "WC2A 2JR" | `wc2a2jr`, `WC2A 2JR`, `wc2a` |
| email "a.lovelace@example.com" | `a.lovelace`, `example.com`, `velac` |
| order number "0A2C-4E6G-8HJK" | `8hjk`, `4E6G-8HJK` |
| tracking number | the whole number or a suffix |
| SKU | the whole SKU |

An order must match every term. Adjacent terms may also match as one, because people use spaces inconsistently.

A line consists of lower-case, unaccented letters and digits, with separators between the fields. This one contains a
name and postal code, phone, order number, SKU and email:

     ada lovelace wc2a 2jr wc2a2jr;442079460018;0a2c4e6g8hjk#=mug1=| alovelace@examplecom

If you change the line format or the index flags, increment `FORMAT_VERSION` to trigger a rebuild.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Final

from anyascii import anyascii

from services.orders.records.orders import Order, ShipTo

FORM: Final = 3
# A typical line is 120 bytes. This fits 20 parcels and 100 SKUs, and any further SKUs are dropped.
LINE_BYTES_MAX: Final = 2000
_WORDS_BYTES_MAX: Final = 300  # for all spellings of one name, which leaves room for the order number
_TERMS_MAX: Final = 8  # further terms cost time without narrowing the results
_SCANNED_BYTES_PER_LINE: Final = 4000  # scanning this many bytes costs as much as fully checking one line
_PART_CHARS_MIN: Final = 3  # shorter number suffixes or email fragments would match too many orders
# Phone numbers match on their last digits, because country and trunk prefixes vary.
_PHONE_DIGITS: Final = range(6, 10)
_NAME_CHARS_MAX: Final = 6  # in an unspaced script; longer names are rare

# Thai to Burmese, Khmer, Japanese, Chinese and Korean, in which a word may start at any character.
_NO_BLANKS: Final = "\u0e00-\u109f\u1780-\u17ff\u3041-\u30fa\u30fc-\u9fff\uac00-\ud7af\U00020000-\U0003ffff"
_RUN_WITHOUT_BLANKS: Final = re.compile(f"([{_NO_BLANKS}]+)")
_WORD: Final = re.compile(f"[a-z0-9]+|[{_NO_BLANKS}]+")
_SIGNS: Final = re.compile(f"[^a-z0-9@{_NO_BLANKS}]+")
_SYLLABLE: Final = re.compile(r"[A-Z][a-z]*")
_TWO_LETTERS: Final = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})
_SPELLED_OUT: Final = re.compile(r"(?<=[aou])e")
_PHONE_IN_GROUPS: Final = re.compile(r"(?<![\w@])(?:[+(]*(?:\+\d|0)\d*(?:[ ()./-]+\d+){2,}|\d{1,3}(?: \d{1,3}){2,})\b")
_MISTAKEN: Final = bytes.maketrans(b"oil", b"011")  # order numbers never contain these letters


def _folded(text: str) -> str:
    """Transliterate to lower-case ASCII, leaving unspaced scripts unchanged."""
    if text.isascii():
        return text.lower()
    parts = _RUN_WITHOUT_BLANKS.split(unicodedata.normalize("NFKC", text).lower())
    parts[::2] = [anyascii(part).lower() for part in parts[::2]]
    return "".join(parts)


def _joined(text: str) -> str:
    return _SIGNS.sub("", _folded(text))


def _cut(text: str, size_bytes: int) -> str:
    return text.encode()[:size_bytes].decode(errors="ignore")


def _words_of_name(name: str) -> str:
    folded = _folded(name)
    words = _WORD.findall(folded)
    if len(words) != len(whole := folded.split()):  # "O'Brien"
        words += map(_joined, whole)
    words += _WORD.findall(_SPELLED_OUT.sub("", folded))  # lets "Müller" find "Mueller"
    if not name.isascii():
        words += _WORD.findall(_folded(unicodedata.normalize("NFC", name).lower().translate(_TWO_LETTERS)))
        if runs := _RUN_WITHOUT_BLANKS.findall(folded):
            latin = [one.lower() for one in _SYLLABLE.findall(anyascii("".join(runs)))]
            words += ["".join(runs), "".join(reversed(runs)), "".join(latin), "".join(latin[1:]), *latin]
    return _cut(" ".join(dict.fromkeys(words)), _WORDS_BYTES_MAX)


def _words_of_code(code: str) -> str:
    words = _WORD.findall(code.lower())
    return " ".join([*words, "".join(words)] if len(words) > 1 else words)


def line_of(order: Order, ship_to: ShipTo | None, tracking: Iterable[str]) -> str:
    """Build an order's index line. Without `ship_to`, all personal data is omitted, including tracking numbers."""
    start, end = f";{order.number.replace('-', '').lower()}#", "|"
    if ship_to is not None:
        addresses = [one for one in (ship_to, ship_to.bill_to) if one is not None]
        names = dict.fromkeys(filter(None, [*(one.name for one in addresses), ship_to.buyer_name]))
        words = " ".join(["", *map(_words_of_name, names), *(_words_of_code(one.postal_code) for one in addresses)])
        start = f"{words};{_joined(ship_to.phone)}{start}{''.join(_joined(one) + ';' for one in tracking)}"
        end = f"| {_cut(_joined(ship_to.email), _WORDS_BYTES_MAX)}"
    start += f"={'='.join([_joined(line.sku) for line in order.lines])}="
    return _cut(start, LINE_BYTES_MAX - len(end.encode())) + end


class _Term:
    """A single search term.

    It matches a line that contains any of `patterns`, or whose email contains `in_email`. Every matching line contains
    at least one of `needles`, which serve as a prefilter.
    """

    def __init__(self, text: bytes) -> None:
        self.anywhere = [b" " + text, b"=%b=" % text] if text.isascii() else [text]
        self.in_email = text if len(text) >= _PART_CHARS_MIN or b"@" in text else None
        if len(text) >= _PART_CHARS_MIN:
            self.anywhere += [text + b";", (text if text.isalpha() else text.translate(_MISTAKEN)) + b"#"]
        if digits := _phone_digits(text):
            self.anywhere.append(digits)
        self.clues = self.anywhere if self.in_email is None else [_sure_part(text) or b"#"]

    def is_in(self, line: bytes) -> bool:
        for one in self.anywhere:
            if line.find(one) >= 0:
                return True
        return self.in_email is not None and line.find(self.in_email, line.rfind(b"|")) >= 0


def _phone_digits(term: bytes) -> bytes:
    """Return the trailing digits common to all forms of a phone number, or empty bytes if `term` is not one."""
    digits = term.lstrip(b"0")[-_PHONE_DIGITS[-1] :]
    return digits if term.isdigit() and len(digits) in _PHONE_DIGITS else b""


def _sure_part(term: bytes) -> bytes:
    """Return a substring of `term` that every matching line must contain."""
    if term.isdigit():
        return term.lstrip(b"0")[-_PHONE_DIGITS[-1] :]
    return term if term.isalpha() else max(re.split(b"[oil]", term), key=len)


def _prepared(typed: str) -> str:
    """Fold a query and collapse each phone number into one word."""
    return _PHONE_IN_GROUPS.sub(lambda found: _joined(found[0]), _folded(typed).replace("(0)", ""))


def forms_of_words(typed: str) -> list[list[str]]:
    """Return the forms to try for each query word, shortest first.

    In unspaced scripts these are its prefixes, because a title follows the name, as in "张先生". A phone number is also
    tried by its last digits, because domestic and international prefixes can differ.
    """
    forms = []
    for word in _RUN_WITHOUT_BLANKS.sub(r" \1 ", _prepared(typed)).split():
        if _RUN_WITHOUT_BLANKS.match(word):
            forms.append([word[: end + 1] for end in range(min(len(word), _NAME_CHARS_MAX))])
        elif (joined := _joined(word)).isdigit() and len(joined) > _PHONE_DIGITS[0]:
            forms.append([joined[-_PHONE_DIGITS[0] :], joined])
        elif joined:
            forms.append([word])
    return forms[:_TERMS_MAX]


class Terms:
    """A compiled query. `sample` contains index lines, which are used to estimate how rare each term is."""

    def __init__(self, typed: str, sample: Sequence[bytes] = ()) -> None:
        text = _prepared(typed)
        words = [word for one in text.split() for word in ([_joined(one)] if "@" in one else _WORD.findall(one))]
        terms = [word.encode() for word in words]
        terms[_TERMS_MAX - 1 :] = filter(None, [b"".join(terms[_TERMS_MAX - 1 :])])
        # For each term: the term alone, with the next one, with the next two, and so on.
        self._from = [
            [(end, _Term(b"".join(terms[start:end]))) for end in range(start + 1, len(terms) + 1)]
            for start in range(len(terms))
        ]
        count = cache(lambda part: sum(text.count(part) for text in sample))
        parts = set(filter(None, map(_sure_part, terms))) or {b"#"}
        self._rare = sorted(parts, key=lambda part: (count(part), -len(part)))[:3]
        # Choose the cheapest prefilter. A short term occurs in most lines, but rarely next to the right separator.
        scan = sum(map(len, sample)) / _SCANNED_BYTES_PER_LINE
        choices = [self._rare[:1], *map(self._clues_of, range(len(terms)))]
        self._clues = min(choices, key=lambda clues: sum(scan + count(clue) for clue in clues))

    def _clues_of(self, place: int) -> list[bytes]:
        """Return substrings of which a line must contain one to match term `index`, alone or joined to others."""
        clues = {clue for terms in self._from[: place + 1] for end, term in terms if end > place for clue in term.clues}
        return [clue for clue in sorted(clues) if not any(other in clue for other in clues - {clue})]

    def places_in(self, lines: bytes) -> Iterator[int]:
        """Yield the zero-based numbers of the newline-terminated `lines` that match every term."""
        ends = set()
        for clue in self._clues if self._from else ():
            at = lines.find(clue)
            while at >= 0:
                ends.add(end := lines.find(b"\n", at))
                at = lines.find(clue, end)
        place = counted = 0
        for end in sorted(ends):
            start = lines.rfind(b"\n", 0, end) + 1
            for part in self._rare:
                if lines.find(part, start, end) < 0:
                    break
            else:
                if self._are_in(lines[start:end]):
                    place, counted = place + lines.count(b"\n", counted, start), start
                    yield place

    def _are_in(self, line: bytes) -> bool:
        reached = {0}
        for start, terms in enumerate(self._from):
            if start in reached:
                for end, term in terms:
                    if term.is_in(line):
                        reached.add(end)
        return len(self._from) in reached
