"""A simple workload driver for tests that inject no faults. Campaigns have their own drivers."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from kvstore import Client
from tests.support.workloads.base import Workload, gather_all
from tests.support.workloads.locks import LockWorkload


async def drive(clients: Sequence[Client], workloads: Sequence[Workload], rng: Random, steps: int) -> None:
    """Run the workloads for `steps` steps in total, with one worker per item of `clients`, which may repeat."""
    for workload in workloads:
        await workload.set_up(clients[0])
    remaining = steps

    async def work(worker: int, kv: Client, worker_rng: Random) -> None:
        nonlocal remaining
        while remaining > 0:
            remaining -= 1
            try:
                await worker_rng.choice(workloads).step(kv, worker, worker_rng)
            except Exception:
                remaining = 0
                raise

    workers = [work(number, kv, Random(rng.getrandbits(64))) for number, kv in enumerate(clients)]
    await gather_all(workers)
    for workload in workloads:
        if isinstance(workload, LockWorkload):
            await workload.drain()
        await workload.finish(clients[0])
