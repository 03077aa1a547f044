"""The machine under a run: its hardware, the speed of its disk, and who used its CPU. For Linux, from /proc.

Figures from a shared machine mean little by themselves. With this, a reader can judge them.
"""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from bench.common.results import BenchError, Machine, percentile

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def describe(scratch: Path) -> Machine:
    """Return the description for the report. Takes about a tenth of a second, to measure the disk."""
    return Machine(
        cpu=_cpu_model(),
        cores=len(os.sched_getaffinity(0)),
        kernel=f"{platform.system()} {platform.release()}",
        python=platform.python_version(),
        filesystem=_filesystem(scratch),
        fdatasync_512_p50_ms=_fdatasync_p50_ms(scratch, 512),
        fdatasync_4096_p50_ms=_fdatasync_p50_ms(scratch, 4096),
    )


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system time of these processes, and of the children that they have waited for."""
    ticks = 0
    for pid in pids:
        ticks += sum(int(field) for field in _stat_fields(pid)[11:15])
    return ticks / _TICKS_PER_SECOND


def tree_seconds(pid: int) -> float:
    """Return the CPU time of a process and its direct children, both living and ended ones."""
    for _ in range(20):  # a turn fails if a child ends during it; no server ends children that often
        try:
            return cpu_seconds([pid, *children(pid)])
        except (FileNotFoundError, ProcessLookupError):
            continue
    raise BenchError(f"process {pid} has ended, or its children end too fast to be measured")


def children(pid: int) -> list[int]:
    """Return the living direct children of a process."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                if int(_stat_fields(int(entry))[1]) == pid:
                    found.append(int(entry))
            except (FileNotFoundError, ProcessLookupError):  # it ended after the listing
                continue
    return found


def resident_bytes(pids: Iterable[int]) -> int:
    """Return the resident memory (RSS) of these processes."""
    return sum(int(_stat_fields(pid)[21]) for pid in pids) * os.sysconf("SC_PAGE_SIZE")


def pin(pids: Iterable[int], cores: Collection[int]) -> None:
    """Restrict all threads of these processes, and their future children, to these cores."""
    for pid in pids:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(ProcessLookupError):  # it ended after the listing
                os.sched_setaffinity(int(thread), cores)


def busy_seconds() -> float:
    """Return the CPU time that all processes of this machine have used since it started."""
    with open("/proc/stat") as file:
        user, nice, system, _idle, _iowait, irq, softirq = (int(field) for field in file.readline().split()[1:8])
    return (user + nice + system + irq + softirq) / _TICKS_PER_SECOND


def _stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the third one on. The second one, the name, may hold spaces."""
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(") ")[2].split()


def _cpu_model() -> str:
    with open("/proc/cpuinfo") as file:
        for line in file:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def _filesystem(path: Path) -> str:
    """Return the type of the file system that holds `path`. It is the one with the longest mount point above it."""
    resolved = str(path.resolve())
    best, kind = "", "unknown"
    with open("/proc/mounts") as file:
        for line in file:
            mount, kind_here = line.split()[1:3]
            above = resolved == mount or resolved.startswith(mount.rstrip("/") + "/")
            if above and len(mount) >= len(best):
                best, kind = mount, kind_here
    return kind


def _fdatasync_p50_ms(scratch: Path, size_bytes: int) -> float:
    """Append to a preallocated file as a write-ahead log does, 200 times, and return the median time of a sync."""
    path = scratch / "fdatasync-probe"
    fd = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
    try:
        os.posix_fallocate(fd, 0, 200 * size_bytes)
        os.fsync(fd)
        data = os.urandom(size_bytes)
        taken = []
        for turn in range(200):
            start = time.perf_counter_ns()
            os.pwrite(fd, data, turn * size_bytes)
            os.fdatasync(fd)
            taken.append(time.perf_counter_ns() - start)
    finally:
        os.close(fd)
        os.unlink(path)
    return percentile(sorted(taken), 0.5) / 1e6
