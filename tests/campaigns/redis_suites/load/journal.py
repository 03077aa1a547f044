"""A record of a run's jobs, kept in a file so that it is independent of the store under test.

Workers and producers append these lines:

    ready           a worker has started
    added NUMBER    the library has accepted this job
    ran NUMBER      a worker has run it
    error TEXT      the library reports a failed job, or any other error
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

_EXAMPLES_MAX = 5


class Journal:
    """Creates an empty journal at `path` for the jobs numbered 0 to `jobs` - 1."""

    def __init__(self, path: Path, jobs: int) -> None:
        path.write_bytes(b"")
        self.path = path
        self.jobs = jobs
        self.ready = 0
        self.added = set[int]()
        self.runs = Counter[int]()
        self.errors = list[str]()
        self._offset = 0

    def read(self) -> None:
        """Parse the complete lines appended since the last call."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            *lines, rest = file.read().split(b"\n")
            self._offset = file.tell() - len(rest)
        for line in lines:
            event, _, detail = line.decode(errors="replace").partition(" ")
            if event == "ready":
                self.ready += 1
            elif event == "added":
                self.added.add(int(detail))
            elif event == "ran":
                self.runs[int(detail)] += 1
            else:
                self.errors.append(detail)

    def faults(self) -> list[str]:
        kinds = {
            "jobs were not added": sorted(set(range(self.jobs)) - self.added),
            "jobs were added but never ran": sorted(self.added - self.runs.keys()),
            "jobs ran more than once": sorted(number for number, runs in self.runs.items() if runs > 1),
            "errors": self.errors,
        }
        return [f"{len(items):,} {kind}, such as {items[:_EXAMPLES_MAX]}" for kind, items in kinds.items() if items]
