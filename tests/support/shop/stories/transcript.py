"""Golden-file testing: a test records each action and its effects, and compares them with a file in `transcripts/`.

    > cancel 'too late'
      order: state='cancelled' cancel_reason='too late'

This catches any change to a field, event or error code. After an intentional change, run the test with
`WRITE_TRANSCRIPTS=1` and review `git diff`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec

from services.shared.problems import Problem

_DIRECTORY = Path(__file__).with_name("transcripts")


class Transcript:
    def __init__(self) -> None:
        self._lines: list[str] = []

    def title(self, text: str) -> None:
        self._lines += ["", f"# {text}"]

    def action(self, *words: object) -> None:
        self._lines.append(_line(">", *words))

    def effect(self, *words: object) -> None:
        self._lines.append(_line(" ", *words))

    def rejection(self, problem: Problem) -> None:
        assert all(error.message for error in problem.errors)
        errors = [f"[{error.pointer} {error.code}]" for error in problem.errors]
        self.effect("refused:", problem.code, *errors, repr(problem.detail), problem.headers or "")

    def check(self, name: str) -> None:
        file = _DIRECTORY / f"{name}.txt"
        text = "\n".join(self._lines).strip() + "\n"
        if os.environ.get("WRITE_TRANSCRIPTS"):
            file.write_text(text)
        for number, (actual, expected) in enumerate(
            zip(text.split("\n"), file.read_text().split("\n"), strict=True), 1
        ):
            assert actual == expected, f"{file.name}:{number}\n- {expected}\n+ {actual}"


def changed_fields(before: dict[str, Any], after: dict[str, Any]) -> str:
    """Format the changed fields as `name=value`, omitting new fields that are 0 or empty."""
    return " ".join(
        f"{name}={msgspec.to_builtins(value)!r}"
        for name, value in after.items()
        if (value != before[name] if name in before else value or value is None)
    )


def _line(*words: object) -> str:
    return " ".join(filter(None, map(str, words)))
