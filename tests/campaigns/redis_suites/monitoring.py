"""Checks what `redis_exporter` and `redis-cli --stat` report for a gateway after a known workload."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
from prometheus_client.parser import text_string_to_metric_families
from redis.asyncio import Redis

from bench.rig.cluster import free_ports, until
from bench.rig.patience import PATIENCE_S
from tests.campaigns.redis_suites.cluster import open_cluster
from tests.campaigns.redis_suites.packages import NotInstalled

_KEY_COUNT = 3_001
_EXPIRING_KEY_COUNT = 1_000
_VALUE_BYTES = 1_000
_TOTAL_BYTES = _KEY_COUNT * _VALUE_BYTES
# The allowed range of each metric. Byte counts allow for key names and record headers.
_EXPECTED_RANGES = {
    "redis_up": (1, 1),
    "redis_db_keys db0": (_KEY_COUNT, _KEY_COUNT),
    "redis_db_keys_expiring db0": (_EXPIRING_KEY_COUNT, _EXPIRING_KEY_COUNT),
    "redis_db_keys db1": (0, 0),
    "redis_memory_used_bytes": (_TOTAL_BYTES, 1.1 * _TOTAL_BYTES),
    "redis_connected_clients": (3, 3),  # the writer, the blocked client and the exporter
    "redis_blocked_clients": (1, 1),
    "redis_commands_total set": (_KEY_COUNT, _KEY_COUNT),
    "redis_commands_failed_calls_total llen": (1, 1),
    "redis_errors_total WRONGTYPE": (1, 1),
    "redis_commands_processed_total": (_KEY_COUNT, 2 * _KEY_COUNT),
    "redis_net_input_bytes_total": (_TOTAL_BYTES, 1.1 * _TOTAL_BYTES),
}


async def check_monitoring() -> tuple[bool, str]:
    """Return whether both tools report the expected values, and a summary. Raises `NotInstalled`."""
    exporter = shutil.which("prometheus-redis-exporter") or shutil.which("redis_exporter")
    if exporter is None or not shutil.which("redis-cli"):
        raise NotInstalled(
            "redis_exporter or redis-cli is not installed: apt install prometheus-redis-exporter redis-tools"
        )
    with tempfile.TemporaryDirectory(prefix="kvstore-monitoring-") as path:
        async with open_cluster(Path(path), 0) as ((port,), _), Redis(port=port) as redis, Redis(port=port) as worker:
            pipe = redis.pipeline(transaction=False)
            for number in range(_KEY_COUNT):
                pipe.set(str(number), bytes(_VALUE_BYTES), ex=3600 if number < _EXPIRING_KEY_COUNT else None)
            pipe.llen("0")
            await pipe.execute(raise_on_error=False)
            connection = await worker.connection_pool.get_connection()  # type: ignore[no-untyped-call]
            await connection.send_command("BLPOP", "jobs", 0)

            async def is_blocked() -> bool:
                return any("b" in client["flags"] for client in await redis.client_list())

            await until(is_blocked, PATIENCE_S, "a blocked client")
            metrics, line = await _metrics(exporter, port), await _first_stat_line(port)
    faults = [
        f"{name} is {metrics.get(name)}, expected {low} to {high}"
        for name, (low, high) in _EXPECTED_RANGES.items()
        if not low <= metrics.get(name, -1) <= high
    ]
    keys, memory, _, blocked, requests, *_ = line.split()
    if (keys, memory[-1], blocked) != (str(_KEY_COUNT), "M", "1") or not _KEY_COUNT < int(requests) < 2 * _KEY_COUNT:
        faults.append("redis-cli --stat reports unexpected values")
    return not faults, "\n".join([*faults, f"{len(_EXPECTED_RANGES)} metrics checked; redis-cli --stat shows: {line}"])


async def _metrics(exporter: str, port: int) -> dict[str, float]:
    """Scrape the exporter once, and return the samples keyed by metric name and label values."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    text = ""

    async def scrape() -> bool:
        nonlocal text
        try:
            async with aiohttp.request("GET", f"http://{address}/metrics") as response:
                text = await response.text()
        except aiohttp.ClientConnectorError:
            return False
        return True

    async with _running(exporter, f"-redis.addr=127.0.0.1:{port}", f"-web.listen-address={address}"):
        await until(scrape, PATIENCE_S, "the exporter to respond")
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    return {" ".join([sample.name, *sample.labels.values()]): sample.value for sample in samples}


async def _first_stat_line(port: int) -> str:
    async with _running("stdbuf", "-oL", "redis-cli", "-p", str(port), "--stat") as output, asyncio.timeout(PATIENCE_S):
        lines = [await output.readline() for _ in range(3)]
    return " ".join(lines[-1].decode().split())


@asynccontextmanager
async def _running(*command: str) -> AsyncIterator[asyncio.StreamReader]:
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
