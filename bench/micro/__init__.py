"""Micro-benchmarks of the functions that every request passes through, by pytest-benchmark.

`python -m bench micro` measures them. `make test` runs each of them once without measuring, so that they keep working.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest


def run(arguments: Sequence[str]) -> int:
    """Measure all functions. `arguments` go to pytest (`-k wal`, `--benchmark-json FILE`). Return its exit code."""
    columns = "--benchmark-columns=min,median,mean,stddev,ops,rounds"
    return int(pytest.main([str(Path(__file__).parent), "--benchmark-enable", columns, *arguments]))
