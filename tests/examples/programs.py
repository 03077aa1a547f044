"""Runs the programs in `examples/` with the commands in their docstrings."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

from bench.rig.cluster import free_ports
from bench.rig.environment import ROOT
from bench.rig.process import Process

EXAMPLES = ROOT / "examples"


def documented_command(example: str, prefix: str) -> list[str]:
    """Return the argv of the first line in `example` that starts with `prefix`."""
    lines = (line.strip() for line in (EXAMPLES / example).read_text(encoding="utf-8").splitlines())
    command = next(line for line in lines if line.startswith(prefix)).partition("#")[0]
    return [word.replace("examples", str(EXAMPLES)) for word in shlex.split(command)]


def example_process(argv: list[str], directory: Path, **environment: str) -> Process:
    """Return a process that runs in `directory` for the duration of a `with` block."""
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return Process(directory / f"{free_ports(1)[0]}.log", argv, environment=environment, directory=directory)
