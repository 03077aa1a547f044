"""Kill leaders while `examples/plain_redis.py` is under load.

    python -m tests.campaigns.redis_suites.service --seconds 60

The example is a web service backed by Redis hashes, here on the gateway of a three-node cluster. wrk sends it requests
continuously and checks each response. No request may fail or return the wrong data.

Requires wrk (`apt install wrk`). `test_service.py` runs a short version.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import redis
from msgspec import Struct

from bench.rig.cluster import CLI_MODULE, Cluster, free_ports, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python

WRK = shutil.which("wrk")
_RECORD_COUNT = 1_000  # of users and of orders
_CONNECTIONS = 8
# The fraction of the interval between kills for which the killed node stays down.
_DOWNTIME_FRACTION = 0.5


class Result(Struct, frozen=True):
    """`errors` counts the responses that were wrong, late or missing."""

    responses: int
    errors: int
    slowest_ms: int
    kills: int
    first_error: str


@contextmanager
def run_module(path: Path, name: str, module: str, *arguments: str, **environment: str) -> Iterator[None]:
    with Process(path / f"{name}.log", python(module, *arguments), environment=environment) as process:
        try:
            yield
        finally:
            process.stop()  # SIGKILL would orphan gunicorn's workers


async def run(path: Path, seconds: int, kills: int) -> Result:
    redis_port, port = free_ports(2)
    redis_address = f"127.0.0.1:{redis_port}"
    address = f"127.0.0.1:{port}"
    async with Cluster(path, nodes=3) as cluster:
        gateway = ("redis", "--listen", redis_address, "--endpoints", cluster.endpoints)
        service = (
            "--threads", str(_CONNECTIONS), "--bind", address, "--chdir", str(ROOT / "examples"), "plain_redis:app",
        )  # fmt: skip
        with (
            run_module(path, "gateway", CLI_MODULE, *gateway),
            run_module(path, "service", "gunicorn", *service, REDIS_PORT=str(redis_port)),
        ):
            for endpoint in (redis_address, address):
                await until(partial(_is_listening, endpoint), PATIENCE_S, f"a listener at {endpoint}")
            await asyncio.to_thread(_populate, redis_port)
            load = asyncio.create_task(_run_wrk(address, seconds))
            for _ in range(kills):
                await asyncio.sleep(seconds / (kills + 1) * (1 - _DOWNTIME_FRACTION))
                leader = await cluster.leader()
                cluster.kill(leader)
                await asyncio.sleep(seconds / (kills + 1) * _DOWNTIME_FRACTION)
                cluster.start(leader)
            output = await load
    match = re.search(r"RESULT (\d+) (\d+) (\d+)", output)
    assert match is not None, output
    error = re.search(r"WRONG (.*)", output)
    return Result(int(match[1]), int(match[2]), int(match[3]), kills, error[1] if error else "")


async def _is_listening(address: str) -> bool:
    host, port = address.split(":")
    try:
        _, writer = await asyncio.open_connection(host, int(port))
    except OSError:
        return False
    writer.close()
    return True


def _populate(port: int) -> None:
    with redis.Redis(port=port) as store, store.pipeline(transaction=False) as pipeline:
        for number in range(_RECORD_COUNT):
            for kind in ("user", "order"):
                pipeline.hset(f"{kind}:{number}", "is", f"{kind} {number}")
        pipeline.execute()


async def _run_wrk(address: str, seconds: int) -> str:
    assert WRK is not None, "wrk is not installed: apt install wrk"
    process = await asyncio.create_subprocess_exec(
        WRK, "--threads", str(_CONNECTIONS), "--connections", str(_CONNECTIONS), "--duration", f"{seconds}s",
        "--timeout", f"{PATIENCE_S:.0f}s", "--script", str(Path(__file__).with_suffix(".lua")), f"http://{address}",
        "--", str(_RECORD_COUNT), stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output, _ = await process.communicate()
    return output.decode()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--kills", type=int, default=4)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        result = asyncio.run(run(Path(directory), options.seconds, options.kills))
    print(result)
    raise SystemExit(result.errors > 0)


if __name__ == "__main__":
    main()
