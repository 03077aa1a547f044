"""Compares a suite's failures with the known failures listed in a TOML file."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path


def unexpected_results(path: Path, failed: Sequence[str], files: Collection[str]) -> Iterator[str]:
    """Yield a message for each unexpected failure or pass in `files`. Test names have the form `file::test`."""
    # Maps each pattern to whether it must fail. Tests marked `sometimes = true` may also pass.
    known_failures = {
        pattern: not group.get("sometimes", False)
        for group in tomllib.loads(path.read_text())["fails"]
        for pattern in group["tests"]
    }
    for test in dict.fromkeys(failed):
        if not any(fnmatch(test, pattern) for pattern in known_failures):
            yield f"{test} failed unexpectedly"
    for pattern, must_fail in known_failures.items():
        if must_fail and pattern.partition("::")[0] in files and not any(fnmatch(test, pattern) for test in failed):
            yield f"{pattern} no longer fails: remove it from {path.name}"
