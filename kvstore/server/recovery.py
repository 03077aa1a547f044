"""Brings a node back that stopped because of a shortage: of disk space, file descriptors or memory.

Such a node takes no part in consensus and refuses writes (`raft/log/storage_failure.py`). Every few seconds it checks
whether there is enough again, with some in reserve. Then it opens log and state anew, as a restart does. It reads them
from the disk and uses nothing that was in memory. So nothing is lost or done twice. Clients keep their connections.

A node whose disk has hung or failed comes back in the same way, so a failed sync is never retried. So does one that has
stopped because of a damaged state, but it starts immediately.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from kvstore.protocol.errors import InternalError, KvError, StartupError
from kvstore.system.env import Environment, Log
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.shortage import is_io_error, lacked_by
from kvstore.system.timing.countdown import Countdown

# A check costs a few file operations. To come back costs the node a replay of its log, and perhaps the others an
# election. So if the node soon stops again, it waits twice as long each time.
LOOK_S, LOOK_MAX_S = 1.0, 4.0
SOON_S = 60.0
# Errors that may pass by themselves. While the node was silent, another program may have taken its port. Or the name of
# its address is not found for a moment, or descriptors are short again.
_TRANSIENT = ("address_in_use", "startup_failed")


class Recovery:
    """`probe()` raises OSError while the shortage lasts; it runs in a thread. `reopen()` may raise OSError and
    `StartupError`. `gave_up(error)` is called if only a restart or a person can bring the node back."""

    def __init__(
        self,
        env: Environment,
        log: Log,
        probe: Callable[[], None],
        reopen: Callable[[], Awaitable[None]],
        gave_up: Callable[[KvError], None],
    ) -> None:
        self._env = env
        self._log, self._limited_log = log, RateLimitedLog(log, env.clock)
        self._probe = probe
        self._reopen = reopen
        self._gave_up = gave_up
        self._wait_s = LOOK_S
        self._came_back_at = -math.inf
        self._countdown = Countdown(env.scheduler.call_later)
        self._reopening: asyncio.Task[None] | None = None
        self._is_stopped = False

    @property
    def is_recent(self) -> bool:
        """Whether the node has come back within the last `SOON_S`."""
        return self._env.clock.monotonic() - self._came_back_at < SOON_S

    def begin(self, *, at_once: bool = False) -> None:
        """Check from now on whether the shortage has ended. With `at_once`, the first attempt needs no check."""
        self._wait_s = min(2 * self._wait_s, LOOK_MAX_S) if self.is_recent else LOOK_S
        self._probed(None, None) if at_once else self._wait()

    async def stop(self) -> None:
        """Stop checking. Returns when no reopening is under way."""
        self._is_stopped = True
        self._countdown.stop()
        if self._reopening is not None:
            await asyncio.wait((self._reopening,))

    def _wait(self) -> None:
        if not self._is_stopped:
            self._countdown.start(self._wait_s, self._begin_probe)

    def _begin_probe(self) -> None:
        self._env.scheduler.run_in_thread(self._probe, self._probed)

    def _probed(self, _result: None, error: BaseException | None) -> None:
        if self._is_stopped:
            return
        if error is None:
            self._reopening = asyncio.get_running_loop().create_task(self._come_back())
        else:
            self._limited_log.warning("the node waits until it can go on", "waits", error=str(error))
            self._wait()

    async def _come_back(self) -> None:
        try:
            await self._reopen()
        except (OSError, MemoryError, StartupError) as error:
            has_transient_code = isinstance(error, StartupError) and error.code in _TRANSIENT
            if lacked_by(error) or is_io_error(str(error)) or has_transient_code:
                self._log.warning("the node could not come back yet", error=str(error))
                self._wait()
            else:
                self._gave_up(error if isinstance(error, KvError) else StartupError(f"cannot open the data: {error}"))
        except Exception as error:
            self._gave_up(InternalError(f"opening the data again met a bug: {error!r}"))
        else:
            self._came_back_at = self._env.clock.monotonic()
            self._log.info("the node takes part again")
