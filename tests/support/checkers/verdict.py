"""The two exceptions of the checkers.

`Inconsistent` is a finding: no correct store can have given these responses. `CheckBudgetExceeded` is not a finding:
the search was given up before it could decide. Then the history is neither good nor bad, and must not be counted as
good.
"""

from __future__ import annotations


class Inconsistent(Exception):
    """Raised for a history that no correct store can produce. `rule` is a short, stable name. `message` has the
    shortest part of the history that proves it."""

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(f"{rule}: {message}")
        self.rule = rule
        self.message = message


class CheckBudgetExceeded(Exception):
    """Not decided: the search took more steps than allowed."""
