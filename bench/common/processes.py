from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.common.results import BenchError
from bench.rig.environment import ROOT


def check_imports(tree: Path) -> None:
    """Raise BenchError if a project module was imported from outside `tree`. Child processes inherit the same path."""
    for name, module in list(sys.modules.items()):
        package, file = name.partition(".")[0], getattr(module, "__file__", None)
        if (
            package in ("kvstore", "services", "demo", "bench", "tests")
            and file
            and not Path(file).is_relative_to(tree / package)
        ):
            raise BenchError(f"{name} was imported from {file}, outside {tree}. Choose a commit that contains it")


def require(peer: str, program: str, directories: Sequence[str] = ()) -> str:
    for candidate in (program, *(f"{directory}/{program}" for directory in directories)):
        path = shutil.which(candidate)
        if path is not None:
            return path
    raise BenchError(f"{peer} needs `{program}`, which is not installed. Run `make bench-deps`")


def run_tool(command: Sequence[str], *, environment: dict[str, str] | None = None, timeout_s: float) -> str:
    """Run a program and return its standard output. Raises BenchError if it fails or times out."""
    try:
        result = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
        )
    except subprocess.TimeoutExpired:
        raise BenchError(f"{command[0]} timed out after {timeout_s:.0f} s") from None
    if result.returncode != 0:
        raise BenchError(
            f"{' '.join(command)} exited with code {result.returncode}:\n{result.stdout[-800:]}{result.stderr[-800:]}"
        )
    return result.stdout


def current_commit() -> str:
    try:
        return run_tool(["git", "-C", str(ROOT), "describe", "--always", "--dirty"], timeout_s=30.0).strip()
    except (BenchError, OSError):  # not a git checkout
        return "unknown"
