"""A newer version of the shop, in a directory of its own, as deploy/systemd/install.sh makes one."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from tests.support.rig.cluster import ROOT

# The newer version says this in the title of each OpenAPI document. So a running service shows which one it is.
MARK: Final = "the next version"


def install_newer(path: Path) -> Path:
    """Copy the program into a new directory, change the titles, and return the directory."""
    for package in ("kvstore", "services"):
        shutil.copytree(ROOT / package, path / package)
    for service, title in (("users", "User service"), ("orders", "Order service")):
        app = path / "services" / service / "app.py"
        app.write_text(app.read_text().replace(f'"{title}"', f'"{title}, {MARK}"'))
    return path
