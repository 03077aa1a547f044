"""The check of `make chaos-queue` can fail."""

from __future__ import annotations

from pathlib import Path

import kvstore
from tests.chaos_queue.campaign import Options, QueueChaos
from tests.chaos_queue.worker import NAME, Payment, pay_with_asyncio
from tests.stores import embedded_store

ACCOUNTS = "each account has the sum of its jobs"


async def test_an_effect_that_is_missing_or_double_and_a_job_that_is_left(tmp_path: Path) -> None:
    async def broken_rules() -> list[str]:
        campaign = QueueChaos(Options(jobs=3, faults=0), tmp_path)
        await campaign.check(kv)
        assert campaign.is_good == (not campaign.violations)
        return [violation.rule for violation in campaign.violations]

    async def do(number: int) -> None:
        await kv.run_transaction(lambda txn: pay_with_asyncio(txn, kvstore.TypedJob("id", Payment(number), 1)))

    async with embedded_store(tmp_path / "store") as kv:
        await do(0)
        await do(1)
        assert await broken_rules() == ["no effect is missing", ACCOUNTS]
        await do(2)
        assert await broken_rules() == []
        await do(1)
        assert await broken_rules() == ["no effect happens twice", ACCOUNTS]
        await kv.queue(NAME, Payment).put(Payment(0))
        assert (await broken_rules())[-1] == "no job and no dead letter is left"
