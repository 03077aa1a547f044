"""The virtual environment with the libraries.

Their own bounds contradict each other: some want redis-py 4, and some want 7. All work with redis-py 8. So
`libraries.txt` names every package with its version, and pip installs them without a look at those bounds.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from tests.cluster.harness import ROOT

LIST: Final = Path(__file__).with_name("libraries.txt")
FOLDER: Final = ROOT / "build" / "redis-libraries"


def python_with_libraries() -> Path:
    """Return the path of a Python that has all of them. Raises `CalledProcessError`."""
    return python_with(LIST, FOLDER)


def python_with(packages: Path, folder: Path) -> Path:
    """Return the path of a Python in `folder` that has the packages of a list. If the list has changed, install them
    again. Raises `CalledProcessError`; then `pip.log` in `folder` says more."""
    python, installed = folder / "bin" / "python", folder / packages.name
    if not installed.exists() or installed.read_bytes() != packages.read_bytes():
        shutil.rmtree(folder, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        with (folder / "pip.log").open("wb") as output:
            subprocess.run(
                [python, "-m", "pip", "install", "--no-deps", "--use-pep517", "--requirement", packages],
                check=True, stdout=output, stderr=output,
            )  # fmt: skip
        shutil.copy(packages, installed)
    return python
