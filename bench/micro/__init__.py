"""Micro-benchmarks of the request hot path, using pytest-benchmark.

`pytest bench` times them. `make test-integration` runs each one once, untimed, to keep them working.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path


def run(arguments: Sequence[str]) -> int:
    """Run the micro-benchmarks with extra pytest `arguments`, such as `-k wal`, and return pytest's exit code."""
    import pytest_benchmark  # noqa: F401  # if it is missing, the caller says how to install it

    # Use a subprocess, because pytest rejects plugins that the other benchmarks have already imported.
    command = [sys.executable, "-m", "pytest", str(Path(__file__).parent), *arguments]
    return subprocess.run(command).returncode
