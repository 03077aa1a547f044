"""Chooses how many storefront and order service processes to run on a machine, and reads the store's quota."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import kvstore
from services.shared.serving.serve import WORKERS_MAX

# The storefront accounts for about half of a visit's CPU time, and the order service for up to a third of a purchase's.
_CORES_PER_PROCESS: Final = {"pages": 2, "orders": 3}
# Count a core only if it comes with this much memory, because each process has its own caches or search index.
_BYTES_PER_CORE: Final = 2**30
# The cgroups that limit a container, and its systemd services.
_CGROUPS: Final = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/system.slice"))
_LIMIT_FILES: Final = ("cpu.max", "cpuset.cpus.effective", "memory.max")


def process_count(service: str, settings: Mapping[str, str]) -> int:
    """Return PAGES_PROCESSES or ORDERS_PROCESSES, defaulting to a number that suits this machine.

    Raises `kvstore.StartupError` if the setting is invalid.
    """
    name = f"{service.upper()}_PROCESSES"
    if name not in settings:
        return max(1, min(round(_usable_cores() / _CORES_PER_PROCESS[service]), WORKERS_MAX))
    if settings[name] not in map(str, range(1, WORKERS_MAX + 1)):
        raise kvstore.StartupError(f"{name} must be a number from 1 to {WORKERS_MAX}, or be left unset")
    return int(settings[name])


def node_variables(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that apply to the store's node. Raises `kvstore.StartupError` if one is invalid."""
    quota = settings.get("KVSTORE_QUOTA")
    if not quota:
        return {}
    # Require a unit, because the node would read '32' as 32 bytes and reject every order.
    if not re.fullmatch("[0-9]{1,9}[MGT]iB", quota):
        raise kvstore.StartupError("KVSTORE_QUOTA must be a size in MiB, GiB or TiB, such as '32GiB', or be left unset")
    return {"KVSTORE_QUOTA": quota}


def _usable_cores() -> int:
    cores = os.cpu_count() or 1
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for file in (path for group in _CGROUPS for name in _LIMIT_FILES for path in group.glob(name)):
        match file.name, file.read_text().split():
            case "cpu.max", [quota_us, period_us] if quota_us != "max":
                cores = min(cores, math.ceil(int(quota_us) / int(period_us)))
            case "cpuset.cpus.effective", [cpu_list]:  # such as 0-3,8
                ranges = [part.split("-") for part in cpu_list.split(",")]
                cores = min(cores, sum(int(bounds[-1]) - int(bounds[0]) + 1 for bounds in ranges))
            case "memory.max", [limit_bytes] if limit_bytes != "max":
                memory_bytes = min(memory_bytes, int(limit_bytes))
    return min(cores, round(memory_bytes / _BYTES_PER_CORE))
