"""The tests of a suite that are known to fail, each with a reason. A TOML file names them."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path


def surprises(path: Path, failed: Sequence[str], files: Collection[str]) -> Iterator[str]:
    """Yield how the failures in some files differ from the known ones. Names are such as `file::test`."""
    # Whether the tests with a name always fail. With `sometimes = true`, they may also pass.
    known = {
        name: not reason.get("sometimes", False)
        for reason in tomllib.loads(path.read_text())["fails"]
        for name in reason["tests"]
    }
    for test in dict.fromkeys(failed):
        if not any(fnmatch(test, name) for name in known):
            yield f"{test} fails"
    for name, always in known.items():
        if always and name.partition("::")[0] in files and not any(fnmatch(test, name) for test in failed):
            yield f"{name} does not fail any more: take it out of {path.name}"
