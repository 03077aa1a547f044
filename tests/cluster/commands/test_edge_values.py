from __future__ import annotations

import inspect
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.environment import ROOT
from tests.support.fakes.server import FakeCluster

# Cases that once caused a traceback.
REGRESSIONS = r"--election-ms '60000'|import source 'a\.\.b|psp --data-dir '~|redis .*&key=0'"
NUMBERS = (0, -1, 1e-320, 1e308, float("nan"), float("inf"), 2**63, 2**64, 10**400, True, None, "1", b"1")
STRINGS = ("", " ", "\0", "\udcff", "\ud800", "é\n", "x" * 70_000, "a..b", ".", "a-file", "a-file/below", None, 1, b"a")


@pytest.mark.slow
def test_sampled_edge_values_cause_no_traceback() -> None:
    """Parse every value, but run only a sample of the accepted ones. `make verify` runs them all."""
    command = [
        sys.executable,
        "-m",
        "tests.cluster.commands.edge_values",
        "--max-cases",
        "50",
        "--include",
        REGRESSIONS,
    ]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, errors="replace")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.idle_clock
@pytest.mark.parametrize(
    ("factory", "name"),
    [
        (factory, name)
        for factory in (kvstore.connect, kvstore.open_embedded)
        for name in inspect.signature(factory).parameters
    ],
)
async def test_client_argument_works_or_is_rejected(
    factory: Callable[..., kvstore.Client], name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a-file").write_bytes(b"\xff")
    monkeypatch.chdir(tmp_path)
    first, *_ = parameters = inspect.signature(factory).parameters
    async with FakeCluster(1) as cluster:
        for value in NUMBERS if isinstance(parameters[name].default, (int, float)) else STRINGS:
            arguments: dict[str, Any] = {
                first: cluster.endpoints if factory is kvstore.connect else "data",
                name: value,
            }
            try:
                client = factory(**arguments)
            except (ValueError, TypeError, kvstore.KvError):
                continue
            try:
                async with client:
                    await client.put(b"a", b"1", timeout=0.3 if name == "cluster_id" else None)
                    await client.status()
            except kvstore.KvError as error:
                if isinstance(error, kvstore.InternalError):
                    raise
