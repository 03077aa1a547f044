"""The Redis implementation of the store's extension interface. See `state/extension.py` for the methods."""

from __future__ import annotations

from typing import Literal

from msgspec import convert
from msgspec.structs import replace

from kvstore.protocol.codec import ClockStamp
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import EFFECTS, Block, Mutation, RunCommands
from kvstore.redis.arguments.registry import COMMANDS, UPLOAD, UPLOADED, frees_space, may_grow
from kvstore.redis.node import counts, time
from kvstore.redis.node.clock import RedisClock
from kvstore.redis.node.commands import NO_PERMISSION, Environment, is_forbidden, run_reads, run_writes
from kvstore.redis.node.permissions import could_forge, get_redis_access
from kvstore.redis.protocol import block_replies
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.redis.touched import written_records
from kvstore.state.access.rights import Rights
from kvstore.state.extension import ReadContext
from kvstore.state.mvcc import Overlay, ReadView, Records
from kvstore.state.storage.layout import Position
from kvstore.state.txn import RETRY_LATER, encode_error

# TIME is treated as a write, because each call must return a different time.
_WRITE_COMMANDS = frozenset({b"TIME", EFFECTS, UPLOAD, UPLOADED, *(name for name in COMMANDS if COMMANDS[name].writes)})
_GATEWAY_REQUIRED = encode_error(
    Refused("this access key may write Redis keys only through the gateway, `kvstore redis`", code="access_denied")
)
_FORBIDDEN = encode_error(Refused(NO_PERMISSION.removeprefix("NOPERM "), code="access_denied"))


class RedisExtension:
    prefix = REDIS_ROOT
    needs_log = block_replies.NEEDS_LOG
    written_keys = staticmethod(written_records)
    clock = staticmethod(RedisClock)
    leapt_ms = staticmethod(time.max_leapt_ms)
    wall_ms = staticmethod(time.max_wall_ms)
    restored_time = staticmethod(time.from_backup)

    def apply(
        self, view: Overlay, request: RunCommands, before: Position, clocks: ClockStamp | None, log_time_ms: int
    ) -> bytes:
        if clocks is not None:
            now = time.advance(before.command_time, clocks, log_time_ms)
        elif before.command_time is None:
            now = time.from_log_time(log_time_ms)
        else:
            return RETRY_LATER  # a new leader had not yet established the time
        return run_writes(view, request, Environment(now.now_ms, now, before.command_counts, writes=True))

    def read(self, view: ReadView, request: RunCommands, rights: Rights, at: Position, context: ReadContext) -> bytes:
        # This applies even to keyless commands, which gateways use to check who may run scripts.
        if not get_redis_access(rights).has_any:
            return _FORBIDDEN
        committed = at.command_time or time.from_log_time(at.log_time_ms)
        now_ms = None if context.now_ms is None else max(context.now_ms, committed.now_ms)
        return run_reads(view, request, rights, Environment(now_ms, committed, at.command_counts, False, context))

    def authorize(self, request: Mutation, rights: Rights, *, is_screening: bool = False) -> bytes | None:
        if get_redis_access(rights).commands_only and could_forge(request):
            return _GATEWAY_REQUIRED
        return _FORBIDDEN if is_screening and type(request) is RunCommands and is_forbidden(request, rights) else None

    def predict_keys(self, root: bytes, block: Block, limit: int) -> list[bytes]:
        """Guess the keys by assuming that each command's only key is its first argument."""
        database = root + b"%d/" % block.database
        return [database + command[1] for command in block.commands[:limit] if len(command) > 1]

    def only_reads(self, request: RunCommands, rights: Rights | None) -> bool:
        """Return whether to serve the request as a read.

        Write commands from a read-only client also take the read path and are rejected there, unless `authorize` would
        already deny the whole request.
        """
        for block in request.blocks:
            for args in block.commands:
                if args[0].upper() in _WRITE_COMMANDS:
                    if rights is None or get_redis_access(rights).writes:
                        return False
                    return self.authorize(request, rights, is_screening=True) is None
        return True

    def growth(self, request: RunCommands) -> Literal["none", "mixed", "only"]:
        growing_blocks = [block for block in request.blocks if any(map(may_grow, block.commands))]
        if not growing_blocks:
            return "none"
        return "mixed" if all(any(map(frees_space, block.commands)) for block in growing_blocks) else "only"

    def load(self, stored: Position, records: Records) -> Position:
        key_counts = (
            convert(stored.command_counts, counts.RedisCounts) if stored.command_counts else counts.recount(records)
        )
        now = stored.command_time and convert(stored.command_time, time.RedisTime)
        return replace(stored, command_counts=key_counts, command_time=now)

    def state_after(
        self, view: Overlay, before: Position, clocks: ClockStamp | None, log_time_ms: int
    ) -> tuple[counts.RedisCounts, time.RedisTime | None]:
        now = before.command_time if clocks is None else time.advance(before.command_time, clocks, log_time_ms)
        return counts.apply_entry(before.command_counts, view), now
