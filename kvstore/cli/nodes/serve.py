"""Running a node as a process.

SIGTERM or SIGINT starts a graceful, time-limited shutdown, in which a leader transfers leadership and in-flight
requests complete. A second signal exits immediately, without losing any acknowledged write.

Tests can supply their own environment, such as a file system that simulates power loss.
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
from kvstore.server.node import ServerNode, ServerOptions
from kvstore.system.descriptors import raise_limit
from kvstore.system.env import Environment, Log, LoopScheduler, system_environment

# A thread returning from fsync must regain the GIL quickly even when the loop is busy. The measured wait is 10 ms with
# Python's default interval of 5 ms, and 0.3 ms with this value.
SWITCH_INTERVAL_S = 0.0001

EnvironmentFactory = Callable[[asyncio.AbstractEventLoop], Environment]
WhenServing = Callable[[ServerNode], Awaitable[None]]


async def run_node(
    options: ServerOptions,
    log: Log,
    *,
    environment_factory: EnvironmentFactory = system_environment,
    when_serving: WhenServing | None = None,
    parent_pipe: bool = False,
) -> None:
    """Run a node until it receives a signal or hits a fatal error.

    `on_ready` runs once the node is serving. If it raises, the node stops cleanly and the exception propagates. With
    `parent_pipe`, the node also stops at the end of standard input, which means that its parent has exited.

    Raises `StartupError` if the node cannot start or was removed from its cluster, and `InternalError` on a bug.
    """
    loop = asyncio.get_running_loop()
    ending: asyncio.Future[KvError | None] = loop.create_future()

    def end(error: KvError | None) -> None:
        if not ending.done():
            ending.set_result(error)

    def signalled(number: int) -> None:
        if ending.done():
            log.warning("stopping immediately", signal=signal.Signals(number).name)
            os._exit(128 + number)
        log.info("stopping", signal=signal.Signals(number).name)
        end(None)

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, signalled, int(number))
    if parent_pipe:
        loop.add_reader(sys.stdin.fileno(), _parent_gone, loop, end)

    def failed(error: KvError) -> None:
        # A node with a failed disk can still serve local reads.
        if error.code != "storage_failed":
            end(error)

    env = environment_factory(loop)
    node = build_node(options, env, log)
    node.on_fatal = failed
    node.on_recovered = _freeze
    try:
        starting = asyncio.ensure_future(node.start())
        either: list[asyncio.Future[Any]] = [starting, ending]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if node.bootstrap is not None or node.repair is not None:  # signalled during a phase that may never finish
            starting.cancel()
        await asyncio.wait([starting])
        if starting.cancelled():
            log.info("stopped")
            return
        starting.result()
        _freeze()
        log.info(
            "serving",
            peers=options.peer_listen,
            clients=node.listener.address if node.listener is not None else "",
            cluster_id=node.options.cluster_id,
            pid=os.getpid(),
        )
        beside = asyncio.ensure_future(when_serving(node)) if when_serving is not None else None
        awaited: list[asyncio.Future[Any]] = [ending] if beside is None else [ending, beside]
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        if beside is not None and beside.done() and beside.exception() is None:
            await ending
        await node.stop()
        if beside is not None:
            beside.cancel()
            await asyncio.wait([beside])
            if not beside.cancelled():
                beside.result()
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)
        if isinstance(env.scheduler, LoopScheduler):
            env.scheduler.close()
    error = ending.result() if ending.done() else None
    if error is not None:
        raise error
    log.info("stopped")


def serve(
    options: ServerOptions,
    log: Log,
    *,
    environment_factory: EnvironmentFactory = system_environment,
    when_serving: WhenServing | None = None,
    parent_pipe: bool = False,
) -> None:
    """Configure the process and run a node, on uvloop if it is installed."""
    raise_limit()
    make_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
    with suppress(ModuleNotFoundError):  # uvloop is not available on every platform
        make_loop = import_module("uvloop").new_event_loop
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    with asyncio.Runner(loop_factory=make_loop) as runner:
        runner.run(
            run_node(
                options,
                log,
                environment_factory=environment_factory,
                when_serving=when_serving,
                parent_pipe=parent_pipe,
            )
        )


def _freeze() -> None:
    """Collect garbage, then exclude the survivors from future collections, as they live as long as the node."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()


def _parent_gone(loop: asyncio.AbstractEventLoop, end: Callable[[KvError | None], None]) -> None:
    if not os.read(sys.stdin.fileno(), 4096):
        loop.remove_reader(sys.stdin.fileno())
        end(None)
