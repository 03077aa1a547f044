"""Dozens of clients write concurrently, and no write may be lost or applied twice.

Clients record each write in a ledger as acknowledged, rejected or unknown, which bounds the values and jobs that may
exist at the end.

The clients use redis-py's default settings, including its retries. Only errors that reach the application count.
"""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event
from typing import Any

from redis import Redis

from tests.campaigns.redis_suites.flows import Target, flow
from tests.campaigns.redis_suites.flows.books.ledger import Client, OutcomeUnknown, Refused
from tests.campaigns.redis_suites.flows.books.numbers import Accounts, LockedCounter, Sales, Visits
from tests.campaigns.redis_suites.flows.books.queues import PriorityQueue, Queue, ReliableQueue, Stream
from tests.campaigns.redis_suites.flows.books.workload import Workload

WORKLOADS = (Visits, Sales, LockedCounter, Accounts, Queue, ReliableQueue, PriorityQueue, Stream)
# The maximum delay between steps. It leaves CPU time for the cluster on a small machine.
_DELAY_S = 0.05


@flow("books")
def books(target: Target) -> None:
    workloads = [workload_class() for workload_class in WORKLOADS]
    redis = Redis(port=target.port, db=target.database, decode_responses=True)
    for workload in workloads:
        workload.prepare(redis)
    jobs = [
        (workload, Client(number, target.port, target.database))
        for workload in workloads
        for number in range(workload.clients)
    ]
    steps = Counter[Client]()
    stop = Event()

    def run_client(workload: Workload, client: Client) -> None:
        while not stop.wait(client.rng.random() * _DELAY_S):
            with suppress(Refused, OutcomeUnknown):  # already recorded in the ledger
                workload.step(client)
            steps[client] += 1

    with ThreadPoolExecutor(len(jobs)) as pool:
        futures = [pool.submit(run_client, *job) for job in jobs]
        try:
            for _ in target.rounds():  # a round lasts until every client has completed a step
                before = steps.copy()
                while any(steps[client] == before[client] for _, client in jobs):
                    stop.wait(0.01)
                    for future in futures:
                        if future.done():
                            future.result()
        finally:
            stop.set()
        for future in futures:
            future.result()
    clients = [client for _, client in jobs]
    errors = sum((client.errors for client in clients), Counter[str]())
    longest_s, command = max(client.slowest_call for client in clients)
    target.note = (
        f"; {len(clients)} clients, {sum(client.call_count for client in clients)} calls, "
        f"longest: {longest_s:.1f} s ({command}), errors: {dict(errors) or 'none'}"
    )
    failures = [
        f"{type(workload).__name__}: {message}" for workload in workloads if (message := _check(workload, redis))
    ]
    assert not failures, "\n".join(failures) + target.note


def _check(workload: Workload, redis: Any) -> str:
    """Return the message of the workload's failed check, or an empty string if it passes."""
    try:
        workload.check(redis)
    except AssertionError as error:
        return str(error)
    return ""
