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
from tests.campaigns.redis_suites.flows.books.ledger import Client, Refused, Unknown
from tests.campaigns.redis_suites.flows.books.numbers import Accounts, Guarded, Sales, Visits
from tests.campaigns.redis_suites.flows.books.queues import Benches, Priorities, Queue, Stream
from tests.campaigns.redis_suites.flows.books.work import Work

KINDS = (Visits, Sales, Guarded, Accounts, Queue, Benches, Priorities, Stream)
# The maximum delay between steps. It leaves CPU time for the cluster on a small machine.
_PAUSE_S = 0.05


@flow("books")
def books(target: Target) -> None:
    works = [kind() for kind in KINDS]
    redis = Redis(port=target.port, db=target.database, decode_responses=True)
    for work in works:
        work.prepare(redis)
    jobs = [(work, Client(number, target.port, target.database)) for work in works for number in range(work.clients)]
    turns, is_over = Counter[Client](), Event()

    def work_on(work: Work, client: Client) -> None:
        while not is_over.wait(client.chance.random() * _PAUSE_S):
            with suppress(Refused, Unknown):  # already recorded in the ledger
                work.turn(client)
            turns[client] += 1

    with ThreadPoolExecutor(len(jobs)) as threads:
        working = [threads.submit(work_on, *job) for job in jobs]
        try:
            for _ in target.rounds():  # a round lasts until every client has completed a step
                before = turns.copy()
                while any(turns[client] == before[client] for _, client in jobs):
                    is_over.wait(0.01)
                    for future in working:
                        if future.done():
                            future.result()
        finally:
            is_over.set()
        for future in working:
            future.result()
    clients = [client for _, client in jobs]
    errors = sum((client.errors for client in clients), Counter[str]())
    longest_s, command = max(client.longest for client in clients)
    target.note = (
        f"; {len(clients)} clients, {sum(client.calls for client in clients)} calls, "
        f"longest: {longest_s:.1f} s ({command}), errors: {dict(errors) or 'none'}"
    )
    wrong = [f"{type(work).__name__}: {text}" for work in works if (text := _wrong(work, redis))]
    assert not wrong, "\n".join(wrong) + target.note


def _wrong(work: Work, redis: Any) -> str:
    """Return the message of the workload's failed check, or an empty string if it passes."""
    try:
        work.check(redis)
    except AssertionError as wrong:
        return str(wrong)
    return ""
