"""Runs the processes of `make shop` on free ports."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.rig.process import Process, python

OWNER = "owner@example.com"


@contextmanager
def own_shop(path: Path, port: int, store_port: int) -> Iterator[str]:
    """Run the equivalent of `make shop`, and yield its output once it is ready."""
    options = ["--email", OWNER, "--port", str(port), "--store-port", str(store_port)]
    process = Process(path / "terminal.txt", python("services", "start", *options), directory=path).start()
    try:
        process.wait_for_log("Your shop is running")
        yield process.log()
    finally:
        code = process.stop(signal.SIGINT)
    assert code == 0, process.log()
