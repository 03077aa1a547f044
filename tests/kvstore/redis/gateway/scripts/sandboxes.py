"""Runs Lua scripts against a copy or a mirror of a node's records."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.protocol import codec, versions
from kvstore.protocol.model import EFFECTS, Block, RaiseVersion, Range, RunCommands
from kvstore.redis.gateway.scripts.hints import Hints
from kvstore.redis.gateway.scripts.lua import ScriptEngine
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.gateway.scripts.runs import Done, Outcome, Part, Query, Run, execute_task
from kvstore.redis.protocol import block_replies
from kvstore.state.access.keys import NODE
from kvstore.state.machine import DATA
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.node import Node, block
from tests.kvstore.state.model import Call, encode_entry

LUA = ScriptEngine()


class Sandbox:
    """Runs scripts against a node's records, calling `between_requests` before every request except the first."""

    def __init__(self, *commands: str) -> None:
        self.node = Node()
        self.node.run(block(*commands))
        self.hints = Hints()
        self.between_requests: Callable[[], object] = lambda: None
        self.run_read = self.node.run_read
        self.requests = 0

    def run(self, *parts: Part, may_use_mirror: bool = False) -> Outcome:
        self.requests = 0
        return execute_task(Run(ROOT, 1, list(parts), may_use_mirror), LUA, self.hints, Mirror(), self.handle_query)

    def run_to_completion(self, *parts: Part) -> Done:
        outcome = self.run(*parts)
        assert isinstance(outcome, Done), outcome
        return outcome

    def commit(self, done: Done) -> bytes:
        return self.node.run(Block(0, 3, (*done.listed, *done.commands), done.watched, done.now_ms, 1))[0]

    def handle_query(self, query: Query) -> bytes:
        if query.kind != "store":
            return query.args[0]
        if self.requests:
            self.between_requests()
        self.requests += 1
        return self.run_read(Block(query.database, 3, tuple(map(tuple, query.commands))))[0]


def script(source: str, *keys: str) -> Part:
    names = [key.encode() for key in keys]
    return Part(0, 2, [[b"EVAL", b"local call = redis.call " + source.encode(), b"%d" % len(keys), *names]], names)


class Store(Node):
    """A node and a sandbox's mirror of it. `between_requests` is called before every request except the first."""

    clock_uncertainty_ms = 0

    def __init__(self, *commands: str) -> None:
        super().__init__()
        self.mirror, self.hints = Mirror(), Hints()
        self.between_requests: Callable[[], object] = lambda: None
        self.requests = 0
        self.execute(Call(RaiseVersion(versions.VERSION), credential_id=NODE))
        self.run(block("PING", *commands))

    def apply_raw(self, *calls: Any, at_ms: int | None = None, version: int = versions.VERSION) -> list[bytes]:
        clocks = codec.ClockStamp(self.now_ms, self.now_ms + self.clock_uncertainty_ms, 0)
        return self.machine.apply(
            self.machine.applied_index + 1, 1, DATA, encode_entry(self.now_ms, calls, version, clocks)
        )

    def batch(self, *parts: Part, may_use_mirror: bool = True) -> Outcome:
        self.requests = 0
        return execute_task(Run(ROOT, 1, list(parts), may_use_mirror), LUA, self.hints, self.mirror, self.handle_query)

    def run_to_completion(self, source: str, *keys: str) -> Done:
        outcome = self.batch(script(source, *keys))
        assert isinstance(outcome, Done), outcome
        assert outcome.used_mirror
        return outcome

    def commit(self, done: Done) -> bool:
        """Commit the outcome as the gateway would, and return whether it took effect."""
        if done.is_confirmed and not done.writes:
            return True
        commands = ((EFFECTS, done.effects),) if done.effects else (*done.listed, *done.commands)
        (response,) = self.run(Block(0, 3, commands, done.watched, done.now_ms, 1))
        assert response in (b"", block_replies.CHANGED)
        return not response

    def records(self) -> list[tuple[bytes, bytes, int]]:
        page = self.read(Range(b"", b""))
        assert not page.more
        return [(record.key, record.value, record.mod_revision) for record in page.records]

    def handle_query(self, query: Query) -> bytes:
        if query.kind != "store":
            return query.args[0]
        if self.requests:
            self.between_requests()
        self.requests += 1
        request = Block(query.database, 3, tuple(map(tuple, query.commands)), (), query.at_ms)
        if (response := self._run_read(request)) != block_replies.NEEDS_LOG:
            return response
        self.run(block("PING"))  # records the current time in the log
        return self._run_read(request)

    def _run_read(self, request: Block) -> bytes:
        packed = self.machine.reader.run_commands(
            RunCommands(ROOT, (request,)), 0, self.now_ms, self.now_ms + self.clock_uncertainty_ms
        )
        result: Any = codec.decode_result(packed)
        return bytes(result.answers[0])
