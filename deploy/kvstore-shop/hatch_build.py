"""Build hooks that take the contents of kvstore-shop from the checkout, two directories above this one."""

from __future__ import annotations

import runpy
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_HERE = Path(__file__).resolve().parent
_IS_SDIST = (_HERE / "PKG-INFO").exists()  # which already contains the files and the metadata
_EXTRA_FILES = {"Procfile": "demo/Procfile", "LICENSE": "services/LICENSE"}
_SUFFIXES = (".css", ".html", ".js", ".po", ".pot", ".py", ".toml", ".txt", ".typed")


class Metadata(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        if _IS_SDIST:
            return
        checkout = _HERE.parents[1]
        version = runpy.run_path(str(checkout / "kvstore/__init__.py"))["__version__"]
        groups = tomllib.loads((checkout / "pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]
        metadata["version"] = version
        # The shop uses `kvstore.unstable`, which may change in any release.
        metadata["dependencies"] = [f"kvstore-raft[server]=={version}", *groups["shop"]]


class Files(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        root = _HERE if _IS_SDIST else _HERE.parents[1]
        files = {name: name for package in ("services", "demo") for name in _list_sources(root, package)}
        for name, target in _EXTRA_FILES.items():
            files[target if _IS_SDIST else name] = target
        build_data["force_include"] |= {str(root / name): target for name, target in files.items()}


def _list_sources(root: Path, package: str) -> Iterator[str]:
    """Yield a package's files, without the data and secrets of a shop that was started in one of its directories."""
    for suffix in _SUFFIXES:
        for path in (root / package).rglob(f"*{suffix}"):
            name = path.relative_to(root)
            if not any(part == "data" or part.startswith((".", "my-shop")) for part in name.parts):
                yield name.as_posix()
