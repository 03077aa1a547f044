"""Limits processes to a share of a core, using cgroup v1 or v2 CPU quotas.

Each process gets a new cgroup. The settings of existing cgroups are never changed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bench.common.results import BenchError

# A process that exhausts its quota is suspended for the rest of the period, so keep it far below the election timeout.
PERIOD_US = 50_000
SHARE_MIN = 1000 / PERIOD_US  # the kernel's minimum quota is 1 ms
_PERMISSION_HINT = "Run it as root, or with `systemd-run --user --scope --property=Delegate=yes`"


class Quota:
    """Limits each process to `share` of a core. Raises BenchError if the current user cannot create CPU cgroups."""

    def __init__(self, share: float) -> None:
        self.share = share
        self._original_group, self._is_v1 = _current_group()
        # In v2, a cgroup that contains processes cannot limit its children, so create the new ones under an ancestor.
        candidates = (
            group
            for group in (self._original_group, *self._original_group.parents)
            if self._is_v1 or _limits_children(group)
        )
        if (parent := next(candidates, None)) is None:
            raise BenchError(
                f"no ancestor of {self._original_group} enables the `cpu` controller for its children. "
                f"{_PERMISSION_HINT}"
            )
        self._parent = parent
        if not os.access(parent / "cgroup.procs", os.W_OK):
            raise BenchError(f"no permission to create a cgroup in {parent}. {_PERMISSION_HINT}")

    @contextmanager
    def throttle(self, pids: Iterable[int]) -> Iterator[None]:
        """Throttle these child processes during the block, then move them back and remove their cgroups."""
        with ExitStack() as stack:
            for pid in pids:
                stack.enter_context(self._throttle_process(pid))
            yield

    def throttled_periods(self, pid: int) -> int:
        """Return the number of periods in which this process has exhausted its quota. Call it within `throttle`."""
        counters = dict(line.split() for line in (self._group(pid) / "cpu.stat").read_text().splitlines())
        return int(counters["nr_throttled"])

    def _group(self, pid: int) -> Path:
        return self._parent / f"kvstore-bench-{pid}"

    @contextmanager
    def _throttle_process(self, pid: int) -> Iterator[None]:
        quota_us = round(self.share * PERIOD_US)
        v1 = {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": quota_us}
        settings = v1 if self._is_v1 else {"cpu.max": f"{quota_us} {PERIOD_US}"}
        group = self._group(pid)
        with ExitStack() as stack:
            try:
                group.mkdir()
                stack.callback(self._remove, group)
                for name, value in (*settings.items(), ("cgroup.procs", pid)):
                    (group / name).write_text(str(value))
            except OSError as error:
                raise BenchError(f"cannot limit process {pid} in {group}: {error}. {_PERMISSION_HINT}") from None
            yield

    def _remove(self, group: Path) -> None:
        for pid in (group / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):  # the process has just exited
                (self._original_group / "cgroup.procs").write_text(pid)
        group.rmdir()


def _current_group() -> tuple[Path, bool]:
    """Return the directory of this process's CPU cgroup, and whether it uses cgroup v1."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    groups = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for kind, controller in (("cgroup", "cpu"), ("cgroup2", "")):
        roots = [mount[1] for mount in mounts if mount[2] == kind and controller in ("", *mount[3].split(","))]
        paths = [path for _, controllers, path in groups if controller in controllers.split(",")]
        if roots and paths:
            return Path(roots[0] + paths[0]), kind == "cgroup"
    raise BenchError("cannot throttle processes, because this machine has no CPU cgroups")


def _limits_children(group: Path) -> bool:
    controllers = group / "cgroup.subtree_control"
    return controllers.exists() and "cpu" in controllers.read_text().split()
