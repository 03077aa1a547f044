from __future__ import annotations

import subprocess
import sys

import pytest

from bench.rig.environment import ROOT
from bench.rig.process import with_file_limit
from kvstore.system.descriptors import DEFAULT_SHARES, OPEN_FILES_MAX, allocate_shares


@pytest.mark.parametrize("limit", [160, 256, 1024, 4096, OPEN_FILES_MAX])
def test_clients_leave_some_descriptors_for_the_log_and_peers(limit: int) -> None:
    shares = allocate_shares(limit)
    assert sum(shares) <= limit - 90
    assert min(shares) >= 10


def test_default_shares_are_the_full_limits() -> None:
    assert tuple(DEFAULT_SHARES) == (512, 10_000, 100)


@pytest.mark.parametrize(("ulimit_args", "expected"), [("-Sn 200", 300), ("-n 250", 250)])
def test_soft_limit_is_raised_to_the_hard_limit(ulimit_args: str, expected: int) -> None:
    program = "from kvstore.system.descriptors import *; raise_limit(); print(current_limit())"
    command = with_file_limit(
        ["sh", "-c", f'ulimit {ulimit_args}; exec "$@"', "sh", sys.executable, "-c", program], 300
    )
    assert subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout == f"{expected}\n"
