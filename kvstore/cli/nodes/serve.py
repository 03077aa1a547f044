"""Running a node as a process.

SIGTERM or SIGINT starts a graceful, time-limited shutdown, in which a leader transfers leadership and in-flight
requests complete. A second signal exits immediately, without losing any acknowledged write.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

from kvstore.cli.shared import GC_THRESHOLDS
from kvstore.protocol.errors import KvError
from kvstore.server.assembly import build_node
from kvstore.server.node import ServerNode
from kvstore.server.options import ServerOptions
from kvstore.system.descriptors import raise_limit
from kvstore.system.env import Environment, Log, LoopScheduler, system_environment

# A thread returning from fsync must regain the GIL quickly even when the loop is busy. The measured wait is 10 ms with
# Python's default interval of 5 ms, and 0.3 ms with this value.
SWITCH_INTERVAL_S = 0.0001

EnvironmentFactory = Callable[[asyncio.AbstractEventLoop], Environment]
ReadyCallback = Callable[[ServerNode], Awaitable[None]]


async def run_node(
    options: ServerOptions,
    log: Log,
    *,
    environment_factory: EnvironmentFactory = system_environment,
    on_ready: ReadyCallback | None = None,
    parent_pipe: bool = False,
) -> None:
    """Run a node until it receives a signal or hits a fatal error.

    `on_ready` runs once the node is serving. If it raises, the node stops cleanly and the exception propagates. With
    `parent_pipe`, the node also stops at the end of standard input, which means that its parent has exited.

    Raises `StartupError` if the node cannot start or was removed from its cluster, and `InternalError` on a bug.
    """
    loop = asyncio.get_running_loop()
    shutdown: asyncio.Future[KvError | None] = loop.create_future()

    def request_shutdown(error: KvError | None) -> None:
        if not shutdown.done():
            shutdown.set_result(error)

    def on_signal(signum: int) -> None:
        if shutdown.done():
            log.warning("stopping immediately", signal=signal.Signals(signum).name)
            os._exit(128 + signum)
        log.info("stopping", signal=signal.Signals(signum).name)
        request_shutdown(None)

    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, on_signal, int(signum))
    if parent_pipe:
        loop.add_reader(sys.stdin.fileno(), _check_parent_pipe, loop, request_shutdown)

    def on_fatal(error: KvError) -> None:
        # A node with a failed disk can still serve local reads.
        if error.code != "storage_failed":
            request_shutdown(error)

    env = environment_factory(loop)
    node = build_node(options, env, log)
    node.on_fatal = on_fatal
    node.on_recovered = _freeze_gc
    try:
        startup = asyncio.ensure_future(node.start())
        startup_or_shutdown: list[asyncio.Future[Any]] = [startup, shutdown]
        await asyncio.wait(startup_or_shutdown, return_when=asyncio.FIRST_COMPLETED)
        if node.bootstrap is not None or node.repair is not None:  # signalled during a phase that may never finish
            startup.cancel()
        await asyncio.wait([startup])
        if startup.cancelled():
            log.info("stopped")
            return
        startup.result()
        _freeze_gc()
        log.info(
            "serving",
            peers=options.peer_listen,
            clients=node.listener.address if node.listener is not None else "",
            cluster_id=node.options.cluster_id,
            pid=os.getpid(),
        )
        await _serve_until_shutdown(node, shutdown, on_ready)
    finally:
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(signum)
        if isinstance(env.scheduler, LoopScheduler):
            env.scheduler.close()
    error = shutdown.result() if shutdown.done() else None
    if error is not None:
        raise error
    log.info("stopped")


async def _serve_until_shutdown(
    node: ServerNode, shutdown: asyncio.Future[KvError | None], on_ready: ReadyCallback | None
) -> None:
    """Run `on_ready`, and stop the node when `shutdown` completes or `on_ready` raises. Its exception propagates."""
    ready_task = asyncio.ensure_future(on_ready(node)) if on_ready is not None else None
    waiters: list[asyncio.Future[Any]] = [shutdown] if ready_task is None else [shutdown, ready_task]
    await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
    if ready_task is not None and ready_task.done() and ready_task.exception() is None:
        await shutdown
    await node.stop()
    if ready_task is not None:
        ready_task.cancel()
        await asyncio.wait([ready_task])
        if not ready_task.cancelled():
            ready_task.result()


def serve(
    options: ServerOptions,
    log: Log,
    *,
    environment_factory: EnvironmentFactory = system_environment,
    on_ready: ReadyCallback | None = None,
    parent_pipe: bool = False,
) -> None:
    """Configure the process and run a node, on uvloop if it is installed."""
    raise_limit()
    loop_factory: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
    with suppress(ModuleNotFoundError):  # uvloop is not available on every platform
        loop_factory = import_module("uvloop").new_event_loop
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(
            run_node(
                options,
                log,
                environment_factory=environment_factory,
                on_ready=on_ready,
                parent_pipe=parent_pipe,
            )
        )


def _freeze_gc() -> None:
    """Collect garbage, then exclude the survivors from future collections, as they live as long as the node."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()


def _check_parent_pipe(loop: asyncio.AbstractEventLoop, request_shutdown: Callable[[KvError | None], None]) -> None:
    if not os.read(sys.stdin.fileno(), 4096):
        loop.remove_reader(sys.stdin.fileno())
        request_shutdown(None)
