"""A state machine that runs blocks of Redis commands."""

from __future__ import annotations

from typing import Any
from unittest import mock

from kvstore.protocol import codec, model
from kvstore.protocol.model import Block, CommandsResult, RunCommands, SetAccess
from kvstore.redis.storage.database import INDEXED_KINDS
from kvstore.state.access.keys import NODE
from tests.kvstore.redis.fakes import ROOT, Store
from tests.kvstore.state.model import Call
from tests.kvstore.state.node import StateNode


class Node(StateNode):
    now_ms = 1_000_000

    def run(self, *blocks: Block) -> list[bytes]:
        """Apply the blocks as one request through the log, and return their responses."""
        result = self.execute(RunCommands(ROOT, blocks))
        assert isinstance(result, CommandsResult), result
        assert result.revision == self.machine.revision
        return list(result.answers)

    def run_read(self, *blocks: Block, now_ms: int = 0) -> list[bytes]:
        result: Any = codec.decode_result(self.machine.reader.run_commands(RunCommands(ROOT, blocks), 0, now_ms))
        assert isinstance(result, CommandsResult), result
        return list(result.answers)

    def restrict_access(self, read: tuple[bytes, ...], write: tuple[bytes, ...] = ()) -> None:
        """Enable access control, and limit anonymous clients to these prefixes."""
        self.apply(SetAccess("root", is_new=True, admin=True, secret=bytes(32)))
        self.apply(Call(SetAccess(model.ANYBODY, is_new=True, read=read, write=write), credential_id=NODE))


def block(*commands: str, **options: Any) -> Block:
    return Block(0, 3, tuple(tuple(word.encode() for word in command.split(" ")) for command in commands), **options)


def revision_of(node: Node, key: bytes) -> int:
    (record,) = node.read(model.Range(ROOT + b"0/" + key)).records
    return int(record.mod_revision)


def run_without_index(store: Store | Node, *commands: Any) -> None:
    """Run commands without building a count index. Data directories from 1.0.0 may contain such sets."""
    with mock.patch.dict(INDEXED_KINDS, clear=True):
        store.run(*commands)


def numbers(count: int, template: str = "{0}") -> str:
    return " ".join(template.format(number) for number in range(count))
