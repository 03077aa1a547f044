"""Client workloads that record checkable histories. See `base.Workload` and `all_workloads`."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from kvstore import Client
from kvstore.client.transport.url import Credentials
from tests.support.checkers.history import History
from tests.support.workloads.access import AccessWorkload
from tests.support.workloads.backups import BackupWorkload
from tests.support.workloads.base import Workload
from tests.support.workloads.leases import LeaseWorkload
from tests.support.workloads.locks import LockWorkload
from tests.support.workloads.redis.raffle import RaffleWorkload
from tests.support.workloads.redis.redis_calls import Gateways
from tests.support.workloads.redis.redis_expiry import RedisExpiryWorkload
from tests.support.workloads.redis.redis_keys import RedisKeysWorkload
from tests.support.workloads.redis.redis_locks import RedisLockWorkload
from tests.support.workloads.register import RegisterWorkload
from tests.support.workloads.transactions.append import AppendWorkload
from tests.support.workloads.transactions.bank import BankWorkload
from tests.support.workloads.transactions.counters import CounterWorkload
from tests.support.workloads.transactions.queue import QueueWorkload
from tests.support.workloads.transactions.sale import ORDERS_PER_PRODUCT, SaleWorkload
from tests.support.workloads.watches import WatchWorkload

__all__ = ["Workload", "all_workloads", "redis_workloads"]

# The fraction of the sale workload's steps that place an order. The rest are reads.
_ORDER_FRACTION = 0.75


def all_workloads(
    history: History,
    rng: Random,
    size: int,
    *,
    timeout_s: float = 5.0,
    prefix: bytes = b"",
    backups: bool = True,
    connect: Callable[[Credentials], Client] | None = None,
) -> list[Workload]:
    """Return one workload of each kind, sized for a run of about `size` steps in total.

    `rng` varies the contention on their keys, `timeout_s` applies to each call, and `prefix` isolates runs that share a
    cluster. `backups` adds in-process backups of the whole store. `connect`, a factory for authenticated clients, adds
    the access workload, which enables access control on the cluster.
    """
    steps_per_workload = max(1, size // 10)
    products = max(1, round(steps_per_workload * _ORDER_FRACTION / ORDERS_PER_PRODUCT))
    append = AppendWorkload(history, timeout_s=timeout_s, hot_lists=rng.randint(2, 5), prefix=prefix + b"append/")
    bank = BankWorkload(history, timeout_s=timeout_s, accounts=rng.randint(2, 5), prefix=prefix + b"bank/")
    workloads: list[Workload] = [
        RegisterWorkload(
            history,
            timeout_s=timeout_s,
            hot_registers=rng.randint(1, 3),
            hot_numbers=rng.randint(1, 2),
            prefix=prefix + b"register/",
        ),
        append,
        bank,
        SaleWorkload(history, timeout_s=timeout_s, products=products, prefix=prefix + b"sale/"),
        CounterWorkload(history, timeout_s=timeout_s, hot=rng.randint(1, 3), prefix=prefix + b"counters/"),
        QueueWorkload(history, timeout_s=timeout_s, prefix=prefix + b"queue/"),
        LeaseWorkload(history, timeout_s=timeout_s, hot=rng.randint(1, 4), prefix=prefix + b"leases/"),
        WatchWorkload(history, timeout_s=timeout_s, watchers=rng.randint(2, 4), prefix=prefix + b"watches/"),
        LockWorkload(history, timeout_s=timeout_s, locks=rng.randint(1, 2), prefix=prefix + b"locks/"),
    ]
    if backups:
        workloads.append(
            BackupWorkload(history, timeout_s=timeout_s, readers=(append, bank), prefix=prefix + b"backups/")
        )
    if connect is not None:
        workloads.append(AccessWorkload(history, timeout_s=timeout_s, connect=connect, prefix=prefix + b"access/"))
    return workloads


def redis_workloads(history: History, rng: Random, *, stall_probability: float = 0.0) -> list[Workload]:
    """Return the Redis workloads. Finish them in this order, because the last one inspects all their records.

    `stall_probability` is the fraction of script runs that stall before committing.
    """
    gateways = Gateways(rng, stall_probability)
    return [
        RedisKeysWorkload(history, gateways, hot=rng.randint(1, 3)),
        RedisLockWorkload(history, gateways, hot=rng.randint(1, 3)),
        RaffleWorkload(history, gateways),
        RedisExpiryWorkload(history, gateways),
    ]
