"""Matches staff's search queries against lines of text, each of which describes an order or an account.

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

A line must match every term. Adjacent terms may also match as one, because people use spaces inconsistently.

A line consists of lower-case, unaccented letters and digits, with separators between the fields. This one contains a
name and postal code, phone, order number, SKU and email:

     ada lovelace wc2a 2jr wc2a2jr;442079460018;0a2c4e6g8hjk#=mug1=| alovelace@examplecom

The order service stores its lines, so a change of format needs a new `FORMAT_VERSION` there.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

from anyascii import anyascii

_WORDS_BYTES_MAX: Final = 300  # for all spellings of one name, which leaves room for the order number
_TERMS_MAX: Final = 8  # further terms cost time without narrowing the results
_LINE_CHECK_COST_BYTES: Final = 4000  # scanning this many bytes costs as much as fully checking one line
_PART_CHARS_MIN: Final = 3  # shorter number suffixes or email fragments would match too many orders
# Phone numbers match on their last digits, because country and trunk prefixes vary.
_PHONE_DIGITS: Final = range(6, 10)
_NAME_CHARS_MAX: Final = 6  # in an unspaced script; longer names are rare

# Thai to Burmese, Khmer, Japanese, Chinese and Korean, in which a word may start at any character.
_UNSPACED_CHARS: Final = "\u0e00-\u109f\u1780-\u17ff\u3041-\u30fa\u30fc-\u9fff\uac00-\ud7af\U00020000-\U0003ffff"
_UNSPACED_RUN: Final = re.compile(f"([{_UNSPACED_CHARS}]+)")
_WORD: Final = re.compile(f"[a-z0-9]+|[{_UNSPACED_CHARS}]+")
_SEPARATORS: Final = re.compile(f"[^a-z0-9@{_UNSPACED_CHARS}]+")
_SYLLABLE: Final = re.compile(r"[A-Z][a-z]*")
_DIGRAPHS: Final = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})
_DIGRAPH_E: Final = re.compile(r"(?<=[aou])e")
_GROUPED_PHONE: Final = re.compile(r"(?<![\w@])(?:[+(]*(?:\+\d|0)\d*(?:[ ()./-]+\d+){2,}|\d{1,3}(?: \d{1,3}){2,})\b")
_LOOKALIKES: Final = bytes.maketrans(b"oil", b"011")  # order numbers never contain these letters


def _fold(text: str) -> str:
    """Transliterate to lower-case ASCII, leaving unspaced scripts unchanged."""
    if text.isascii():
        return text.lower()
    parts = _UNSPACED_RUN.split(unicodedata.normalize("NFKC", text).lower())
    parts[::2] = [anyascii(part).lower() for part in parts[::2]]
    return "".join(parts)


def compact(text: str) -> str:
    return _SEPARATORS.sub("", _fold(text))


def truncate(text: str, size_bytes: int) -> str:
    return text.encode()[:size_bytes].decode(errors="ignore")


def name_words(name: str) -> str:
    folded = _fold(name)
    words = _WORD.findall(folded)
    if len(words) != len(tokens := folded.split()):  # "O'Brien"
        words += map(compact, tokens)
    words += _WORD.findall(_DIGRAPH_E.sub("", folded))  # lets "Müller" find "Mueller"
    if not name.isascii():
        words += _WORD.findall(_fold(unicodedata.normalize("NFC", name).lower().translate(_DIGRAPHS)))
        if runs := _UNSPACED_RUN.findall(folded):
            latin = [syllable.lower() for syllable in _SYLLABLE.findall(anyascii("".join(runs)))]
            words += ["".join(runs), "".join(reversed(runs)), "".join(latin), "".join(latin[1:]), *latin]
    return truncate(" ".join(dict.fromkeys(words)), _WORDS_BYTES_MAX)


def postal_code_words(code: str) -> str:
    words = _WORD.findall(code.lower())
    return " ".join([*words, "".join(words)] if len(words) > 1 else words)


def person_line(name: str, email: str) -> str:
    """Build a line that has only a name and an email address."""
    return f" {name_words(name)} #{email_field(email)}"


def email_field(email: str) -> str:
    return f"| {truncate(compact(email), _WORDS_BYTES_MAX)}"


class _Term:
    """A single search term.

    It matches a line that contains any of `patterns`, or whose email contains `email_fragment`. Every matching line
    contains at least one of `needles`, which serve as a prefilter.
    """

    def __init__(self, text: bytes) -> None:
        self.patterns = [b" " + text, b"=%b=" % text] if text.isascii() else [text]
        self.email_fragment = text if len(text) >= _PART_CHARS_MIN or b"@" in text else None
        if len(text) >= _PART_CHARS_MIN:
            self.patterns += [text + b";", (text if text.isalpha() else text.translate(_LOOKALIKES)) + b"#"]
        if digits := _phone_digits(text):
            self.patterns.append(digits)
        self.needles = self.patterns if self.email_fragment is None else [_required_part(text) or b"#"]

    def matches(self, line: bytes) -> bool:
        for pattern in self.patterns:
            if line.find(pattern) >= 0:
                return True
        return self.email_fragment is not None and line.find(self.email_fragment, line.rfind(b"|")) >= 0


def _phone_digits(term: bytes) -> bytes:
    """Return the trailing digits common to all forms of a phone number, or empty bytes if `term` is not one."""
    digits = term.lstrip(b"0")[-_PHONE_DIGITS[-1] :]
    return digits if term.isdigit() and len(digits) in _PHONE_DIGITS else b""


def _required_part(term: bytes) -> bytes:
    """Return a substring of `term` that every matching line must contain."""
    if term.isdigit():
        return term.lstrip(b"0")[-_PHONE_DIGITS[-1] :]
    return term if term.isalpha() else max(re.split(b"[oil]", term), key=len)


def _normalise(query: str) -> str:
    """Fold a query and collapse each phone number into one word."""
    return _GROUPED_PHONE.sub(lambda match: compact(match[0]), _fold(query).replace("(0)", ""))


def word_forms(query: str) -> list[list[str]]:
    """Return the forms to try for each query word, shortest first.

    In unspaced scripts these are its prefixes, because a title follows the name, as in "张先生". A phone number is also
    tried by its last digits, because domestic and international prefixes can differ.
    """
    forms = []
    for word in _UNSPACED_RUN.sub(r" \1 ", _normalise(query)).split():
        if _UNSPACED_RUN.match(word):
            forms.append([word[: end + 1] for end in range(min(len(word), _NAME_CHARS_MAX))])
        elif (joined := compact(word)).isdigit() and len(joined) > _PHONE_DIGITS[0]:
            forms.append([joined[-_PHONE_DIGITS[0] :], joined])
        elif joined:
            forms.append([word])
    return forms[:_TERMS_MAX]


class Terms:
    """A compiled query. `sample` contains index lines, which are used to estimate how rare each term is.

    Groups of digits are ambiguous: "0529 114 55" may be a phone number, or the end of an order number and a postal
    code. A line may match either interpretation.
    """

    def __init__(self, query: str, sample: Sequence[bytes] = ()) -> None:
        self._interpretations = [_Interpretation(text, sample) for text in {_fold(query), _normalise(query)}]

    def matching_lines(self, lines: bytes) -> list[int]:
        """Return the zero-based numbers of the newline-terminated `lines` that match, in ascending order."""
        numbers: set[int] = set()
        for interpretation in self._interpretations:
            numbers.update(interpretation.matching_lines(lines))
        return sorted(numbers)


class _Interpretation:
    """One way to split a query into terms. `text` must already be folded."""

    def __init__(self, text: str, sample: Sequence[bytes]) -> None:
        words = [
            word for token in text.split() for word in ([compact(token)] if "@" in token else _WORD.findall(token))
        ]
        terms = [word.encode() for word in words]
        terms[_TERMS_MAX - 1 :] = filter(None, [b"".join(terms[_TERMS_MAX - 1 :])])
        # For each term: the term alone, with the next one, with the next two, and so on.
        self._spans = [
            [(end, _Term(b"".join(terms[start:end]))) for end in range(start + 1, len(terms) + 1)]
            for start in range(len(terms))
        ]
        count = cache(lambda part: sum(text.count(part) for text in sample))
        parts = set(filter(None, map(_required_part, terms))) or {b"#"}
        self._rarest_parts = sorted(parts, key=lambda part: (count(part), -len(part)))[:3]
        # Choose the cheapest prefilter. A short term occurs in most lines, but rarely next to the right separator.
        scan_cost = sum(map(len, sample)) / _LINE_CHECK_COST_BYTES
        choices = [self._rarest_parts[:1], *map(self._needles_for, range(len(terms)))]
        self._needles = min(choices, key=lambda needles: sum(scan_cost + count(needle) for needle in needles))

    def _needles_for(self, index: int) -> list[bytes]:
        """Return the prefilter substrings for every span that includes term `index`."""
        needles = {
            needle
            for terms in self._spans[: index + 1]
            for end, term in terms
            if end > index
            for needle in term.needles
        }
        return [needle for needle in sorted(needles) if not any(other in needle for other in needles - {needle})]

    def matching_lines(self, lines: bytes) -> Iterator[int]:
        """Yield the zero-based numbers of the newline-terminated `lines` that match every term."""
        ends = set()
        for needle in self._needles if self._spans else ():
            offset = lines.find(needle)
            while offset >= 0:
                ends.add(end := lines.find(b"\n", offset))
                offset = lines.find(needle, end)
        index = counted_to = 0
        for end in sorted(ends):
            start = lines.rfind(b"\n", 0, end) + 1
            for part in self._rarest_parts:
                if lines.find(part, start, end) < 0:
                    break
            else:
                if self._matches(lines[start:end]):
                    index = index + lines.count(b"\n", counted_to, start)
                    counted_to = start
                    yield index

    def _matches(self, line: bytes) -> bool:
        reachable_positions = {0}
        for start, terms in enumerate(self._spans):
            if start in reachable_positions:
                for end, term in terms:
                    if term.matches(line):
                        reachable_positions.add(end)
        return len(self._spans) in reachable_positions
