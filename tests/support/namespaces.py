"""A shell in its own Linux namespaces, where tests can run the Procfile on its fixed ports."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, wait_until

# A new network namespace has all ports free, and a PID namespace kills all its processes when the first one exits.
_UNSHARE = ("unshare", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
_END_MARKER = "end of block"


def isolated_shell(directory: Path, *programs: str) -> Process:
    """Return a shell, not yet started, in a directory that resembles a fresh installation with `.venv` activated.

    Skips the test if namespaces or any of `programs` are unavailable.
    """
    if missing := [name for name in (*programs, "ip", "unshare") if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)}")
    if subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs permission to create namespaces")
    for name, target in {".venv": sys.prefix, "Procfile": ROOT / "Procfile", "examples": ROOT / "examples"}.items():
        (directory / name).symlink_to(target)
    environment = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", "no_proxy": "*"}
    command = [*_UNSHARE, "sh", "-c", "ip link set lo up && exec bash"]
    return Process(directory / "shell.log", command, environment=environment, directory=directory)


def run(shell: Process, commands: str, output: Path) -> str:
    """Run commands in the shell, and return their standard output."""
    assert shell.process is not None
    assert shell.process.stdin is not None
    marker_count = shell.log().count(_END_MARKER)
    shell.process.stdin.write(f"{{\n{commands}\n}} < /dev/null > '{output}'; echo {_END_MARKER}\n".encode())
    shell.process.stdin.flush()
    wait_until(commands, lambda: shell.log().count(_END_MARKER) > marker_count, [shell], within_s=5 * PATIENCE_S)
    return output.read_text(encoding="utf-8")
