"""Finds terms within one typo of a word: an insertion, deletion, substitution or transposition."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from rapidfuzz import process
from rapidfuzz.distance import OSA

_LETTERS_MIN: Final = 3  # a shorter word is one typo away from too many others
_SIMILARITY_MIN: Final = 0.71  # allows two edits in seven letters, and three in eleven
_BUCKET_COUNT: Final = 2**15  # word halves are hashed into buckets, as one list per half would use far more memory


class Vocabulary:
    """A set of terms, bucketed so that a lookup scans only a few of them.

    A single typo changes the length by at most one and leaves either the first or the last half intact. Terms with
    digits are ignored, because a similar number or SKU denotes a different product.
    """

    def __init__(self) -> None:
        self._buckets: defaultdict[int, list[str]] = defaultdict(list)

    def add(self, term: str) -> None:
        for bucket in _buckets_for(term, len(term)):
            self._buckets[bucket].append(term)

    def remove(self, term: str) -> None:
        for bucket in _buckets_for(term, len(term)):
            self._buckets[bucket].remove(term)

    def similar(self, word: str) -> set[str]:
        """Return the terms that differ from a word by at most one typo."""
        buckets = [bucket for delta in (-1, 0, 1) for bucket in _buckets_for(word, len(word) + delta)]
        terms = [term for bucket in buckets for term in self._buckets.get(bucket, ())]
        return {match[0] for match in process.extract(word, terms, scorer=OSA.distance, score_cutoff=1, limit=None)}


def spelled_like(word: str, terms: Iterable[str]) -> set[str]:
    """Return the terms that resemble a word. Longer ones may differ by more than one typo."""
    matches = process.extract_iter(word, terms, scorer=OSA.normalized_similarity, score_cutoff=_SIMILARITY_MIN)
    return {match[0] for match in matches if match[0].isalpha()}


def _buckets_for(word: str, length: int) -> tuple[int, ...]:
    """Return the buckets for terms of this length that share the word's first or last half."""
    if len(word) < _LETTERS_MIN or not word.isalpha():
        return ()
    half = (length - 1) // 2  # leave a gap so that a transposition cannot affect both halves
    return hash((length, word[:half])) % _BUCKET_COUNT, hash((word[-half:], length)) % _BUCKET_COUNT
