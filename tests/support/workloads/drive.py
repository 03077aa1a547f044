"""A simple workload driver for tests that inject no faults. Campaigns have their own drivers."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from kvstore import Client
from tests.support.workloads.base import Workload, all_ended


async def drive(clients: Sequence[Client], workloads: Sequence[Workload], chance: Random, steps: int) -> None:
    """Run the workloads for `steps` steps in total, with one worker per item of `clients`, which may repeat."""
    for workload in workloads:
        await workload.set_up(clients[0])
    left = steps

    async def work(worker: int, kv: Client, own_chance: Random) -> None:
        nonlocal left
        while left > 0:
            left -= 1
            try:
                await own_chance.choice(workloads).step(kv, worker, own_chance)
            except Exception:
                left = 0
                raise

    workers = [work(number, kv, Random(chance.getrandbits(64))) for number, kv in enumerate(clients)]
    await all_ended(workers)
    for workload in workloads:
        await workload.finish(clients[0])
