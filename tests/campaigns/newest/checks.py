"""Runs the README's first command in fresh clones, with the Python that the campaign has put into build/newest.

The file name has no `test_` prefix, so `make test` does not collect it.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from bench.rig.environment import ROOT
from bench.rig.process import Process, wait_until
from tests.campaigns.one_machine.machine import copy_checkout

_NEWEST = ROOT / "build/newest/python/bin"
_TESTED = Path(sys.base_prefix, "bin")
_START_TIMEOUT_S = 600  # allows for an installation on a busy machine


class Clone:
    """A fresh clone with its own home directory, on a machine that has only the Pythons in `python_dirs`."""

    def __init__(self, work_dir: Path, *python_dirs: Path) -> None:
        self.path = work_dir / "kvstore"
        copy_checkout(self.path)
        programs_dir = work_dir / "bin"
        programs_dir.mkdir()
        programs = {path.name: path for directory in reversed(os.get_exec_path()) for path in Path(directory).glob("*")}
        for name, path in programs.items():
            if not name.startswith(("python", "cargo", "rustc")):
                (programs_dir / name).symlink_to(path)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTHON"))}
        search_path = os.pathsep.join(map(str, (*python_dirs, programs_dir)))
        self._environment = inherited | {"PATH": search_path, "HOME": str(work_dir)}

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, shell=True, cwd=self.path, env=self._environment, stdout=subprocess.PIPE, text=True
        )

    def sell(self, command: str) -> None:
        """Run a variant of `make run` until the demo has finished selling."""
        environment = dict.fromkeys(os.environ) | self._environment
        shell = ["sh", "-c", f"exec {command}"]
        demo = Process(self.path.with_suffix(".log"), shell, environment=environment, directory=self.path).start()
        try:
            wait_until("the last sale", lambda: demo.has_logged("To try the store"), [demo], _START_TIMEOUT_S)
        finally:
            demo.stop()


def test_demo_sells_with_a_tested_python_behind_the_newest(tmp_path: Path) -> None:
    Clone(tmp_path, _NEWEST, _TESTED).sell("make run")


def test_demo_sells_with_only_the_newest_python_or_after_following_the_advice(tmp_path: Path) -> None:
    clone = Clone(tmp_path, _NEWEST)
    if clone.run("make .venv/installed-to-run").returncode == 0:
        clone.sell("make run")
        return
    advice = clone.run("make run").stdout.rpartition("The installation failed")[2]
    get_python, retry = re.findall(r"^    (.+)", advice, re.MULTILINE)
    assert clone.run(get_python).returncode == 0
    clone.sell(retry)
