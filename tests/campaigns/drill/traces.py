"""Searches files for personal data and secrets, in plain, URL-encoded and base64 form."""

from __future__ import annotations

import os
import subprocess
from base64 import b64encode
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

# A shorter string could match by coincidence.
_CHARS_MIN: Final = 8


class Trace(NamedTuple):
    what: str
    file: Path


def forms_of(text: str) -> set[str]:
    """Return the encodings of a string to search for, including base64 at each of the three alignments."""
    data = text.encode()
    forms = {text, quote(text, safe="")}
    for before in range(3):
        encoded = b64encode(bytes(before) + data).decode()
        forms.add(encoded[(8 * before + 5) // 6 : 8 * (before + len(data)) // 6])
    return forms


class Traces:
    """The strings to search for. Each has a label, so that reports do not reveal the secret itself."""

    def __init__(self) -> None:
        self._texts: set[str] = set()
        self._names: dict[str, str] = {}

    def add(self, what: str, *texts: str) -> None:
        for text in texts:
            assert len(text) >= _CHARS_MIN, f"this {what} is too short"
            forms = forms_of(text)
            self._texts |= forms
            self._names.update({form.lower(): what for form in forms})

    def search(self, paths: Iterable[Path], known: str) -> list[Trace]:
        """Return the matches in these files and directories.

        Raises AssertionError unless `canary` is found, because the search would then prove nothing.
        """
        found = subprocess.run(
            ["grep", "--recursive", "--text", "--only-matching", "--ignore-case", "--fixed-strings", "--null",
             "--with-filename", "--file=-", *map(str, paths)],
            input="\n".join({known, *self._texts}).encode(),
            stdout=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C"},
        )  # fmt: skip
        assert found.returncode < 2, "grep failed"
        traces, is_known = set(), False
        for line in found.stdout.splitlines():
            name, _, text = line.partition(b"\0")
            lower = text.decode(errors="replace").lower()
            is_known |= lower == known.lower()
            if lower in self._names:
                traces.add(Trace(self._names[lower], Path(os.fsdecode(name))))
        assert is_known, f"the canary {known!r} was not found, so the search proves nothing"
        return sorted(traces)
