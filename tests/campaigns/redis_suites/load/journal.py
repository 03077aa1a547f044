"""The journal of the jobs of a run. The proof is in a file, so it does not depend on the store.

Workers and producers append these lines:

    ready           a worker has started
    added NUMBER    the library has taken this job
    ran NUMBER      a worker has run it
    error TEXT      the library reports a failed job, or any other error
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

_EXAMPLES = 5


class Journal:
    """Makes an empty file at `path`, for jobs with the numbers below `jobs`."""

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
        """Take in the lines that are new."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            *lines, rest = file.read().split(b"\n")
            self._offset = file.tell() - len(rest)
        for line in lines:
            event, _, about = line.decode(errors="replace").partition(" ")
            if event == "ready":
                self.ready += 1
            elif event == "added":
                self.added.add(int(about))
            elif event == "ran":
                self.runs[int(about)] += 1
            else:
                self.errors.append(about)

    def faults(self) -> list[str]:
        """Return a sentence for each kind of fault. There is none if each job was added and ran exactly once."""
        kinds = {
            "jobs were not added": sorted(set(range(self.jobs)) - self.added),
            "jobs were added and did not run": sorted(self.added - self.runs.keys()),
            "jobs ran more than once": sorted(number for number, runs in self.runs.items() if runs > 1),
            "errors": self.errors,
        }
        return [f"{len(found):,} {kind}, such as {found[:_EXAMPLES]}" for kind, found in kinds.items() if found]
