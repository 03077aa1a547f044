"""Recovers a node that stopped because it ran out of disk space, file descriptors or memory.

Such a node leaves consensus and rejects writes (`raft/log/storage_failure.py`). Every few seconds it checks whether the
resource is available again, with some headroom, and then reopens its log and state as a restart would. Everything is
reloaded from disk, so nothing is lost or applied twice. Clients stay connected.

A hung or failed disk is handled in the same way, so a failed sync is never retried. The same goes for a damaged state,
except that recovery starts immediately.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from kvstore.protocol.errors import InternalError, KvError, StartupError
from kvstore.system.env import Environment, Log
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.shortage import exhausted_resource, is_io_error
from kvstore.system.timing.countdown import Countdown

# Probing is cheap, but recovery costs a log replay and possibly an election, so the interval doubles whenever the node
# fails again soon after recovering.
PROBE_INTERVAL_MIN_S = 1.0
PROBE_INTERVAL_MAX_S = 4.0
BACKOFF_RESET_S = 60.0
# Errors worth retrying: another program may have taken the port in the meantime, name resolution may fail briefly, or
# file descriptors may have run out again.
_TRANSIENT_CODES = ("address_in_use", "startup_failed")


class Recovery:
    """Probes until the node can be reopened.

    `probe()` runs in a thread and raises OSError while the shortage lasts. `reopen()` may raise OSError or
    `StartupError`. `on_failure(error)` is called if the node needs a restart or manual intervention.
    """

    def __init__(
        self,
        env: Environment,
        log: Log,
        probe: Callable[[], None],
        reopen: Callable[[], Awaitable[None]],
        on_failure: Callable[[KvError], None],
    ) -> None:
        self._env = env
        self._log = log
        self._limited_log = RateLimitedLog(log, env.clock)
        self._probe = probe
        self._reopen = reopen
        self._on_failure = on_failure
        self._probe_interval_s = PROBE_INTERVAL_MIN_S
        self._recovered_at = -math.inf
        self._countdown = Countdown(env.scheduler.call_later)
        self._reopen_task: asyncio.Task[None] | None = None
        self._is_stopped = False

    @property
    def recovered_recently(self) -> bool:
        return self._env.clock.monotonic() - self._recovered_at < BACKOFF_RESET_S

    def start(self, *, immediately: bool = False) -> None:
        """Start probing. With `immediately`, make the first attempt without waiting or probing."""
        self._probe_interval_s = (
            min(2 * self._probe_interval_s, PROBE_INTERVAL_MAX_S) if self.recovered_recently else PROBE_INTERVAL_MIN_S
        )
        if immediately:
            self._on_probe_done(None, None)
        else:
            self._schedule_probe()

    async def stop(self) -> None:
        """Stop probing, and wait for any reopen in progress."""
        self._is_stopped = True
        self._countdown.stop()
        if self._reopen_task is not None:
            await asyncio.wait((self._reopen_task,))

    def _schedule_probe(self) -> None:
        if not self._is_stopped:
            self._countdown.start(self._probe_interval_s, self._start_probe)

    def _start_probe(self) -> None:
        self._env.scheduler.run_in_thread(self._probe, self._on_probe_done)

    def _on_probe_done(self, _result: None, error: BaseException | None) -> None:
        if self._is_stopped:
            return
        if error is None:
            self._reopen_task = asyncio.get_running_loop().create_task(self._recover())
        else:
            self._limited_log.warning("the node is waiting to recover", "waits", error=str(error))
            self._schedule_probe()

    async def _recover(self) -> None:
        try:
            await self._reopen()
        except (OSError, MemoryError, StartupError) as error:
            has_transient_code = isinstance(error, StartupError) and error.code in _TRANSIENT_CODES
            if exhausted_resource(error) or is_io_error(str(error)) or has_transient_code:
                self._log.warning("the node could not recover yet", error=str(error))
                self._schedule_probe()
            else:
                self._on_failure(
                    error if isinstance(error, KvError) else StartupError(f"cannot open the data: {error}")
                )
        except Exception as error:
            self._on_failure(InternalError(f"unexpected error while reopening the data: {error!r}"))
        else:
            self._recovered_at = self._env.clock.monotonic()
            self._log.info("the node has recovered")
