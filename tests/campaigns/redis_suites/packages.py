"""Installs the libraries under `build/`: BullMQ, and a virtual environment for the Python ones.

The Python libraries declare conflicting requirements (redis-py 4 or 7), although all work with redis-py 8.
`libraries.txt` therefore pins every package, and pip installs them with `--no-deps`.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from bench.rig.environment import ROOT

REQUIREMENTS: Final = Path(__file__).with_name("libraries.txt")
VENV_DIR: Final = ROOT / "build" / "redis-libraries"
_BULLMQ = Path(__file__).with_name("bullmq.json")


class NotInstalled(Exception):
    """A program is not installed. The message says how to install it."""


def node_with_bullmq() -> tuple[str, ...]:
    """Return a Node.js command that can import BullMQ. Raises `NotInstalled` or `CalledProcessError`."""
    if not shutil.which("npm"):
        raise NotInstalled("npm is not installed: apt install npm")
    directory = ROOT / "build" / "bullmq"
    stamp_file = directory / _BULLMQ.name
    if not stamp_file.exists() or stamp_file.read_bytes() != _BULLMQ.read_bytes():
        directory.mkdir(parents=True, exist_ok=True)
        shutil.copy(_BULLMQ, directory / "package.json")
        options = ("--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error")
        subprocess.run(["npm", "install", *options], cwd=directory, check=True, stdout=subprocess.DEVNULL)
        shutil.copy(_BULLMQ, stamp_file)
    return "env", f"NODE_PATH={directory / 'node_modules'}", "node"


def python_with_libraries() -> Path:
    return ensure_venv(REQUIREMENTS, VENV_DIR)


def ensure_venv(requirements: Path, directory: Path) -> Path:
    """Return the interpreter of the virtual environment in `directory`, rebuilding it if `requirements` has changed.

    Raises `CalledProcessError`; see `pip.log` in `directory` for details.
    """
    python = directory / "bin" / "python"
    stamp_file = directory / requirements.name
    if not stamp_file.exists() or stamp_file.read_bytes() != requirements.read_bytes():
        shutil.rmtree(directory, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)
        with (directory / "pip.log").open("wb") as output:
            subprocess.run(
                [python, "-m", "pip", "install", "--no-deps", "--use-pep517", "--requirement", requirements],
                check=True, stdout=output, stderr=output,
            )  # fmt: skip
        shutil.copy(requirements, stamp_file)
    return python
