"""Micro-benchmarks of the functions that every request passes through, by pytest-benchmark.

`python -m bench micro` measures them. `make test` runs each of them once without measuring, so that they keep working.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path


def run(arguments: Sequence[str]) -> int:
    """Measure all functions. `arguments` go to pytest (`-k wal`, `--benchmark-json FILE`). Return its exit code."""
    columns = "--benchmark-columns=min,median,mean,stddev,ops,rounds"
    # A new process, because pytest refuses plugins that the other benchmarks have imported already.
    command = [sys.executable, "-m", "pytest", str(Path(__file__).parent), "--benchmark-enable", columns, *arguments]
    return subprocess.run(command).returncode
