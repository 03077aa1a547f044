"""The common parts of the workloads that use Redis's protocol: a gateway for each client of the store, and the meaning
of its replies in a history."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import hiredis

from kvstore import Client
from kvstore.redis.gateway.scripts.runs import Outcome, Task
from kvstore.redis.gateway.scripts.sandbox import QueryHandler
from tests.support.checkers.history import Entry
from tests.support.fakes.gateway import InProcessGateway, InProcessSandbox
from tests.support.workloads.base import ATTEMPTS

# The gateway's errors if the store surely did not run a command, and if nobody knows
# (`kvstore/redis/gateway/cluster/store.py`).
_FAILED, _UNKNOWN = ("LOADING ", "ERR not run"), "ERR outcome unknown"
# While all disks are unavailable, an empty cluster responds in place of ours. The client refuses it, so nothing has
# run.
_OTHER_CLUSTER = "[wrong_cluster]"
# In the short stalls, others write the keys of a script, or the keys expire. In the longest one, its turn ends.
_STALLS_S = (0.01, 0.04, 0.04, 0.04, 0.1, 1.2)


class _StallingSandbox(InProcessSandbox):
    """Stands still after this share of its tasks. So time passes between the reads of a script and its commit."""

    def __init__(self, chance: Random, share: float) -> None:
        super().__init__()
        self._chance = chance
        self._share = share

    async def run(self, task: Task, answer: QueryHandler, limit_s: float) -> Outcome:
        outcome = await super().run(task, answer, limit_s)
        if self._chance.random() < self._share:
            await asyncio.sleep(self._chance.choice(_STALLS_S))
        return outcome


class Gateways:
    """Each client of the store has a gateway of its own, as if it were a process."""

    def __init__(self, chance: Random, stall_share: float) -> None:
        self._chance = chance
        self._sandbox = partial(_StallingSandbox, chance, stall_share)
        self._by_client: dict[tuple[Client, int], InProcessGateway] = {}

    def of(self, kv: Client, number: int = 0) -> InProcessGateway:
        """Return the gateway of a client, or with another `number` a further one."""
        gateway = self._by_client.get((kv, number))
        if gateway is None:
            gateway = self._by_client[kv, number] = InProcessGateway(kv, self._chance, self._sandbox)
        return gateway


class Unexpected(Exception):
    """The gateway refused a command that it has to run."""


def failure_in(replies: list[Any]) -> str:
    """Return the first error that says how a request has ended, or empty. Raises `Unexpected` for any other error."""
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError):
            text = str(reply)
            if not text.startswith((*_FAILED, _UNKNOWN)) and not text.endswith(_OTHER_CLUSTER):
                raise Unexpected(text)
            return text
        if isinstance(reply, list) and (text := failure_in(reply)):
            return text
    return ""


async def answered(entry: Entry, call: Awaitable[list[Any]]) -> list[Any] | None:
    """Await replies. If there are none, record how the operation has ended, and return None."""
    replies = await call
    failure = failure_in(replies)
    if not failure:
        return replies
    if failure.startswith(_FAILED) or (failure.endswith(_OTHER_CLUSTER) and not failure.startswith(_UNKNOWN)):
        entry.failed("loading")
    else:
        entry.unknown("outcome unknown")
    return None


async def insist(attempt: Callable[[], Awaitable[list[Any]]]) -> list[Any]:
    """Repeat commands until they are answered. It must be safe to run them twice."""
    failure = ""
    for _ in range(ATTEMPTS):
        replies = await attempt()
        failure = failure_in(replies)
        if not failure:
            return replies
    raise Unexpected(f"{ATTEMPTS} attempts did not succeed: {failure}")
