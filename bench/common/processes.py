from __future__ import annotations

import shutil
import subprocess
from collections.abc import Sequence

from bench.common.results import BenchError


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
