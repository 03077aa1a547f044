"""The `kvstore lock` command, which runs a child process while holding a lock.

On SIGTERM, SIGHUP or Ctrl-C, this process terminates the child and waits for it before releasing the lock. If this
process is killed, Linux kills the child too, unless it is set-user-ID. On other systems, the child keeps running
without the lock.

Processes that the child starts in the background or in their own process group are not terminated. As with any paused
lock holder, nothing can be terminated while this process is stopped (SIGSTOP).
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

import click

from kvstore.cli.shared.options import Connection, DataCommand, Number, connection_options
from kvstore.cli.shared.text import to_key
from kvstore.client.client import Client
from kvstore.client.coordination.lock import LOCK_TTL_S, lock_prefix
from kvstore.protocol.errors import StartupError, Unavailable
from kvstore.protocol.keys import key_parts

# How long the child may take to exit after a signal before it is killed.
_GRACE_PERIOD_S = 10.0
# From <linux/prctl.h>.
_PR_SET_PDEATHSIG = 1


@click.command(cls=DataCommand, rest_after=2)
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--ttl",
    type=Number(1.0, 3600.0),
    default=LOCK_TTL_S,
    show_default=True,
    metavar="SECONDS",
    help="Release the lock this long after its holder dies.",
)
@click.option(
    "--wait",
    type=Number(0.0),
    metavar="SECONDS",
    help="How long to wait for the lock. Use 0 to try only once. By default, wait indefinitely.",
)
@connection_options
def lock(name: str, command: tuple[str, ...], ttl: float, wait: float | None, connection: Connection) -> int:
    """Run COMMAND while holding the lock NAME.

    \b
      kvstore lock nightly-report -- python report.py
      kvstore lock nightly-report --wait 0 -- python report.py     only if the lock is free

    Only one client at a time holds a lock. The others wait in line. Write the options of `kvstore lock` before COMMAND:
    everything after it belongs to COMMAND. The exit code is that of COMMAND. If a signal ended it, the exit code is 128
    plus the number of the signal.

    If the lock is lost while COMMAND runs, COMMAND receives SIGTERM, and SIGKILL 10 seconds later. The exit code is
    then 3. A COMMAND that was paused may lose the lock without noticing, so it gets a fencing token in
    KVSTORE_LOCK_TOKEN: a number that increases with each holder. Pass it to other systems, which should reject
    smaller ones. See `kvstore docs store/consistency`.

    SIGTERM and SIGHUP are forwarded to COMMAND. If it does not exit within 10 seconds, it is killed. Then the lock is
    released. If this process is killed, Linux also kills COMMAND, but not the processes that COMMAND has started.
    """
    if not hasattr(signal, "SIGHUP"):
        raise StartupError(
            "this command needs Unix signals. Run it on Linux or macOS, or use `kv.lock` in a Python program",
            code="not_installed",
        )
    data = to_key(name, "utf8")
    key = key_parts(data) if name.startswith("(") else data
    try:
        lock_prefix(key)
    except ValueError as error:
        raise click.UsageError(str(error)) from None

    async def run_with_lock(client: Client) -> int:
        signals = _SignalForwarder()
        lost_event = asyncio.Event()
        try:
            async with client.lock(key, ttl_s=ttl, wait_s=wait, on_lost=lost_event.set) as holder:
                signals.waiting_task = None
                return await _run(command, {**os.environ, "KVSTORE_LOCK_TOKEN": str(holder.token)}, lost_event, signals)
        except asyncio.CancelledError:
            if not signals.first_signal.done():
                raise  # Ctrl-C
            return 128 + signals.first_signal.result()

    return connection.call(run_with_lock)


class _SignalForwarder:
    """Forwards SIGTERM and SIGHUP to the child. Signals ignored at startup, as under nohup, stay ignored."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.first_signal: asyncio.Future[int] = loop.create_future()
        self.waiting_task = asyncio.current_task()
        """The task to cancel if a signal arrives before the lock is acquired."""
        self.process: asyncio.subprocess.Process | None = None
        for signum in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(signum) is not signal.SIG_IGN:
                loop.add_signal_handler(signum, self._on_signal, signum)

    def _on_signal(self, signum: int) -> None:
        is_first = not self.first_signal.done()
        if is_first:
            self.first_signal.set_result(signum)
        if self.process is not None:
            _send_signal(self.process, signum)
        # Cancel only once, because the task still has to leave the lock's queue.
        elif self.waiting_task is not None and is_first:
            self.waiting_task.cancel()


async def _run(
    command: tuple[str, ...], environment: dict[str, str], lost_event: asyncio.Event, signals: _SignalForwarder
) -> int:
    """Run the command and return its exit code. The child has always exited when this returns or raises."""
    try:
        process = await asyncio.create_subprocess_exec(*command, env=environment, preexec_fn=_parent_death_hook())
    except OSError as error:
        raise click.ClickException(f"cannot run {command[0]}: {error}") from error
    signals.process = process
    if signals.first_signal.done():  # the signal arrived before the child existed
        _send_signal(process, signals.first_signal.result())
    exit_task = asyncio.ensure_future(process.wait())
    lock_lost_task = asyncio.ensure_future(lost_event.wait())
    waiters: tuple[asyncio.Future[Any], ...] = (exit_task, lock_lost_task, signals.first_signal)
    try:
        await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        if not exit_task.done() and not signals.first_signal.done():
            raise Unavailable("the lock was lost, so the command was terminated", code="lock_lost")
    finally:
        lock_lost_task.cancel()
        if not signals.first_signal.done():
            _send_signal(process, signal.SIGTERM)
        await _wait_or_kill(process)
    assert process.returncode is not None
    # As in a shell: 128 plus the signal.
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def _send_signal(process: asyncio.subprocess.Process, signum: int) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):  # it has just exited
            process.send_signal(signum)


async def _wait_or_kill(process: asyncio.subprocess.Process) -> None:
    try:
        async with asyncio.timeout(_GRACE_PERIOD_S):
            await process.wait()
    except TimeoutError:
        _send_signal(process, signal.SIGKILL)
        await process.wait()


def _parent_death_hook() -> Callable[[], None] | None:
    """Return a `preexec_fn` that has the kernel kill the child when this process dies, or None if unsupported."""
    if sys.platform != "linux":
        return None
    # Resolve `prctl` now. Importing or locking between fork and exec can deadlock if another thread held the lock.
    prctl = ctypes.CDLL(None).prctl
    parent = os.getpid()

    def set_death_signal() -> None:
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        if os.getppid() != parent:  # the parent died before `prctl` took effect
            os.kill(os.getpid(), signal.SIGKILL)

    return set_death_signal
