"""Job queue workloads. In each step a client adds a job and then takes one, possibly another client's."""

from __future__ import annotations

from itertools import chain
from typing import Any

from tests.campaigns.redis_suites.flows.books.ledger import Client, OutcomeUnknown
from tests.campaigns.redis_suites.flows.books.workload import Workload

_BLOCK_TIMEOUT_S = 1


class Queue(Workload):
    """LPUSH and BRPOP: each pop with an unknown outcome may lose one job."""

    def __init__(self) -> None:
        super().__init__()
        self.finished_jobs: list[str] = []
        self._uncertain_pops: list[str] = []  # the client's name for each pop with an unknown outcome

    def step(self, client: Client) -> None:
        self.add(client)
        try:
            job = self.take(client)
        except OutcomeUnknown:
            self._uncertain_pops.append(client.name)
            raise
        if job is not None:
            self.finished_jobs.append(job)

    def check(self, redis: Any) -> None:
        self.ledger.check_names(chain(self.finished_jobs, self.remaining(redis)), missing_max=len(self._uncertain_pops))

    def add(self, client: Client) -> None:
        job = client.new_name()
        with self.ledger.write(job):
            client.call(client.redis.lpush, "queue", job)

    def take(self, client: Client) -> str | None:
        reply = client.call(client.redis.brpop, "queue", timeout=_BLOCK_TIMEOUT_S, block_s=_BLOCK_TIMEOUT_S)
        return reply[1] if reply else None

    def remaining(self, redis: Any) -> list[str]:
        return list(redis.lrange("queue", 0, -1))


class PriorityQueue(Queue):
    def add(self, client: Client) -> None:
        job = client.new_name()
        with self.ledger.write(job):
            client.call(client.redis.zadd, "priorities", {job: client.rng.randint(1, 9)})

    def take(self, client: Client) -> str | None:
        reply = client.call(client.redis.zpopmin, "priorities")
        return reply[0][0] if reply else None

    def remaining(self, redis: Any) -> list[str]:
        return list(redis.zrange("priorities", 0, -1))


class ReliableQueue(Workload):
    """RPOPLPUSH: a job moves from the queue to the client's processing list, and then to the finished list.

    The job is always in one of the lists, even after an unknown outcome.
    """

    def step(self, client: Client) -> None:
        job = client.new_name()
        processing = f"bench:{client.name}"
        with self.ledger.write(job):
            client.call(client.redis.lpush, "orders", job)
        client.call(client.redis.rpoplpush, "orders", processing)
        client.call(client.redis.rpoplpush, processing, "finished")

    def check(self, redis: Any) -> None:
        lists = ["orders", "finished", *redis.scan_iter("bench:*")]
        self.ledger.check_names(chain.from_iterable(redis.lrange(name, 0, -1) for name in lists))


class Stream(Workload):
    """XADD, XREADGROUP and XACK: if a delivery's reply is lost, its job is still pending at the end."""

    def __init__(self) -> None:
        super().__init__()
        self._finished_jobs: list[str] = []
        self._may_be_pending: set[str] = set()

    def prepare(self, redis: Any) -> None:
        redis.xgroup_create("stream", "workers", mkstream=True)

    def step(self, client: Client) -> None:
        job = client.new_name()
        with self.ledger.write(job):
            client.call(client.redis.xadd, "stream", {"job": job})
        wait_ms = 1000 * _BLOCK_TIMEOUT_S
        reply = client.call(
            client.redis.xreadgroup, "workers", client.name, {"stream": ">"}, 1, wait_ms, block_s=_BLOCK_TIMEOUT_S
        )
        for entry, fields in _entries(reply):
            self._finished_jobs.append(fields["job"])
            self._may_be_pending.add(fields["job"])
            assert client.call(client.redis.xack, "stream", "workers", entry) == 1, "the job was not pending"
            self._may_be_pending.discard(fields["job"])

    def check(self, redis: Any) -> None:
        pending = []
        for consumer in redis.xinfo_consumers("stream", "workers"):
            reply = redis.xreadgroup("workers", consumer["name"], {"stream": "0"})
            pending += [fields["job"] for _, fields in _entries(reply)]
        undelivered = [fields["job"] for _, fields in _entries(redis.xreadgroup("workers", "auditor", {"stream": ">"}))]
        self.ledger.check_names(
            [*self._finished_jobs, *undelivered, *(job for job in pending if job not in self._may_be_pending)]
        )


def _entries(reply: list[Any]) -> list[tuple[str, dict[str, str]]]:
    return reply[0][1] if reply else []
