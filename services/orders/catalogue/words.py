"""The words by which people find products, in every script.

| name | is found by |
|---|---|
| "Łóżko" | `lozko` |
| "Smørrebrød" | `smorrebrod`, `smoerrebroed` |
| "Levi's" | `levis`, `levi` |
| "蓝色杯子" | `杯子` |
| "무선 이어폰" | `무선이어폰` |
| "Nokia 手机壳" | `nokia手机壳` |

A word is a run of letters, digits and their marks. It is *folded*: capitals become small letters, accents are removed,
and wide letters and foreign digits become the usual ones.

Some scripts put no blanks between words, and Koreans may leave them out. In these scripts a word may begin at any
character. So the rest of a run, from each character on, counts as a word. A name with blanks or dots is also found
without them.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from anyascii import anyascii

WORD_CHARS_MAX: Final = 32  # at most 128 bytes of a key; longer words hardly ever differ only after this

_APOSTROPHES: Final = "'’‘ʼʻ`´′＇׳"
_HYPHENS: Final = "·‐‑-"  # and the dot of Catalan: "col·lecció"
_SIGNS_WITHIN: Final = re.compile(f"[{_APOSTROPHES}{_HYPHENS}]")
_ASCII_RUN: Final = re.compile(r"[a-z0-9]+")
_JOINED: Final = str.maketrans("", "", _APOSTROPHES)
_TWO_LETTERS: Final = {
    "ä": "ae",
    "ö": "oe",
    "ü": "ue",
    "ø": "oe",
    "å": "aa",
    "Ä": "ae",
    "Ö": "oe",
    "Ü": "ue",
    "Ø": "oe",
}
# Other ways to type a name: "L'Oréal" as `oreal`, "T-Shirt" as `tshirt`, "Müsli" as `muesli`.
_OTHER_SPELLINGS: Final = (
    str.maketrans(dict.fromkeys(_APOSTROPHES, " ")),
    str.maketrans("", "", _APOSTROPHES + _HYPHENS),
    str.maketrans(_TWO_LETTERS),
    # "Wi–Fi" as `wifi`, "Ål" as `aal`, "Kaffee™Gold" as `gold`, and Indian words without the
    # dot below a letter (nukta).
    str.maketrans("", "", _APOSTROPHES + _HYPHENS + "‒–—−"),
    str.maketrans(_TWO_LETTERS | {"Å": "aa"}),
    str.maketrans("™℠", "  ", "\u093c\u09bc\u0a3c\u0abc\u0b3c\u0cbc"),
)
# Arabic and Persian keyboards have two forms of some letters. The last sign only makes an Arabic word look longer.
_ALIKE: Final = {"ى": "ي", "ی": "ي", "ک": "ك", "ة": "ه", "ـ": ""}
# Scripts without blanks between words: the Unicode names of their characters begin like this.
_WITHOUT_BLANKS: Final = (
    "CJK ", "IDEOGRAPHIC ", "HIRAGANA ", "KATAKANA", "BOPOMOFO ", "HANGUL ", "THAI ", "LAO ", "KHMER ", "MYANMAR ",
    "TIBETAN ",
)  # fmt: skip
_CHARACTERS_CACHED: Final = 16_384  # about 2 MB; a shop uses only a few scripts


def words_of(text: str) -> tuple[str, ...]:
    """Return the folded words of a text that somebody searches for. Each word comes once, in the order of the text."""
    return _distinct(_runs(text.translate(_JOINED)))


@lru_cache(4096)  # one page of a search may read 512 names, and some names take 50 microseconds
def words_of_name(name: str) -> tuple[str, ...]:
    """Return the words by which a product with this name is found."""
    if name.isascii() and not _SIGNS_WITHIN.search(name):
        return _distinct(_runs(name))
    plain = unicodedata.normalize("NFC", name)
    tables = (_JOINED, *_OTHER_SPELLINGS)
    spellings = dict.fromkeys(plain.translate(table) for table in tables)
    runs = [_runs(spelling) for spelling in spellings]
    runs += [_without_blanks(each) for each in runs]
    return _distinct(word for each in runs for run in each for word in _suffixes(run))


def _distinct(words: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(word[:WORD_CHARS_MAX] for word in words))


def _runs(text: str) -> list[str]:
    if text.isascii():
        return _ASCII_RUN.findall(text.lower())
    # Decompose again after case folding: it may join a letter with its accent.
    decomposed = unicodedata.normalize("NFKD", unicodedata.normalize("NFKD", text).casefold())
    return unicodedata.normalize("NFC", "".join(map(_folded, decomposed))).split()


def _without_blanks(runs: list[str]) -> list[str]:
    """Join two neighbouring runs if one of them is in a script in which the blank may be left out."""
    joined: list[str] = []
    for run in runs:
        if joined and (_has_no_blanks(joined[-1][-1]) or _has_no_blanks(run[0])):
            joined[-1] += run
        else:
            joined.append(run)
    return joined


def _suffixes(run: str) -> Iterator[str]:
    """Yield the run, and its rest from each character on that may begin a word."""
    yield run
    if run.isascii():
        return
    for at in range(1, len(run)):
        if (_has_no_blanks(run[at]) or _has_no_blanks(run[at - 1])) and not _is_mark(run[at]):
            yield run[at:]


@lru_cache(_CHARACTERS_CACHED)
def _folded(character: str) -> str:
    """Return the text that replaces a character in a folded word, or a blank if the character separates words. The
    character comes from a decomposed text in small letters."""
    if character in _ALIKE:
        return _ALIKE[character]
    category, name = unicodedata.category(character), unicodedata.name(character, "")
    if category == "Nd":
        return str(unicodedata.decimal(character))
    if category == "Cf" or name.startswith(("VARIATION SELECTOR", "MODIFIER LETTER")):
        return ""  # joiners and soft hyphens only change how a word looks
    if _is_mark(character):
        return "" if _is_accent(character) else character
    if category[0] not in "LN":
        return " "
    if name.startswith("LATIN "):
        return anyascii(character).lower()
    if "ァ" <= character <= "ヶ":
        return chr(ord(character) - 0x60)  # from katakana to the same syllable in hiragana
    return character


def _is_accent(mark: str) -> bool:
    """Return whether a word can be typed without the mark. These are overlays, Hebrew and Arabic points, and marks
    above or below a letter, by their canonical combining class. Other marks belong to the spelling of a syllable, as in
    Hindi, Thai and Japanese."""
    combining = unicodedata.combining(mark)
    return combining == 1 or 10 <= combining <= 36 or combining >= 200


def _is_mark(character: str) -> bool:
    return unicodedata.category(character)[0] == "M"


@lru_cache(_CHARACTERS_CACHED)
def _has_no_blanks(character: str) -> bool:
    """Return whether the character's script puts no blanks between words."""
    return unicodedata.name(character, "").startswith(_WITHOUT_BLANKS)
