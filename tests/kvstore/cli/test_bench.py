"""`kvstore bench`: its figures, and what it leaves in the store."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Client, OutcomeUnknown
from kvstore.cli import bench
from tests.kvstore.cli.commands import Shell
from tests.kvstore.server.single_node import SECRET, SingleNodeCluster, running_cluster

BRIEF_RUN = ("bench", "--seconds", "0.01", "--timeout", str(PATIENCE_S))


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[SingleNodeCluster]:
    async with running_cluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def kv(cluster: SingleNodeCluster) -> AsyncIterator[Client]:
    async with cluster.client() as client:
        yield client


@pytest.fixture
def shell(cluster: SingleNodeCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(monkeypatch, capsys, cluster.address)


async def contents(kv: Client) -> dict[bytes, bytes]:
    return {record.key: record.value for record in (await kv.range(prefix="")).records}


async def measure_calls(
    monkeypatch: pytest.MonkeyPatch, durations_s: list[float], *, seconds: float, cores: float = 0.0
) -> bench.Row:
    """Measure one caller on a fake clock, while the client uses `cores` of CPU."""
    elapsed_s = [0.0]
    clock = SimpleNamespace(perf_counter=lambda: 50 + sum(elapsed_s), thread_time=lambda: 7 + cores * sum(elapsed_s))
    monkeypatch.setattr(bench, "time", clock)

    async def call(_key: bytes) -> None:
        elapsed_s.append(durations_s.pop())

    return await bench._measure("get", call, [b"key"], 1, seconds)


async def test_reports_the_puts_that_it_made_and_leaves_nothing(kv: Client, shell: Shell) -> None:
    before = await kv.put("bench/0", "mine")
    rows = json.loads(await shell(*BRIEF_RUN, "-o", "json"))["rows"]
    assert [(row["operation"], row["callers"]) for row in rows] == [("get", 1), ("get", 64), ("put", 1), ("put", 64)]
    assert await contents(kv) == {b"bench/0": b"mine"}
    puts = sum(row["calls"] for row in rows if row["operation"] == "put")
    assert kv.revision - before.revision == puts + 2  # the keys are also created and deleted


async def test_never_overwrites_a_record(kv: Client, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secrets, "token_hex", lambda _: "taken")
    await kv.put("bench/taken/99", "mine")
    error = await shell(*BRIEF_RUN, code=1)
    assert "under full load" in error
    assert "[record_exists]" in error
    assert await contents(kv) == {b"bench/taken/99": b"mine"}


async def test_key_limited_to_a_prefix(kv: Client, shell: Shell, cluster: SingleNodeCluster) -> None:
    await kv.access_add("anybody", admin=True)
    await kv.access_add("app", read=["app/"], write=["app/"], secret=SECRET)
    shell.use(f"kvstore://app:{SECRET}@{cluster.address}")
    assert "to 'bench/', or another --prefix" in await shell(*BRIEF_RUN, code=1)
    assert "p99 ms" in await shell(*BRIEF_RUN, "--prefix", "app/")


async def test_keys_are_always_leased_and_deleted_on_interrupt(kv: Client) -> None:
    async with kv.watch(prefix="bench/") as watch:
        run = asyncio.create_task(bench._measure_rows(kv, b"bench/", row_s=PATIENCE_S))
        await anext(watch)
    records = (await kv.range(prefix="")).records
    run.cancel()
    await asyncio.wait([run])
    assert [bool(record.lease) for record in records] == [True] * 100
    assert await contents(kv) == {}


async def test_lost_lease_aborts_the_run(kv: Client, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def revoke_instead_of_get(client: Client, _key: bytes) -> None:
        monkeypatch.setattr(Client, "get", get)
        async for lease in client.leases():
            await client.revoke_lease(lease)

    get = Client.get
    monkeypatch.setattr(Client, "get", revoke_instead_of_get)
    assert "will expire: there is no lease" in await shell(*BRIEF_RUN, code=3)
    assert await contents(kv) == {}


async def test_unanswered_put_is_safe_to_retry(kv: Client, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def time_out(*_: Any, **__: Any) -> None:
        raise OutcomeUnknown("no response")

    monkeypatch.setattr(Client, "put", time_out)
    assert "will expire: no response" in await shell(*BRIEF_RUN, code=3)
    assert await contents(kv) == {}


async def test_rate_and_percentiles(monkeypatch: pytest.MonkeyPatch) -> None:
    row = await measure_calls(monkeypatch, [*range(1, 201)], seconds=20_100)
    assert (row.calls, row.per_second) == (200, 200 / 20_100)
    assert (row.p50_ms, row.p99_ms, row.max_ms) == (101_000, 199_000, 200_000)


async def test_call_that_outlasts_its_row_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    row = await measure_calls(monkeypatch, [4], seconds=1)
    assert (row.calls, row.per_second, row.p50_ms, row.p99_ms) == (1, 0.25, 4000, 4000)


@pytest.mark.parametrize(("cores", "note"), [(0.5, "50%"), (0.95, "95% (the bottleneck)")])
async def test_says_when_the_client_was_the_limit(monkeypatch: pytest.MonkeyPatch, cores: float, note: str) -> None:
    row = await measure_calls(monkeypatch, [4], seconds=1, cores=cores)
    assert bench._format_row(row)[-1] == note


async def test_calls_are_bounded(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "_CALLS_PER_ROW_MAX", 70)
    rows = json.loads(await shell(*BRIEF_RUN, "--seconds", str(PATIENCE_S), "-o", "json"))["rows"]
    assert [row["calls"] for row in rows] == [70] * 4
