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


class Leak(NamedTuple):
    label: str
    file: Path


def encodings(text: str) -> set[str]:
    """Return the encodings of a string to search for, including base64 at each of the three alignments."""
    data = text.encode()
    forms = {text, quote(text, safe="")}
    for offset in range(3):
        encoded = b64encode(bytes(offset) + data).decode()
        forms.add(encoded[(8 * offset + 5) // 6 : 8 * (offset + len(data)) // 6])
    return forms


class LeakScanner:
    """Searches for registered strings. Leaks are reported by label, so that reports reveal no secrets."""

    def __init__(self) -> None:
        self._patterns: set[str] = set()
        self._labels: dict[str, str] = {}

    def add(self, label: str, *texts: str) -> None:
        for text in texts:
            assert len(text) >= _CHARS_MIN, f"the {label} is too short to search for reliably"
            forms = encodings(text)
            self._patterns |= forms
            self._labels.update({form.lower(): label for form in forms})

    def search(self, paths: Iterable[Path], canary: str) -> list[Leak]:
        """Return the matches under `paths`. Raises AssertionError unless `canary` is found too."""
        result = subprocess.run(
            ["grep", "--recursive", "--text", "--only-matching", "--ignore-case", "--fixed-strings", "--null",
             "--with-filename", "--file=-", *map(str, paths)],
            input="\n".join({canary, *self._patterns}).encode(),
            stdout=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C"},
        )  # fmt: skip
        assert result.returncode < 2, "grep failed"
        leaks = set()
        found_canary = False
        for line in result.stdout.splitlines():
            name, _, text = line.partition(b"\0")
            lower = text.decode(errors="replace").lower()
            found_canary |= lower == canary.lower()
            if lower in self._labels:
                leaks.add(Leak(self._labels[lower], Path(os.fsdecode(name))))
        assert found_canary, f"the canary {canary!r} was not found, so the search proves nothing"
        return sorted(leaks)
