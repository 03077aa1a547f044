"""Hardware details, disk latency and CPU usage, which put benchmark results in context. Linux only."""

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
    """Describe this machine. Probing the disk under `scratch` takes about 0.1 s."""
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
    """Return the total user and system time of these processes and their reaped children."""
    ticks = 0
    for pid in pids:
        ticks += sum(int(field) for field in _stat_fields(pid)[11:15])
    return ticks / _TICKS_PER_SECOND


def precise_cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process, without rounding it to the 10 ms ticks of /proc."""
    clock_id = (~pid << 3) | 2  # the result of clock_getcpuclockid(3), which Python does not expose
    try:
        return time.clock_gettime(clock_id)
    except OSError as error:
        raise BenchError(f"cannot measure process {pid}, which has probably exited: {error}") from None


def tree_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its direct children, including those that have exited."""
    for _ in range(20):  # retry if a child exits while we are reading
        try:
            return cpu_seconds([pid, *children(pid)])
        except (FileNotFoundError, ProcessLookupError):
            continue
    raise BenchError(f"cannot measure process {pid}: it has exited, or its child processes keep exiting")


def children(pid: int) -> list[int]:
    child_pids = []
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                if int(_stat_fields(int(entry))[1]) == pid:
                    child_pids.append(int(entry))
            except (FileNotFoundError, ProcessLookupError):  # it exited after the listing
                continue
    return child_pids


def resident_bytes(pids: Iterable[int]) -> int:
    return sum(int(_stat_fields(pid)[21]) for pid in pids) * os.sysconf("SC_PAGE_SIZE")


def open_descriptors(pids: Iterable[int]) -> int:
    # Since Linux 6.2, the directory's size is the count. Listing thousands of entries would delay the caller.
    return sum(os.stat(f"/proc/{pid}/fd").st_size or len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)


def pin(pids: Iterable[int], cores: Collection[int]) -> None:
    """Restrict all threads of these processes, and their future children, to these cores."""
    for pid in pids:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(ProcessLookupError):  # it exited after the listing
                os.sched_setaffinity(int(thread), cores)


def busy_seconds() -> float:
    """Return the total CPU time used on this machine since boot."""
    with open("/proc/stat") as file:
        user, nice, system, _idle, _iowait, irq, softirq = (int(field) for field in file.readline().split()[1:8])
    return (user + nice + system + irq + softirq) / _TICKS_PER_SECOND


def _stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the command name, which may contain spaces."""
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(") ")[2].split()


def _cpu_model() -> str:
    with open("/proc/cpuinfo") as file:
        for line in file:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def _filesystem(path: Path) -> str:
    resolved = str(path.resolve())
    best_mount = ""
    best_type = "unknown"
    with open("/proc/mounts") as file:
        for line in file:
            mount, mount_type = line.split()[1:3]
            contains_path = resolved == mount or resolved.startswith(mount.rstrip("/") + "/")
            if contains_path and len(mount) >= len(best_mount):
                best_mount = mount
                best_type = mount_type
    return best_type


def _fdatasync_p50_ms(scratch: Path, size_bytes: int) -> float:
    """Return the median time to append to a preallocated file and sync it, as a write-ahead log does."""
    path = scratch / "fdatasync-probe"
    fd = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
    try:
        os.posix_fallocate(fd, 0, 200 * size_bytes)
        os.fsync(fd)
        data = os.urandom(size_bytes)
        durations_ns = []
        for index in range(200):
            start = time.perf_counter_ns()
            os.pwrite(fd, data, index * size_bytes)
            os.fdatasync(fd)
            durations_ns.append(time.perf_counter_ns() - start)
    finally:
        os.close(fd)
        os.unlink(path)
    return percentile(sorted(durations_ns), 0.5) / 1e6
