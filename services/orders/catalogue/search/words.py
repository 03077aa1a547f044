"""The words by which people find products, in every script.

| text | is found by |
|---|---|
| "Hoodie" | `hoodies`, `hood` |
| "Łóżko" | `lozko` |
| "Smørrebrød" | `smorrebrod`, `smoerrebroed` |
| "Levi's" | `levis`, `levi` |
| "T-Shirt" | `tshirt`, `t shirts`, `shirt` |
| "蓝色陶瓷杯子" | `杯子`, `蓝色杯子` |
| "무선 이어폰" | `무선이어폰` |

A word is a run of letters, digits and their marks. It is *folded*: capitals become small letters, accents are removed,
and wide letters and foreign digits become the usual ones. The index has *terms*: words, their other spellings, and
their stems, which come from the Snowball stemmer of the shop's language.

Some scripts put no spaces between words, and Koreans may leave them out. In these scripts the terms are the pairs of
neighbouring characters, and the last character of a run. So each character begins a term.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import groupby, pairwise
from typing import Final, NamedTuple

import Stemmer
from anyascii import anyascii

WORD_CHARS_MAX: Final = 100  # the longest SKU

_APOSTROPHES: Final = "'’‘ʼʻ`´′＇׳"
_ASCII_RUN: Final = re.compile(r"[a-z0-9]+")
_LETTERS_OR_DIGITS: Final = re.compile(r"[a-z]{2,}|[0-9]+")
_PLAIN_WORD: Final = re.compile(rf"([a-z0-9]{{1,{WORD_CHARS_MAX}}})[.,:;!?]?")
_LETTERS: Final = re.compile(r"[^\W\d_]+")
_IDEOGRAPH: Final = re.compile("[\u3400-\u9fff]")
_JOINED: Final = str.maketrans("", "", _APOSTROPHES)
_APART: Final = str.maketrans(dict.fromkeys(_APOSTROPHES + "™℠", " "))
# "Müsli" as `muesli`, and Indian words without the dot below a letter (nukta).
_RESPELLED: Final = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"}) | str.maketrans(
    "", "", _APOSTROPHES + "\u093c\u09bc\u0a3c\u0abc\u0b3c\u0cbc"
)
# People type these between the words that count: "hoodies for men". A product need not have them.
_STOP_WORDS: Final = frozenset(("a", "an", "and", "for", "in", "of", "the", "with", "的"))
_GERMAN_STOP_WORDS: Final = "am auf aus das dem den der die ein eine fuer fur im mit und von zu zum zur"  # folded
_COMPOUNDING: Final = ("da", "de", "et", "fi", "hu", "nb", "nl", "nn", "no", "sv")  # "coffee cup" is one word in these
_NOUN_SUFFIXES: Final = re.compile("(?<=[\u3400-\u9fff])[子头頭儿兒](?=[男女]|[^\u3400-\u9fff]|$)")  # 枕头 is 枕
_TOKENS_CACHED: Final = 32_768  # about 10 MB: the usual words of a language, with the signs around them
_TOKEN_CHARS_CACHED: Final = 24  # longer ones are whole Chinese sentences, which seldom come again
_JOINED_CHARS_MAX: Final = 2  # "T Shirt" is also `tshirt`, and "500 ml" `500ml`
PART_CHARS_MIN: Final = 3  # of a word that is split. Shorter parts are mostly there by chance
# Arabic and Persian keyboards have two forms of some letters. The last sign only makes an Arabic word look longer.
_ALIKE: Final = {"ى": "ي", "ی": "ي", "ک": "ك", "ة": "ه", "ـ": ""}
# Scripts without spaces between words: the Unicode names of their characters begin like this.
_WITHOUT_BLANKS: Final = (
    "CJK ", "IDEOGRAPHIC ", "HIRAGANA ", "KATAKANA", "BOPOMOFO ", "HANGUL ", "THAI ", "LAO ", "KHMER ", "MYANMAR ",
    "TIBETAN ",
)  # fmt: skip
_CHARACTERS_CACHED: Final = 16_384  # about 2 MB; a shop uses only a few scripts


class Wanted(NamedTuple):
    """One word of a search, or one character in a script without spaces. A product has it if it has one of the terms
    `whole`, or a term with one of the `beginnings`. `spellings` are its folded `text`, its stem, and `oel` for "Öl"."""

    whole: frozenset[str]
    beginnings: frozenset[str]
    is_required: bool
    spellings: frozenset[str]
    text: str

    @property
    def is_ideograph(self) -> bool:
        return bool(_IDEOGRAPH.match(self.text))


class Analyser:
    """Turns texts into terms. `language` is a tag such as `de` or `pt-BR`. If Snowball has no stemmer for it, as for
    Chinese, the English one is used: such shops often have English words in their names."""

    def __init__(self, language: str) -> None:
        language = re.split("[-_]", language.lower())[0]
        self.forms_compounds = language in _COMPOUNDING
        self._stop_words = _STOP_WORDS.union(_GERMAN_STOP_WORDS.split() if language == "de" else ())
        try:
            self._stemmer = Stemmer.Stemmer(language, 0)
        except KeyError:
            self._stemmer = Stemmer.Stemmer("en", 0)
        self._cached = lru_cache(_TOKENS_CACHED)(self._terms_of_token)

    def terms(self, text: str) -> set[str]:
        """Return the terms of a text."""
        tokens = set(text.lower().split())
        long = {token for token in tokens if len(token) > _TOKEN_CHARS_CACHED}
        return set().union(*map(self._cached, tokens - long), *map(self._terms_of_token, long))

    def terms_of_name(self, name: str) -> set[str]:
        """Return the terms of a name. A very short word is also joined with its neighbours, and a word with digits is
        also split at them."""
        words = words_of(name)
        parts = [part for word in words if not word.isalpha() for part in _LETTERS_OR_DIGITS.findall(word)]
        terms = self.terms(" ".join((name, *parts)))
        for left, right in pairwise(words):
            if min(len(left), len(right)) <= _JOINED_CHARS_MAX and (left + right).isascii():
                terms.update((left + right, self._stemmer.stemWord(left + right)))
        return terms

    def wanted(self, text: str, *, single_characters: bool = False) -> list[Wanted]:
        """Return what a product must have to be found by a text that somebody has typed.

        Two neighbours are also found as one word: `t shirt` finds "Tshirt". A character of a script without spaces
        needs one of its neighbours beside it. With `single_characters`, a Chinese character is enough by itself."""
        words = words_of(text)
        parts = [part for word in words for run in _scripts(word) for part in (run if _is_dense(run) else [run])]
        is_alone = {run for word in words for run in _scripts(word) if len(run) == 1}
        stems = self._stems(text.lower().translate(_JOINED))
        respelled = {code_of(word): code_of(word.translate(_RESPELLED)) for word in _LETTERS.findall(text.lower())}
        has_others = not self._stop_words.issuperset(parts)
        wanted = []
        for at, part in enumerate(parts):
            pairs = {"".join(pair) for pair in pairwise(parts[max(at - 1, 0) : at + 2])}
            beginnings: set[str] = set()
            if not _is_dense(part):
                whole = {part, *stems.get(part, ()), *pairs, *map(self._stemmer.stemWord, (part, *pairs))}
                if len(part) > 1 or at == len(parts) - 1:  # the "t" of "t shirt" does not mean "tea"
                    beginnings.add(part)
            else:
                whole = pairs
                if part in is_alone or (single_characters and _IDEOGRAPH.match(part)):
                    beginnings.add(part)
            is_required = not (has_others and part in self._stop_words)
            spellings = frozenset((part, self._stemmer.stemWord(part), respelled.get(part, part)))
            wanted.append(Wanted(frozenset(whole), frozenset(beginnings), is_required, spellings, part))
        return list(dict.fromkeys(wanted))

    def apart(self, text: str, is_term: Callable[[str], bool]) -> str:
        """Return the words of a text. An unknown word is split if both parts are terms: `lunch box`."""

        def is_known(word: str) -> bool:
            return is_term(word) or is_term(self._stemmer.stemWord(word))

        def split(word: str) -> str:
            cuts = range(PART_CHARS_MIN, len(word) - PART_CHARS_MIN + 1) if not is_known(word) else ()
            return next(
                (f"{word[:at]} {word[at:]}" for at in cuts if is_known(word[:at]) and is_known(word[at:])), word
            )

        return " ".join(map(split, words_of(text)))

    def _terms_of_token(self, token: str) -> tuple[str, ...]:
        """Return the terms of a text in lower case that has no spaces."""
        if plain := _PLAIN_WORD.fullmatch(token):  # most tokens need nothing else
            return plain[1], self._stemmer.stemWord(plain[1])
        token = unicodedata.normalize("NFC", token)
        words: set[str] = set()
        for spelling in {token.translate(table) for table in (_JOINED, _APART, _RESPELLED)}:
            parts = _runs(spelling)
            words.update(parts, map("".join, pairwise(parts)), ["".join(parts)])
        terms = {stem for stems in self._stems(token).values() for stem in stems}
        for run in {run for word in words for run in _scripts(word)}:
            if _is_dense(run):
                terms.update(run[at : at + 2] for at in range(len(run)))
            else:
                terms.update((run[:WORD_CHARS_MAX], self._stemmer.stemWord(run[:WORD_CHARS_MAX])))
        return tuple(terms - {""})

    def _stems(self, text: str) -> dict[str, list[str]]:
        """Return the folded stem of each word that folding changes, by the folded word. A stemmer knows some endings
        only with their accents, such as the Russian "ый"."""
        stems = {}
        for word in () if text.isascii() else _LETTERS.findall(text):
            if not _is_dense(word) and (folded := code_of(word)) != word:
                stems[folded] = _runs(self._stemmer.stemWord(word[:WORD_CHARS_MAX]))
        return stems


def without_noun_suffixes(text: str) -> str:
    """Return a text without the Chinese suffixes that unrelated nouns share."""
    return _NOUN_SUFFIXES.sub("", text)


def words_of(text: str) -> list[str]:
    """Return the folded words of a text, in their order."""
    return _runs(text.translate(_JOINED))


def code_of(text: str) -> str:
    """Return a SKU or a barcode as one folded word: "TS 01/Red" is `ts01red`."""
    return "".join(_runs(text))


def _runs(text: str) -> list[str]:
    if text.isascii():
        return _ASCII_RUN.findall(text.lower())
    # Decompose again after case folding: it may join a letter with its accent.
    decomposed = unicodedata.normalize("NFKD", unicodedata.normalize("NFKD", text).casefold())
    return unicodedata.normalize("NFC", "".join(map(_folded, decomposed))).split()


def _scripts(word: str) -> Iterable[str]:
    """Split a word where a script without spaces begins or ends: "nokia手机" has two runs."""
    return [word] if word.isascii() else ["".join(run) for _, run in groupby(word, _has_no_blanks)]


def _is_dense(run: str) -> bool:
    """Return whether a run begins in a script without spaces."""
    return not run.isascii() and _has_no_blanks(run[0])


@lru_cache(_CHARACTERS_CACHED)
def _folded(character: str) -> str:
    """Return the text that replaces a character in a folded word, or a blank if the character separates words. The
    character comes from a decomposed text in lower case."""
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
    """Return whether the character's script puts no spaces between words."""
    return unicodedata.name(character, "").startswith(_WITHOUT_BLANKS)
