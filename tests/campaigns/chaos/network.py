"""Runs the proxy in a subprocess, so that clients, checkers and plotting cannot delay the traffic.

The subprocess reads one JSON command per line from stdin. It exits at EOF, so it never outlives the campaign.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import subprocess
import sys
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import msgspec
import uvloop

from bench.rig.patience import PATIENCE_S
from tests.campaigns.chaos.proxy import PASS, Listener, Proxy, Rule

_ROOT = Path(__file__).parents[3]
# Allows for interpreter startup on a busy machine. A command takes about a millisecond.
_RESPONSE_TIMEOUT_S = 20.0
# About 1,000 times the size of the largest command, which lists a few dozen pairs.
_LINE_BYTES_MAX = 1024 * 1024


class _Open(msgspec.Struct, tag="open"):
    listener: Listener


class _SetRule(msgspec.Struct, tag="rules"):
    pairs: list[tuple[str, str]]
    rule: Rule


class _Heal(msgspec.Struct, tag="heal"):
    pass


class _Reset(msgspec.Struct, tag="reset"):
    pairs: list[tuple[str, str]]


class _Blackhole(msgspec.Struct, tag="deafen"):
    pairs: list[tuple[str, str]]


_Command = _Open | _SetRule | _Heal | _Reset | _Blackhole
_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_Command)


class Network:
    def __init__(self, seed: int = 0) -> None:
        self._seed = seed
        self._process: asyncio.subprocess.Process | None = None
        self._lock = asyncio.Lock()

    async def __aenter__(self) -> Network:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.campaigns.chaos.network", str(self._seed),
            cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True, limit=_LINE_BYTES_MAX,
        )  # fmt: skip
        async with AsyncExitStack() as cleanup:
            cleanup.push_async_exit(self)
            await self.heal()  # returns once the proxy is ready
            cleanup.pop_all()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        assert process.stdin is not None
        process.stdin.close()
        try:
            await asyncio.wait_for(process.wait(), PATIENCE_S)
        except TimeoutError:
            process.kill()
            await process.wait()

    async def open(self, listener: Listener) -> None:
        await self._send(_Open(listener))

    async def cut(self, rule: Rule, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Apply a rule to traffic between `sources` and `targets`, in both directions."""
        sources, targets = tuple(sources), tuple(targets)
        pairs = _pairs(sources, targets)
        await self._send(_SetRule(pairs + [(target, source) for source, target in pairs], rule))

    async def cut_one_way(self, rule: Rule, sources: Iterable[str], targets: Iterable[str]) -> None:
        await self._send(_SetRule(_pairs(sources, targets), rule))

    async def heal_link(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        await self.cut(PASS, sources, targets)

    async def heal(self) -> None:
        await self._send(_Heal())

    async def reset(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        await self._send(_Reset(_pairs(sources, targets)))

    async def blackhole(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Keep the existing connections between `sources` and `targets` open, but discard their traffic."""
        await self._send(_Blackhole(_pairs(sources, targets)))

    async def _send(self, command: _Command) -> None:
        process = self._process
        assert process is not None, "the proxy has not been started"
        assert process.stdin is not None
        assert process.stdout is not None
        async with self._lock, asyncio.timeout(_RESPONSE_TIMEOUT_S):
            process.stdin.write(_encoder.encode(command) + b"\n")
            line = await process.stdout.readline()
        assert line, f"the proxy exited with {process.returncode}"


def _pairs(sources: Iterable[str], targets: Iterable[str]) -> list[tuple[str, str]]:
    targets = tuple(targets)
    return [(source, target) for source in sources for target in targets if source != target]


async def _serve(seed: int) -> None:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(_fail)
    proxy = Proxy(random.Random(seed))
    commands = asyncio.StreamReader(_LINE_BYTES_MAX)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    while line := await commands.readline():
        command = _decoder.decode(line)
        match command:
            case _Open():
                await proxy.open(command.listener)
            case _SetRule():
                for pair in command.pairs:
                    proxy.set_rule(*pair, command.rule)
            case _Heal():
                proxy.heal()
            case _Reset():
                for pair in command.pairs:
                    proxy.reset(*pair)
            case _Blackhole():
                for pair in command.pairs:
                    proxy.blackhole(*pair)
        print("ok", flush=True)
    await proxy.close()


def _fail(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> NoReturn:
    """Exit on an unhandled exception, because a buggy proxy would inject unplanned faults."""
    loop.default_exception_handler(context)
    logging.shutdown()
    os._exit(1)


if __name__ == "__main__":
    uvloop.run(_serve(int(sys.argv[1])))
