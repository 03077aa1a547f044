"""The jobs of the campaign, and a worker's process: `python -m tests.chaos_queue.worker ENDPOINTS STYLE LEASE_S`.

No effect is idempotent. A job adds 1 to a counter of its own, and its amount to an account that it has read before.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from dataclasses import dataclass
from typing import Any, Final

import kvstore

STYLES: Final = ("asyncio", "blocking")
ACCOUNTS: Final = 251  # few enough that jobs have conflicts
NAME: Final = "payments"
SETTINGS: Final[dict[str, Any]] = {"pause_min_s": 0.05, "pause_max_s": 1.0}
DONE: Final = "jobs done"


@dataclass(frozen=True)
class Payment:
    """The job with this number. Of each hundred, one is delayed, and one fails at its first attempt."""

    number: int

    @property
    def account(self) -> tuple[str, int]:
        return "accounts", self.number % ACCOUNTS

    @property
    def cents(self) -> int:
        return self.number + 1

    @property
    def delay_s(self) -> float:
        return 0.5 if self.number % 100 == 1 else 0.0


def pay(
    txn: kvstore.Transaction | kvstore.SyncTransaction, job: kvstore.TypedJob[Payment], account: kvstore.Record | None
) -> None:
    payment = job.value
    txn.put(payment.account, str((int(account.text) if account else 0) + payment.cents))
    txn.add(("effects", payment.number), 1)
    txn.add(DONE, 1)
    if payment.number % 100 == 2 and not job.attempt:
        raise kvstore.Again("first_attempt")  # after the writes: they must not count


async def pay_with_asyncio(txn: kvstore.Transaction, job: kvstore.TypedJob[Payment]) -> None:
    pay(txn, job, await txn.get(job.value.account))


def pay_blocking(txn: kvstore.SyncTransaction, job: kvstore.TypedJob[Payment]) -> None:
    pay(txn, job, txn.get(job.value.account))


async def work_with_asyncio(endpoints: str, lease_s: float) -> None:
    async with kvstore.connect(endpoints) as kv:
        await kv.queue(NAME, Payment, **SETTINGS).work(pay_with_asyncio, lease_s=lease_s)


def end_with_the_parent() -> None:
    os.read(0, 1)
    os._exit(0)


def main(endpoints: str, style: str, lease_s: str) -> None:
    threading.Thread(target=end_with_the_parent, daemon=True).start()
    if style == "asyncio":
        asyncio.run(work_with_asyncio(endpoints, float(lease_s)))
    else:
        with kvstore.connect_sync(endpoints) as kv:
            kv.queue(NAME, Payment, **SETTINGS).work(pay_blocking, lease_s=float(lease_s))


if __name__ == "__main__":
    main(*sys.argv[1:4])
