"""The registry of audit checks, and the violations that they find.

A check is a function that takes one subject, such as an order with its related records, and yields a `Difference` for
each discrepancy. It has a stable code, and its docstring states the invariant, which `--list-checks` prints. Checks
derive expected values from the records alone, because reusing the services' logic would reproduce its bugs.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec import Struct

# Further violations with the same code are only counted, since they usually share a cause.
VIOLATIONS_PER_CODE_MAX: Final = 50
# Expected and actual values are truncated to two or three terminal lines.
TEXT_CHARS_MAX: Final = 300

T = TypeVar("T")


class Difference(NamedTuple):
    """An unexpected value at `key`, in the store or on a provider's books."""

    key: bytes
    expected: object
    found: object


class Violation(Struct, frozen=True):
    """A `Difference` formatted for the report."""

    code: str
    key: str
    expected: str
    found: str


# Check code -> description of its invariant.
CODES: Final[dict[str, str]] = {}


def declare(code: str, invariant: str) -> str:
    """Register a check's code and description, and return the code.

    The first description of a code wins, because several functions may check parts of the same invariant.
    """
    CODES.setdefault(code, " ".join(invariant.split()))
    return code


class Checks(Generic[T]):
    """The checks for one kind of subject. Register a function by decorating it with `@CHECKS("code")`."""

    def __init__(self) -> None:
        self._checks: list[tuple[str, Callable[[T], Iterable[Difference]]]] = []

    def __call__(
        self, code: str
    ) -> Callable[[Callable[[T], Iterable[Difference]]], Callable[[T], Iterable[Difference]]]:
        def register(function: Callable[[T], Iterable[Difference]]) -> Callable[[T], Iterable[Difference]]:
            invariant = inspect.getdoc(function)
            assert invariant, f"the check {code} has no docstring"
            declare(code, invariant)
            self._checks.append((code, function))
            return function

        return register

    def run(self, subject: T, findings: Findings) -> None:
        for code, check in self._checks:
            for difference in check(subject):
                findings.add(code, *difference)


class Findings:
    """Counts the violations of one run, and keeps the details of up to `VIOLATIONS_PER_CODE_MAX` per code."""

    def __init__(self) -> None:
        self.violations: list[Violation] = []
        self.counts: Counter[str] = Counter()

    def add(self, code: str, key: bytes, expected: object, found: object) -> None:
        assert code in CODES, code
        self.counts[code] += 1
        if self.counts[code] <= VIOLATIONS_PER_CODE_MAX:
            name = key.decode(errors="backslashreplace")
            self.violations.append(Violation(code, name, _truncate(expected), _truncate(found)))

    @property
    def total(self) -> int:
        return self.counts.total()


def _truncate(value: object) -> str:
    text = str(value)
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[:TEXT_CHARS_MAX]}…"
