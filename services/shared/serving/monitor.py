"""Runs a health check in the background and caches the result.

Probes are public, so they must not cause extra work or pile up behind a hung dependency.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Final

import structlog
from aiohttp import web

from services.shared.problems import Problem
from services.shared.serving.background import log_failure

CHECK_EVERY_S: Final = 1.0
_IDLE_TIMEOUT_S: Final = 600.0  # stop checking after this long without a probe; most shops have no load balancer

log = structlog.get_logger("services")


class Monitor:
    """Reports the problem returned by `check`, unless it passed within the last `grace_s`.

    `check` must have a timeout. The first probe starts the loop and waits for a result.
    """

    _first_check: asyncio.Task[None]

    def __init__(
        self,
        check: Callable[[], Awaitable[Problem | None]],
        grace_s: float = 0.0,
        *,
        log_message: str = "the process is not ready",
    ) -> None:
        self._check = check
        self._grace_s = grace_s
        self._log_message = log_message
        self._problem: Problem | None = None
        self._passed_at_s = self._probed_at_s = float("-inf")
        self._loop_task: asyncio.Task[None] | None = None

    async def problem(self) -> Problem | None:
        self._probed_at_s = monotonic()
        if self._loop_task is None or self._loop_task.done():
            # An empty context keeps the checks out of this request's trace.
            self._first_check = asyncio.create_task(self._check_once(), context=contextvars.Context())
            self._loop_task = asyncio.create_task(self._repeat(), context=contextvars.Context())
            self._loop_task.add_done_callback(log_failure)
        await asyncio.shield(self._first_check)
        return self._problem

    async def stop(self, _: web.Application) -> None:
        if self._loop_task is not None:
            self._loop_task.cancel()
            await asyncio.wait([self._loop_task])

    async def _repeat(self) -> None:
        await self._first_check
        while monotonic() - self._probed_at_s < _IDLE_TIMEOUT_S:
            await asyncio.sleep(CHECK_EVERY_S)
            await self._check_once()

    async def _check_once(self) -> None:
        problem = await self._check()
        if problem is None:
            self._problem, self._passed_at_s = None, monotonic()
        elif monotonic() - self._passed_at_s >= self._grace_s:
            if self._problem is None:
                log.warning(self._log_message, reason=problem.detail)
            self._problem = problem
