"""Finds the terms that are one typo away from a word: a letter is added, missing, wrong, or swapped with the next."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from rapidfuzz import process
from rapidfuzz.distance import OSA

_LETTERS_MIN: Final = 3  # a shorter word is one typo away from too many others


class Vocabulary:
    """A set of terms, grouped so that a lookup compares a word with only a small part of them. One typo changes the
    length by at most one, and leaves the first or the last letter as it is.

    Terms with digits are ignored, because a similar number or SKU is a different product."""

    def __init__(self) -> None:
        self._groups: defaultdict[tuple[int, str, str], set[str]] = defaultdict(set)

    def add(self, term: str) -> None:
        for group in _groups_of(term, len(term)):
            self._groups[group].add(term)

    def remove(self, term: str) -> None:
        for group in _groups_of(term, len(term)):
            self._groups[group].remove(term)

    def similar(self, word: str) -> set[str]:
        """Return the terms that differ from a word by at most one typo."""
        groups = [group for change in (-1, 0, 1) for group in _groups_of(word, len(word) + change)]
        terms = [term for group in groups for term in self._groups.get(group, ())]
        return {match[0] for match in process.extract(word, terms, scorer=OSA.distance, score_cutoff=1, limit=None)}


def _groups_of(word: str, length: int) -> tuple[tuple[int, str, str], ...]:
    return ((length, word[0], ""), (length, "", word[-1])) if len(word) >= _LETTERS_MIN and word.isalpha() else ()
