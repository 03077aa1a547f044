"""Shared helpers for the Redis workloads: per-client gateways, and the mapping from error replies to outcomes."""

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

# Prefixes of the gateway's errors for commands that definitely did not run, and for those whose outcome is unknown (see
# `kvstore/redis/gateway/cluster/store.py`).
_FAILED_PREFIXES = ("LOADING ", "ERR not run")
_UNKNOWN_PREFIX = "ERR outcome unknown"
# If a fault hides every node's disk, the nodes start a new, empty cluster. The client rejects it, so nothing runs.
_WRONG_CLUSTER_SUFFIX = "[wrong_cluster]"
# Short stalls let a script's keys change or expire. The longest one outlasts the script's turn.
_STALL_DURATIONS_S = (0.01, 0.04, 0.04, 0.04, 0.1, 1.2)


class _StallingSandbox(InProcessSandbox):
    """A sandbox that stalls scripts between their reads and their commit, with the given probability."""

    def __init__(self, rng: Random, probability: float) -> None:
        super().__init__()
        self._rng = rng
        self._probability = probability

    async def run(self, task: Task, handle_query: QueryHandler, limit_s: float) -> Outcome:
        outcome = await super().run(task, handle_query, limit_s)
        if self._rng.random() < self._probability:
            await asyncio.sleep(self._rng.choice(_STALL_DURATIONS_S))
        return outcome


class Gateways:
    """A separate gateway for each store client, as if each were its own process."""

    def __init__(self, rng: Random, stall_probability: float) -> None:
        self._rng = rng
        self._sandbox = partial(_StallingSandbox, rng, stall_probability)
        self._by_client: dict[tuple[Client, int], InProcessGateway] = {}

    def for_client(self, kv: Client, number: int = 0) -> InProcessGateway:
        """Return a client's gateway. Each distinct `number` selects a different one."""
        gateway = self._by_client.get((kv, number))
        if gateway is None:
            gateway = self._by_client[kv, number] = InProcessGateway(kv, self._rng, self._sandbox)
        return gateway


class UnexpectedReply(Exception):
    """The gateway failed a command that should have succeeded."""


def find_failure(replies: list[Any]) -> str:
    """Return the first availability error in `replies`, or "". Raise `UnexpectedReply` for any other error."""
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError):
            text = str(reply)
            if not text.startswith((*_FAILED_PREFIXES, _UNKNOWN_PREFIX)) and not text.endswith(_WRONG_CLUSTER_SUFFIX):
                raise UnexpectedReply(text)
            return text
        if isinstance(reply, list) and (text := find_failure(reply)):
            return text
    return ""


async def try_commands(entry: Entry, call: Awaitable[list[Any]]) -> list[Any] | None:
    """Await `call` and return its replies. On an availability error, complete `entry` and return None."""
    replies = await call
    failure = find_failure(replies)
    if not failure:
        return replies
    if failure.startswith(_FAILED_PREFIXES) or (
        failure.endswith(_WRONG_CLUSTER_SUFFIX) and not failure.startswith(_UNKNOWN_PREFIX)
    ):
        entry.failed("loading")
    else:
        entry.unknown("outcome unknown")
    return None


async def retry(attempt: Callable[[], Awaitable[list[Any]]]) -> list[Any]:
    """Try idempotent commands up to `ATTEMPTS` times, and return their replies."""
    failure = ""
    for _ in range(ATTEMPTS):
        replies = await attempt()
        failure = find_failure(replies)
        if not failure:
            return replies
    raise UnexpectedReply(f"all {ATTEMPTS} attempts failed: {failure}")
