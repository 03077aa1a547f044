from __future__ import annotations


class Inconsistent(Exception):
    """No correct store could have produced this history.

    `rule` is a short, stable identifier, and `message` quotes the operations that prove the violation.
    """

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(f"{rule}: {message}")
        self.rule = rule
        self.message = message


class CheckBudgetExceeded(Exception):
    """The search ran out of steps. The check is inconclusive, and must not be counted as a pass."""
