"""Multilingual tokenisation for product search.

| text | matching queries |
|---|---|
| "Hoodie" | `hoodies`, `hood` |
| "Łóżko" | `lozko` |
| "Smørrebrød" | `smorrebrod`, `smoerrebroed` |
| "Levi's" | `levis`, `levi` |
| "T-Shirt" | `tshirt`, `t shirts`, `shirt` |
| "蓝色陶瓷杯子" | `杯子`, `蓝色杯子` |
| "무선 이어폰" | `무선이어폰` |

A word is a run of letters, digits and combining marks. Words are *folded*: lower-cased and stripped of accents, with
full-width letters and non-Latin digits converted to ASCII. The index stores *terms*: words, their alternative
spellings, and their Snowball stems in the shop's language.

Some scripts do not separate words with spaces, and Korean users often omit them. For these *unspaced* scripts, the
terms are character bigrams plus the last character of each run, so that every character starts a term.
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
_DROP_APOSTROPHES: Final = str.maketrans("", "", _APOSTROPHES)
_SPLIT_AT_APOSTROPHES: Final = str.maketrans(dict.fromkeys(_APOSTROPHES + "™℠", " "))
# Spells "Müsli" as `muesli`, and drops the nukta (a dot below the letter) in Indic scripts.
_ALT_SPELLINGS: Final = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"}) | str.maketrans(
    "", "", _APOSTROPHES + "\u093c\u09bc\u0a3c\u0abc\u0b3c\u0cbc"
)
# Optional in a query, like the "for" in "hoodies for men".
_STOP_WORDS: Final = frozenset(("a", "an", "and", "for", "in", "of", "the", "with", "的"))
_GERMAN_STOP_WORDS: Final = "am auf aus das dem den der die ein eine fuer fur im mit und von zu zum zur"  # folded
_COMPOUND_LANGUAGES: Final = ("da", "de", "et", "fi", "hu", "nb", "nl", "nn", "no", "sv")  # e.g. "Kaffeetasse"
_NOUN_SUFFIXES: Final = re.compile("(?<=[\u3400-\u9fff])[子头頭儿兒](?=[男女]|[^\u3400-\u9fff]|$)")  # 枕头 is 枕
_TOKEN_CACHE_SIZE: Final = 32_768  # about 10 MB; covers a language's common words with adjacent punctuation
_CACHED_TOKEN_CHARS_MAX: Final = 24  # longer tokens are whole Chinese sentences, which rarely recur
_JOINED_CHARS_MAX: Final = 2  # "T Shirt" is also `tshirt`, and "500 ml" `500ml`
PART_CHARS_MIN: Final = 3  # per part of a compound; shorter matches are mostly coincidental
# Arabic and Persian keyboards produce different forms of some letters. The last entry, tatweel, is only decorative.
_EQUIVALENT_LETTERS: Final = {"ى": "ي", "ی": "ي", "ک": "ك", "ة": "ه", "ـ": ""}
# Prefixes of the Unicode character names in unspaced scripts.
_UNSPACED_SCRIPTS: Final = (
    "CJK ", "IDEOGRAPHIC ", "HIRAGANA ", "KATAKANA", "BOPOMOFO ", "HANGUL ", "THAI ", "LAO ", "KHMER ", "MYANMAR ",
    "TIBETAN ",
)  # fmt: skip
_CHAR_CACHE_SIZE: Final = 16_384  # about 2 MB; a shop uses only a few scripts


class QueryWord(NamedTuple):
    """One word of a query, or one character in an unspaced script.

    It matches any term in `exact`, and any term that starts with one of `prefixes`. `spellings` contains the folded
    `text`, its stem and its alternative spelling, such as `oel` for "Öl".
    """

    exact: frozenset[str]
    prefixes: frozenset[str]
    is_required: bool
    spellings: frozenset[str]
    text: str

    @property
    def is_ideograph(self) -> bool:
        return bool(_IDEOGRAPH.match(self.text))


class Analyser:
    """Converts text into terms. `language` is a tag such as `de` or `pt-BR`.

    Languages without a Snowball stemmer, such as Chinese, use the English one, because their product names often
    include English words.
    """

    def __init__(self, language: str) -> None:
        language = re.split("[-_]", language.lower())[0]
        self.forms_compounds = language in _COMPOUND_LANGUAGES
        self._stop_words = _STOP_WORDS.union(_GERMAN_STOP_WORDS.split() if language == "de" else ())
        try:
            self._stemmer = Stemmer.Stemmer(language, 0)
        except KeyError:
            self._stemmer = Stemmer.Stemmer("en", 0)
        self._cached_token_terms = lru_cache(_TOKEN_CACHE_SIZE)(self._token_terms)

    def terms(self, text: str) -> set[str]:
        tokens = set(text.lower().split())
        long_tokens = {token for token in tokens if len(token) > _CACHED_TOKEN_CHARS_MAX}
        return set().union(*map(self._cached_token_terms, tokens - long_tokens), *map(self._token_terms, long_tokens))

    def name_terms(self, name: str) -> set[str]:
        """Return a name's terms, also joining very short words to their neighbours and splitting words at digits."""
        words = tokenise(name)
        parts = [part for word in words if not word.isalpha() for part in _LETTERS_OR_DIGITS.findall(word)]
        terms = self.terms(" ".join((name, *parts)))
        for left, right in pairwise(words):
            if min(len(left), len(right)) <= _JOINED_CHARS_MAX and (left + right).isascii():
                terms.update((left + right, self._stemmer.stemWord(left + right)))
        return terms

    def parse_query(self, text: str, *, single_characters: bool = False) -> list[QueryWord]:
        """Parse a query into the words to match.

        Adjacent words also match when joined, so `t shirt` finds "Tshirt". In unspaced scripts, a character that has
        neighbours must match together with one of them, unless it is Chinese and `single_characters` is set.
        """
        words = tokenise(text)
        parts = [part for word in words for run in _script_runs(word) for part in (run if _is_unspaced(run) else [run])]
        isolated_chars = {run for word in words for run in _script_runs(word) if len(run) == 1}
        stems = self._stems(text.lower().translate(_DROP_APOSTROPHES))
        alt_spellings = {
            fold_code(word): fold_code(word.translate(_ALT_SPELLINGS)) for word in _LETTERS.findall(text.lower())
        }
        has_content_words = not self._stop_words.issuperset(parts)
        query = []
        for index, part in enumerate(parts):
            pairs = {"".join(pair) for pair in pairwise(parts[max(index - 1, 0) : index + 2])}
            prefixes: set[str] = set()
            if not _is_unspaced(part):
                exact = {part, *stems.get(part, ()), *pairs, *map(self._stemmer.stemWord, (part, *pairs))}
                if len(part) > 1 or index == len(parts) - 1:  # the "t" of "t shirt" does not mean "tea"
                    prefixes.add(part)
            else:
                exact = pairs
                if part in isolated_chars or (single_characters and _IDEOGRAPH.match(part)):
                    prefixes.add(part)
            is_required = not (has_content_words and part in self._stop_words)
            spellings = frozenset((part, self._stemmer.stemWord(part), alt_spellings.get(part, part)))
            query.append(QueryWord(frozenset(exact), frozenset(prefixes), is_required, spellings, part))
        return list(dict.fromkeys(query))

    def split_compounds(self, text: str, is_term: Callable[[str], bool]) -> str:
        """Fold `text`, splitting each unknown word that consists of two known terms: `lunchbox` becomes `lunch box`."""

        def is_known(word: str) -> bool:
            return is_term(word) or is_term(self._stemmer.stemWord(word))

        def split(word: str) -> str:
            cuts = range(PART_CHARS_MIN, len(word) - PART_CHARS_MIN + 1) if not is_known(word) else ()
            return next(
                (f"{word[:cut]} {word[cut:]}" for cut in cuts if is_known(word[:cut]) and is_known(word[cut:])), word
            )

        return " ".join(map(split, tokenise(text)))

    def _token_terms(self, token: str) -> tuple[str, ...]:
        """Return the terms of a lower-case token that contains no spaces."""
        if match := _PLAIN_WORD.fullmatch(token):  # fast path
            return match[1], self._stemmer.stemWord(match[1])
        token = unicodedata.normalize("NFC", token)
        words: set[str] = set()
        for spelling in {
            token.translate(table) for table in (_DROP_APOSTROPHES, _SPLIT_AT_APOSTROPHES, _ALT_SPELLINGS)
        }:
            parts = _fold_and_split(spelling)
            words.update(parts, map("".join, pairwise(parts)), ["".join(parts)])
        terms = {stem for stems in self._stems(token).values() for stem in stems}
        for run in {run for word in words for run in _script_runs(word)}:
            if _is_unspaced(run):
                terms.update(run[index : index + 2] for index in range(len(run)))
            else:
                terms.update((run[:WORD_CHARS_MAX], self._stemmer.stemWord(run[:WORD_CHARS_MAX])))
        return tuple(terms - {""})

    def _stems(self, text: str) -> dict[str, list[str]]:
        """Map each word that folding alters, in folded form, to its folded stem.

        Stemming comes first, because some endings, such as Russian "ый", are recognised only with their accents.
        """
        stems = {}
        for word in () if text.isascii() else _LETTERS.findall(text):
            if not _is_unspaced(word) and (folded := fold_code(word)) != word:
                stems[folded] = _fold_and_split(self._stemmer.stemWord(word[:WORD_CHARS_MAX]))
        return stems


def without_noun_suffixes(text: str) -> str:
    """Strip the Chinese suffixes that unrelated nouns share."""
    return _NOUN_SUFFIXES.sub("", text)


def tokenise(text: str) -> list[str]:
    return _fold_and_split(text.translate(_DROP_APOSTROPHES))


def fold_code(text: str) -> str:
    """Fold a SKU or barcode into one word: "TS 01/Red" becomes `ts01red`."""
    return "".join(_fold_and_split(text))


def _fold_and_split(text: str) -> list[str]:
    if text.isascii():
        return _ASCII_RUN.findall(text.lower())
    # Decompose again, because case folding can produce composed characters.
    decomposed = unicodedata.normalize("NFKD", unicodedata.normalize("NFKD", text).casefold())
    return unicodedata.normalize("NFC", "".join(map(_fold_char, decomposed))).split()


def _script_runs(word: str) -> Iterable[str]:
    """Split a word at the boundaries of unspaced scripts: "nokia手机" gives two runs."""
    return [word] if word.isascii() else ["".join(run) for _, run in groupby(word, _is_unspaced_char)]


def _is_unspaced(run: str) -> bool:
    return not run.isascii() and _is_unspaced_char(run[0])


@lru_cache(_CHAR_CACHE_SIZE)
def _fold_char(character: str) -> str:
    """Fold one character of decomposed, lower-case text. Word separators become a space."""
    if character in _EQUIVALENT_LETTERS:
        return _EQUIVALENT_LETTERS[character]
    category = unicodedata.category(character)
    name = unicodedata.name(character, "")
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
    """Return whether a combining mark may be omitted when typing.

    This covers overlays, Hebrew and Arabic points, and marks above or below a letter. Other marks, as in Hindi, Thai
    and Japanese, are part of a syllable's spelling.
    """
    combining = unicodedata.combining(mark)
    return combining == 1 or 10 <= combining <= 36 or combining >= 200


def _is_mark(character: str) -> bool:
    return unicodedata.category(character)[0] == "M"


@lru_cache(_CHAR_CACHE_SIZE)
def _is_unspaced_char(character: str) -> bool:
    return unicodedata.name(character, "").startswith(_UNSPACED_SCRIPTS)
