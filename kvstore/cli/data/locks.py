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
_END_S = 10.0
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
    help="Give up after this long, or after one attempt if 0. By default, wait until the lock is free.",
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
    smaller ones. See docs/store/consistency.md.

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

    async def held(client: Client) -> int:
        ending, lost = _Ending(), asyncio.Event()
        try:
            async with client.lock(key, ttl_s=ttl, wait_s=wait, on_lost=lost.set) as holder:
                ending.cancels = None
                return await _run(command, {**os.environ, "KVSTORE_LOCK_TOKEN": str(holder.token)}, lost, ending)
        except asyncio.CancelledError:
            if not ending.asked.done():
                raise  # Ctrl-C
            return 128 + ending.asked.result()

    return connection.call(held)


class _Ending:
    """Forwards SIGTERM and SIGHUP to the child. Signals ignored at startup, as under nohup, stay ignored."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.asked: asyncio.Future[int] = loop.create_future()
        """Resolves to the first signal received."""
        self.cancels = asyncio.current_task()
        """The task to cancel if a signal arrives before the lock is acquired."""
        self.process: asyncio.subprocess.Process | None = None
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                loop.add_signal_handler(number, self._ask, number)

    def _ask(self, number: int) -> None:
        is_first = not self.asked.done()
        if is_first:
            self.asked.set_result(number)
        if self.process is not None:
            _send(self.process, number)
        # Cancel only once, because the task still has to leave the lock's queue.
        elif self.cancels is not None and is_first:
            self.cancels.cancel()


async def _run(command: tuple[str, ...], environment: dict[str, str], lost: asyncio.Event, ending: _Ending) -> int:
    """Run the command and return its exit code. The child has always exited when this returns or raises."""
    try:
        process = await asyncio.create_subprocess_exec(*command, env=environment, preexec_fn=_ends_with_parent())
    except OSError as error:
        raise click.ClickException(f"cannot run {command[0]}: {error}") from error
    ending.process = process
    if ending.asked.done():  # the signal arrived before the child existed
        _send(process, ending.asked.result())
    ended, loss = asyncio.ensure_future(process.wait()), asyncio.ensure_future(lost.wait())
    ends: tuple[asyncio.Future[Any], ...] = (ended, loss, ending.asked)
    try:
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if not ended.done() and not ending.asked.done():
            raise Unavailable("the lock was lost, so the command was terminated", code="lock_lost")
    finally:
        loss.cancel()
        if not ending.asked.done():
            _send(process, signal.SIGTERM)
        await _ended_or_killed(process)
    assert process.returncode is not None
    # As in a shell: 128 plus the signal.
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def _send(process: asyncio.subprocess.Process, number: int) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):  # it has just exited
            process.send_signal(number)


async def _ended_or_killed(process: asyncio.subprocess.Process) -> None:
    try:
        async with asyncio.timeout(_END_S):
            await process.wait()
    except TimeoutError:
        _send(process, signal.SIGKILL)
        await process.wait()


def _ends_with_parent() -> Callable[[], None] | None:
    """Return a `preexec_fn` that has the kernel kill the child when this process dies, or None if unsupported."""
    if sys.platform != "linux":
        return None
    # Resolve `prctl` now. Importing or locking between fork and exec can deadlock if another thread held the lock.
    prctl, parent = ctypes.CDLL(None).prctl, os.getpid()

    def ask() -> None:
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        if os.getppid() != parent:  # the parent died before `prctl` took effect
            os.kill(os.getpid(), signal.SIGKILL)

    return ask


COMMANDS: tuple[click.Command, ...] = (lock,)
