"""Runs simulations in subprocesses with a fixed hash seed, and reads their results."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

import msgspec

from bench.rig.environment import ROOT
from tests.campaigns.simulation.report.outcome import Options

CAMPAIGN_SCRIPT = """
import os, sys
import msgspec
from tests.campaigns.simulation.report.campaign import campaign
from tests.campaigns.simulation.report.outcome import Options
from tests.campaigns.simulation.cluster.world import run

runs = msgspec.json.decode(sys.stdin.buffer.read(), type=list[Options])
sys.stdout.buffer.write(campaign(run, runs, len(os.sched_getaffinity(0))).to_json())
"""


def start(script: str, runs: list[Options]) -> subprocess.Popen[bytes]:
    """Start a process with a fixed hash seed, which can only be set when Python starts."""
    process = subprocess.Popen(
        [sys.executable, "-c", script],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(runs))
    process.stdin.close()
    process.stdin = None
    return process


def read_result(process: subprocess.Popen[bytes]) -> dict[str, Any]:
    with process:
        try:
            out, _ = process.communicate()
        finally:
            process.kill()
    assert process.returncode == 0
    result: dict[str, Any] = msgspec.json.decode(out)
    return result


def format_violations(reports: list[dict[str, Any]]) -> str:
    return "\n\n".join(
        f"{violation['rule']}: {violation['options']}\n{violation['violation']}\n{violation['story']}"
        for report in reports
        for violation in report["violations"]
    )
