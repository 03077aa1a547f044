"""Checks of the auditor, and their findings.

A check is a function. It gets one subject, such as an order with all its parts, and yields a `Difference` for each
thing that is wrong. It has a code that never changes, and its docstring says what must hold. A check calculates the
right value from the records alone. It never calls the code of the services, because that code may have the same error.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec import Struct

# The report shows at most 50 violations of each code, and counts the rest. They usually have the same cause.
KEPT_OF_CODE_MAX: Final = 50
# The longest text for an expected or a found value: two or three lines of a terminal.
TEXT_CHARS_MAX: Final = 300

T = TypeVar("T")


class Difference(NamedTuple):
    """A wrong value at `key` of the store or of the provider's books."""

    key: bytes
    expected: object
    found: object


class Violation(Struct, frozen=True):
    """A difference, as the report shows it."""

    code: str
    key: str
    expected: str
    found: str


# All declared checks: what must hold, by code.
CODES: Final[dict[str, str]] = {}


def declare(code: str, proves: str) -> str:
    """Declare a check that has no function of its own, and return its code. If a code is declared twice, the first text
    counts: several functions may each check a part of the same rule."""
    CODES.setdefault(code, " ".join(proves.split()))
    return code


class Checks(Generic[T]):
    """The checks for one kind of subject. Use it as a decorator: `@CHECKS("code")`."""

    def __init__(self) -> None:
        self._checks: list[tuple[str, Callable[[T], Iterable[Difference]]]] = []

    def __call__(
        self, code: str
    ) -> Callable[[Callable[[T], Iterable[Difference]]], Callable[[T], Iterable[Difference]]]:
        def add(function: Callable[[T], Iterable[Difference]]) -> Callable[[T], Iterable[Difference]]:
            proves = inspect.getdoc(function)
            assert proves, f"the check {code} has no docstring"
            declare(code, proves)
            self._checks.append((code, function))
            return function

        return add

    def run(self, subject: T, findings: Findings) -> None:
        """Run all checks on one subject."""
        for code, differences in self._checks:
            for difference in differences(subject):
                findings.add(code, *difference)


class Findings:
    """The violations of one run. It counts all of them, and keeps a limited number in full."""

    def __init__(self) -> None:
        self.kept: list[Violation] = []
        self.counts: Counter[str] = Counter()

    def add(self, code: str, key: bytes, expected: object, found: object) -> None:
        assert code in CODES, code
        self.counts[code] += 1
        if self.counts[code] <= KEPT_OF_CODE_MAX:
            name = key.decode(errors="backslashreplace")
            self.kept.append(Violation(code, name, _text(expected), _text(found)))

    @property
    def total(self) -> int:
        return self.counts.total()


def _text(value: object) -> str:
    text = str(value)
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[:TEXT_CHARS_MAX]}…"
