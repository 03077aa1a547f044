"""Measures wall time, CPU time and peak memory. Linux only."""

from __future__ import annotations

import re
import resource
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.common.results import BenchError
from bench.rig.process import Process, wait_until
from tests.campaigns.growth.shop import TIMEOUT_S, GrowingShop

MB: Final = 10**6
_SETTLED_CORES: Final = 0.2  # an idle node uses a few hundredths of a core, and a compaction a whole one
_SETTLED_WINDOW_S: Final = 1.0


class Meter:
    """Collects the figures of one step on one shop. Each name ends with its unit."""

    def __init__(self, shop: GrowingShop) -> None:
        self.figures: dict[str, float] = {}
        self._shop = shop

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        started_at = time.monotonic()
        yield
        self.figures[f"{name} (s)"] = time.monotonic() - started_at

    @contextmanager
    def usage(self) -> Iterator[None]:
        """Record the CPU time that each of the shop's processes uses during the block, and its peak memory so far."""
        before = self._shop.cpu_seconds()
        yield
        for role, cpu_s in self._shop.cpu_seconds().items():
            self.figures[f"{role} CPU (s)"] = cpu_s - before.get(role, 0)
        self.record_memory()

    def record_memory(self) -> None:
        for role, process in self._shop.processes.items():
            self.figures[f"{role} peak memory (MB)"] = peak_memory_mb(process.pid)

    def record_size(self, name: str, path: Path) -> None:
        self.figures[f"{name} (MB)"] = sum(file.stat().st_size for file in (path, *path.rglob("*"))) / MB

    def run_command(self, command: Sequence[str]) -> None:
        """Run and measure a command. Raises BenchError if it fails."""
        log_path = self._shop.directory / "command.log"
        log_path.unlink(missing_ok=True)
        cpu_before_s = _children_cpu_s()
        peak_mb = 0.0

        def has_exited() -> bool:
            # Poll, because the peak that `getrusage` reports includes our own memory at the time of the fork.
            nonlocal peak_mb
            peak_mb = max(peak_mb, peak_memory_mb(process.pid))
            return not process.running

        with self.usage(), self.timing("wall time"), Process(log_path, command) as process:
            wait_until("the command to exit", has_exited, within_s=TIMEOUT_S)
            exit_code = process.reap()
        self.figures["command CPU (s)"] = _children_cpu_s() - cpu_before_s
        self.figures["command peak memory (MB)"] = peak_mb
        if exit_code:
            raise BenchError(f"the command exited with code {exit_code}\n{process.describe()}")


def wait_until_settled(shop: GrowingShop) -> None:
    """Wait until the node has finished its compactions and other background work."""

    def is_settled() -> bool:
        before_s = shop.cpu_seconds()["node"]
        time.sleep(_SETTLED_WINDOW_S)
        return shop.cpu_seconds()["node"] - before_s < _SETTLED_CORES * _SETTLED_WINDOW_S

    wait_until("the node to become idle", is_settled, [shop.node], TIMEOUT_S)


def peak_memory_mb(pid: int) -> float:
    """Return the peak resident size of a child that has not been reaped, or 0 if it has exited."""
    match = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(match[1]) * 1024 / MB if match else 0.0


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
