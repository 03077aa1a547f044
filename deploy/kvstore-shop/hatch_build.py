"""Build hooks that take the contents of kvstore-shop from the checkout, two directories above this one."""

from __future__ import annotations

import runpy
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_HERE = Path(__file__).resolve().parent
_IS_SDIST = (_HERE / "PKG-INFO").exists()  # which already contains the files and the metadata
_SOURCES = {"services": "services", "demo": "demo", "Procfile": "demo/Procfile", "LICENSE": "services/LICENSE"}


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
        if _IS_SDIST:
            files = {name: name for name in ("services", "demo")}
        else:
            files = {str(_HERE.parents[1] / name): target for name, target in _SOURCES.items()}
        build_data["force_include"] |= files
