"""Installs a newer version of the shop in a separate directory, as deploy/systemd/install.sh does."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from bench.rig.environment import ROOT

# Appended to the newer version's OpenAPI titles, to identify which version a service is running.
VERSION_MARKER: Final = "the next version"


def install_new_version(path: Path) -> Path:
    for package in ("kvstore", "services"):
        shutil.copytree(ROOT / package, path / package)
    for service, title in (("users", "User service"), ("orders", "Order service")):
        app = path / "services" / service / "app.py"
        app.write_text(app.read_text().replace(f'"{title}"', f'"{title}, {VERSION_MARKER}"'))
    return path
