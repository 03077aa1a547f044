"""Which test runs which lines, and how long it takes. So a fault meets only the tests that run its line."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from difflib import SequenceMatcher
from pathlib import Path

import msgspec
from msgspec import Struct

from tests.campaigns.mutation.mutants import Mutant


class Reached(Struct):
    """One test: its CPU time in seconds, and the lines that it ran in each module."""

    seconds: float
    lines: dict[str, list[int]]


class Chosen(Struct):
    """The tests for one fault, the nearest first, with their CPU times. `left_out` is the number of further
    tests that run the line."""

    tests: dict[str, float]
    left_out: int


class Reach:
    def __init__(self, tests: dict[str, Reached]) -> None:
        """`tests` maps the ids of tests to what they reached."""
        self._seconds = {test: reached.seconds for test, reached in tests.items()}
        self._by_line: dict[tuple[str, int], set[str]] = {}
        for test, reached in tests.items():
            for module, lines in reached.lines.items():
                for line in lines:
                    self._by_line.setdefault((module, line), set()).add(test)
        # How specific a test is for a module. A line that few tests run says more than a line that all tests run.
        self._about: dict[tuple[str, str], float] = {}
        for (module, _), found in self._by_line.items():
            for test in found:
                self._about[test, module] = self._about.get((test, module), 0.0) + 1 / len(found)

    def choose(self, mutant: Mutant, budget_s: float) -> Chosen:
        """Return the tests for a mutant within the budget: the most specific ones first, and of equal ones the quicker.
        If a test would need a quarter of the budget, such as a search with random examples, it comes last."""
        (first, _), (last, _) = mutant.start, mutant.end
        found = self._at(mutant.module, range(first, last + 1)) or self._at(
            mutant.module, range(mutant.first, mutant.last + 1)
        )

        def place(test: str) -> tuple[bool, float, float, str]:
            seconds = self._seconds[test]
            return seconds > budget_s / 4, -round(self._about[test, mutant.module], 2), seconds, test

        order = sorted(found, key=place)
        chosen: dict[str, float] = {}
        left_s = budget_s
        for test in order:
            if not chosen or self._seconds[test] <= left_s:
                chosen[test] = self._seconds[test]
                left_s -= self._seconds[test]
        return Chosen(chosen, len(order) - len(chosen))

    def _at(self, module: str, lines: Iterable[int]) -> set[str]:
        return set().union(*(self._by_line.get((module, line), ()) for line in lines))


class _File(Struct):
    """The lines that the tests of one file reach, and the hashes of the modules at that time."""

    sources: dict[str, str]
    tests: dict[str, Reached]


class Measured:
    """Stores earlier measurements in a folder, together with the sources of that time."""

    def __init__(self, folder: Path, root: Path, modules: Iterable[str]) -> None:
        self._folder, self._root = folder, root
        folder.mkdir(parents=True, exist_ok=True)
        self._sources = {module: (root / module).read_bytes() for module in modules}
        self._moved: dict[tuple[str, str], dict[int, list[int]]] = {}

    def read(self, file: str) -> dict[str, Reached] | None:
        """Return the stored data, or None if the test file or the list of modules has changed."""
        place = self._place(file)
        if not place.exists():
            return None
        kept = msgspec.json.decode(place.read_bytes(), type=_File)
        if kept.sources.keys() != self._sources.keys():
            return None
        for reached in kept.tests.values():
            for module, lines in reached.lines.items():
                moved = self._lines(module, kept.sources[module])
                reached.lines[module] = sorted({new for line in lines for new in moved.get(line, ())})
        return kept.tests

    def write(self, file: str, tests: dict[str, Reached]) -> None:
        hashes = {module: _hash(source) for module, source in self._sources.items()}
        for module, source in self._sources.items():
            (self._folder / f"{hashes[module]}.source").write_bytes(source)
        self._place(file).write_bytes(msgspec.json.encode(_File(hashes, tests)))

    def _place(self, file: str) -> Path:
        return self._folder / f"{_hash(file.encode() + (self._root / file).read_bytes())}.json"

    def _lines(self, module: str, then: str) -> dict[int, list[int]]:
        """Map the lines of an earlier source to those of the present one. A changed line maps to
        all lines in its place."""
        if (module, then) not in self._moved:
            old = (self._folder / f"{then}.source").read_text().splitlines()
            new = self._sources[module].decode().splitlines()
            moved: dict[int, list[int]] = {}
            for kind, old_from, old_to, new_from, new_to in SequenceMatcher(None, old, new, False).get_opcodes():
                if kind == "equal":
                    moved |= {old_from + at + 1: [new_from + at + 1] for at in range(old_to - old_from)}
                elif kind == "insert":  # reached together with the line before
                    moved.setdefault(old_from, []).extend(range(new_from + 1, new_to + 1))
                else:
                    moved |= {at + 1: list(range(new_from + 1, new_to + 1)) for at in range(old_from, old_to)}
            self._moved[module, then] = moved
        return self._moved[module, then]


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=12).hexdigest()
