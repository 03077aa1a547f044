"""Compares a suite's failures with the known failures listed in a TOML file."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path


def surprises(path: Path, failed: Sequence[str], files: Collection[str]) -> Iterator[str]:
    """Yield a message for each unexpected failure or pass in `files`. Test names have the form `file::test`."""
    # Maps each pattern to whether it must fail. Tests marked `sometimes = true` may also pass.
    known = {
        name: not reason.get("sometimes", False)
        for reason in tomllib.loads(path.read_text())["fails"]
        for name in reason["tests"]
    }
    for test in dict.fromkeys(failed):
        if not any(fnmatch(test, name) for name in known):
            yield f"{test} failed unexpectedly"
    for name, always in known.items():
        if always and name.partition("::")[0] in files and not any(fnmatch(test, name) for test in failed):
            yield f"{name} no longer fails: remove it from {path.name}"
