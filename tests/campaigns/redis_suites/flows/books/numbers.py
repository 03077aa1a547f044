from __future__ import annotations

from contextlib import suppress
from time import monotonic, sleep
from typing import Any

from redis.exceptions import WatchError

from tests.campaigns.redis_suites.flows.books.ledger import Client, OutcomeUnknown, Refused
from tests.campaigns.redis_suites.flows.books.workload import Workload


class Visits(Workload):
    """INCR: no two calls return the same number."""

    def __init__(self) -> None:
        super().__init__()
        self._numbers: list[int] = []

    def step(self, client: Client) -> None:
        with self.ledger.write(client.new_name()):
            self._numbers.append(client.call(client.redis.incr, "visits"))

    def check(self, redis: Any) -> None:
        self.ledger.check_sum(int(redis.get("visits")))
        assert len(set(self._numbers)) == len(self._numbers), "two clients got the same number"


class Sales(Workload):
    def step(self, client: Client) -> None:
        amount = client.rng.randint(1, 1000)
        with self.ledger.write(client.new_name(), amount):
            client.call(client.redis.hincrby, "sales", client.rng.choice("abc"), amount)

    def check(self, redis: Any) -> None:
        self.ledger.check_sum(sum(map(int, redis.hvals("sales"))))


class LockedCounter(Workload):
    """SET NX and a release script: a lock protects a read-modify-write, so two holders would lose an increment."""

    _RELEASE_SCRIPT = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
    _LOCK_TTL_S = 60  # much longer than the lock is ever held

    def step(self, client: Client) -> None:
        owner = client.new_name()
        deadline = monotonic() + self._LOCK_TTL_S
        while not self._acquire(client, owner):
            assert monotonic() < deadline, "timed out waiting for the lock"
            sleep(0.02)
        try:
            number = int(client.call(client.redis.get, "guarded") or 0)
            with self.ledger.write(owner):
                client.call(client.redis.set, "guarded", number + 1)
        finally:
            while self._holds_lock(client, owner):
                with suppress(Refused, OutcomeUnknown):
                    assert client.call(client.redis.eval, self._RELEASE_SCRIPT, 1, "lock", owner) == 1, (
                        "the lock was lost"
                    )

    def _acquire(self, client: Client, owner: str) -> bool:
        try:
            return bool(client.call(client.redis.set, "lock", owner, nx=True, ex=self._LOCK_TTL_S))
        except OutcomeUnknown:
            return self._holds_lock(client, owner)

    def _holds_lock(self, client: Client, owner: str) -> bool:
        return bool(client.call_with_retry(client.redis.get, "lock") == owner)

    def check(self, redis: Any) -> None:
        assert redis.get("lock") is None, "the lock was never released"
        self.ledger.check_sum(int(redis.get("guarded")))


class Accounts(Workload):
    """WATCH, MULTI and EXEC: money moves between accounts, and each transaction leaves a receipt."""

    _ACCOUNT_COUNT = 8
    _OPENING_BALANCE = 1000

    def prepare(self, redis: Any) -> None:
        redis.mset({f"account:{number}": self._OPENING_BALANCE for number in range(self._ACCOUNT_COUNT)})

    def step(self, client: Client) -> None:
        payer, payee = (f"account:{number}" for number in client.rng.sample(range(self._ACCOUNT_COUNT), 2))
        amount = client.rng.randint(1, 300)
        name = client.new_name()
        with self.ledger.write(name), client.redis.pipeline() as pipeline:
            while not self._transfer(client, pipeline, payer, payee, amount, name):
                pass

    def _transfer(self, client: Client, pipeline: Any, payer: str, payee: str, amount: int, name: str) -> bool:
        """Transfer the amount if the payer's balance covers it. Return False on a conflict."""
        try:
            client.call(pipeline.watch, payer)
            balance = int(client.call(pipeline.get, payer)) - amount
            pipeline.multi()
            if balance >= 0:
                pipeline.set(payer, balance)
                pipeline.incrby(payee, amount)
            pipeline.rpush("receipts", f"{name} {payer} {payee} {amount if balance >= 0 else 0}")
            client.call(pipeline.execute)
        except WatchError:
            return False
        return True

    def check(self, redis: Any) -> None:
        receipts = [receipt.split() for receipt in redis.lrange("receipts", 0, -1)]
        self.ledger.check_names(name for name, *_ in receipts)
        expected = {f"account:{number}": self._OPENING_BALANCE for number in range(self._ACCOUNT_COUNT)}
        for _, payer, payee, amount in receipts:
            expected[payer] -= int(amount)
            expected[payee] += int(amount)
        balances = {account: int(redis.get(account)) for account in expected}
        assert balances == expected, f"expected {expected}, got {balances}"
