"""Finds the code that a line tests, and tells whether it has changed."""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

from tests.campaigns.verify.lines import Line
from tests.support.imports import imports

# Every line depends on the versions of the packages.
_ALWAYS: Final = ("constraints.txt", "pyproject.toml")
_PRODUCT: Final = ("kvstore/", "services/")
# A module that is started as a process, as in `"-m", "tests.cluster.programs.small_limits"`.
_STARTED: Final = re.compile(r'"((?:tests|bench)(?:\.\w+)+)"')


class Code(NamedTuple):
    """The files of a line at one moment."""

    digest: str  # of their names and contents, and of the line's command and size
    is_committed: bool  # whether they are the same as in the checkout's commit
    written_ns: int  # the latest time of a write; it also shows a change that was taken back


class Checkout:
    """The files that git knows or would add. Each file is read once, so make a new object to see later changes."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.commit = git(root, "rev-parse", "--short=8", "HEAD").strip()
        new = self._listed("ls-files", "--others", "--exclude-standard")
        self._changed = new | self._listed("diff", "--name-only", "--no-renames", "HEAD")
        self._files = {name for name in new | self._listed("ls-files") if (root / name).is_file()}
        self._digests: dict[str, bytes] = {}
        self._used: dict[str, set[str]] = {}

    def _listed(self, *command: str) -> set[str]:
        return set(git(self._root, *command, "-z").split("\0")) - {""}

    def code_of(self, line: Line) -> Code:
        files = sorted(self.files_of(line))
        digest = hashlib.sha256(b"".join([f"{line.command} {line.size}".encode(), *map(self._digest_of, files)]))
        changed = _below(self._changed, (*line.paths, *_ALWAYS, *files))
        return Code(digest.hexdigest()[:12], not changed, max((self._root / one).stat().st_mtime_ns for one in files))

    def _digest_of(self, name: str) -> bytes:
        if name not in self._digests:
            self._digests[name] = hashlib.sha256(f"{name}\0".encode() + (self._root / name).read_bytes()).digest()
        return self._digests[name]

    def files_of(self, line: Line) -> set[str]:
        """Return the files below the paths of a line, and the modules that these import or start."""
        found = _below(self._files, (*line.paths, *_ALWAYS))
        if "tests" in line.paths:
            return found  # such a line names all code
        # The product imports no tests (`test_layers.py`), and no line runs a test module that it does not name.
        todo = {name for name in found if name.endswith(".py") and not name.startswith(_PRODUCT)}
        todo = {name for name in todo if name in line.paths or "/test_" not in name}
        used = set(todo)
        while todo:
            todo = {one for name in todo for one in self._used_by(name) if one not in used}
            used |= todo
            todo = {name for name in todo if not (name in found and name.startswith(_PRODUCT))}
        return found | used

    def _used_by(self, name: str) -> set[str]:
        if name not in self._used:
            path = self._root / name  # it may have changed, so the cache of `imports` is not used
            modules = {*imports.__wrapped__(path, root=self._root), *_STARTED.findall(path.read_text(encoding="utf-8"))}
            stems = {module.replace(".", "/") for module in modules}
            used = {stem + end for stem in stems for end in (".py", "/__init__.py", "/__main__.py")}
            used |= {f"{folder}/__init__.py" for folder in Path(name).parents}
            self._used[name] = used & self._files
        return self._used[name]


def _below(names: set[str], paths: tuple[str, ...]) -> set[str]:
    starts = tuple(f"{path}/" for path in paths)
    return {name for name in names if f"{name}/".startswith(starts)}


def git(root: Path, *arguments: str) -> str:
    """Return what git prints. Raises `CalledProcessError`."""
    command = ["git", "--no-optional-locks", *arguments]
    return subprocess.run(command, cwd=root, check=True, stdout=subprocess.PIPE, text=True).stdout
