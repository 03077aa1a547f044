"""The campaign's queue worker: `python -m tests.campaigns.chaos.features.worker STYLE`.

Jobs are deliberately not idempotent. Each increments its own counter, and credits an account with a read-modify-write.

The worker prints `note EVENT NUMBER TIME` when a long job starts or ends, and when it renews its lease.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import kvstore
from kvstore.protocol.model import LeaseResult

STYLES: Final = ("asyncio", "blocking")
ACCOUNT_COUNT: Final = 251  # few enough that jobs conflict
QUEUE_NAME: Final = "payments"
# Allow enough attempts that injected faults never dead-letter a job.
SETTINGS: Final[dict[str, Any]] = {"pause_min_s": 0.05, "pause_max_s": 1.0, "attempts_max": 1000}
LEASE_TTL_S: Final = 3.0  # outlasts an election, but not a long fault
SHUTDOWN_TIMEOUT_S: Final = 100.0  # enough for a long job to be retried after conflicts during a fault


@dataclass(frozen=True)
class Payment:
    """A job. In every 100, one is delayed and one fails on its first attempt."""

    number: int
    lasts_s: float = 0.0

    @property
    def account(self) -> tuple[str, int]:
        return "accounts", self.number % ACCOUNT_COUNT

    @property
    def cents(self) -> int:
        return self.number + 1

    @property
    def delay_s(self) -> float:
        return 0.5 if self.number % 100 == 1 else 0.0


def log_event(event: str, number: int, timestamp: float = 0.0) -> None:
    os.write(1, f"note {event} {number} {timestamp or time.time()}\n".encode())


@contextmanager
def logged_run(job: kvstore.TypedJob[Payment]) -> Iterator[None]:
    log_event("begun", job.value.number)
    try:
        yield
    except BaseException:
        log_event("cancelled", job.value.number)
        raise
    log_event("ended", job.value.number)


def pay(
    txn: kvstore.Transaction | kvstore.SyncTransaction, job: kvstore.TypedJob[Payment], account: kvstore.Record | None
) -> None:
    payment = job.value
    txn.put(payment.account, str((int(account.text) if account else 0) + payment.cents))
    txn.add(("effects", payment.number), 1)
    if payment.number % 100 == 2 and not job.attempt:
        raise kvstore.Again("first_attempt")  # the writes above must be discarded


async def pay_with_asyncio(txn: kvstore.Transaction, job: kvstore.TypedJob[Payment]) -> None:
    if job.value.lasts_s:
        with logged_run(job):
            await asyncio.sleep(job.value.lasts_s)
    pay(txn, job, await txn.get(job.value.account))


def pay_blocking(txn: kvstore.SyncTransaction, job: kvstore.TypedJob[Payment]) -> None:
    if job.value.lasts_s:
        with logged_run(job):
            time.sleep(job.value.lasts_s)
    pay(txn, job, txn.get(job.value.account))


async def work_with_asyncio() -> None:
    async with kvstore.connect() as kv:
        await kv.queue(QUEUE_NAME, Payment, **SETTINGS).work(
            pay_with_asyncio, lease_s=LEASE_TTL_S, stop_s=SHUTDOWN_TIMEOUT_S
        )


def exit_with_parent() -> None:
    os.read(0, 1)
    os._exit(0)


def main(style: str) -> None:
    keep_lease = kvstore.Client.keep_lease

    async def renew_and_log(kv: kvstore.Client, lease: int, **options: Any) -> LeaseResult:
        sent_at = time.time()
        result = await keep_lease(kv, lease, **options)
        log_event("renewed", lease, sent_at)
        return result

    kvstore.Client.keep_lease = renew_and_log  # type: ignore[assignment, method-assign]
    threading.Thread(target=exit_with_parent, daemon=True).start()
    if style == "asyncio":
        asyncio.run(work_with_asyncio())
    else:
        with kvstore.connect_sync() as kv:
            kv.queue(QUEUE_NAME, Payment, **SETTINGS).work(pay_blocking, lease_s=LEASE_TTL_S, stop_s=SHUTDOWN_TIMEOUT_S)


if __name__ == "__main__":
    main(sys.argv[1])
