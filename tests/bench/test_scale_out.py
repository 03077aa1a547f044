"""The limiter of `python -m bench scale-out`, and what its tables tell a reader."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from bench.commands.scale_out import describe
from bench.common.results import BenchError, Measurement
from bench.scale_out.curves import CURVES
from bench.scale_out.quota import Quota


@pytest.mark.parametrize(
    ("mount", "membership", "parent", "limit"),
    [
        ("cgroup rw,cpu,cpuacct", "2:cpu,cpuacct:/user/shell\n0::/", "user/shell", ("cpu.cfs_quota_us", "5000")),
        ("cgroup2 rw", "0::/user/shell", "user", ("cpu.max", "5000 50000")),
    ],
)
def test_a_process_gets_a_new_group_and_is_moved_back(
    tmp_path: Path, mount: str, membership: str, parent: str, limit: tuple[str, str]
) -> None:
    (home := tmp_path / "user/shell").mkdir(parents=True)
    (tmp_path / "mounts").write_text(f"cgroup /other cgroup rw,cpuset 0 0\ncgroup {tmp_path} {mount} 0 0\n")
    (tmp_path / "cgroup").write_text(f"3:cpuset:/\n{membership}\n")
    with pytest.raises(BenchError, match="Run it as root"):
        Quota(0.1, tmp_path)
    (tmp_path / "user/cgroup.subtree_control").write_text("cpu memory\n")
    (tmp_path / parent / "cgroup.procs").touch()
    group = tmp_path / parent / "kvstore-bench-7"
    with patch.object(Path, "rmdir", autospec=True) as rmdir, Quota(0.1, tmp_path).applied([7]):
        assert ((group / limit[0]).read_text(), (group / "cgroup.procs").read_text()) == (limit[1], "7")
    assert (home / "cgroup.procs").read_text() == "7"
    rmdir.assert_called_once_with(group)


def test_the_table_names_the_limited_processes_and_warns_if_they_were_not_the_limit() -> None:
    def point(per_second: int, cores: dict[str, float]) -> list[Measurement]:
        cpu_us = {role: used * 1e6 / per_second for role, used in cores.items()}
        counts = {"connections": 1, "seconds": 1, "operations": per_second, "per_second": per_second}
        return [Measurement(system="", workload="", cpu_us_per_op=cpu_us, **counts)]

    points = {
        1: point(100, {"replica 1": 0.1, "leader": 0.5}),
        2: point(150, {"replica 1": 0.07, "replica 2": 0.08, "leader": 0.8}),
    }
    text = " ".join(describe(CURVES["reads"], points, share=0.1, cores=1).split())
    assert "Limited to 0.1 of a core each: replica 1, replica 2." in text
    assert "| **ratio to one** | 1.00 | 1.50 |" in text
    assert "| replica 2: of its share | | 80% | | leader: cores | 0.50 | 0.80 |" in text
    assert "with 2, the machine was full" in text
    assert "with 2, no limited process used up its share" in text
    assert "with 1," not in text
