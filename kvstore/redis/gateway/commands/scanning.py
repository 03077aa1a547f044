"""Commands that traverse all keys or members over several requests: the SCAN family, FLUSHDB and FLUSHALL."""

from __future__ import annotations

from functools import partial

from kvstore.redis.gateway.cluster.cursors import CURSOR_INDEXES, UNKNOWN_CURSOR
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.lua_values import to_str
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.reply import encode_error


@handler("SCAN", -2, Permission.KEYS)
@handler("HSCAN", -3, Permission.KEYS)
@handler("SSCAN", -3, Permission.KEYS)
@handler("ZSCAN", -3, Permission.KEYS)
def scan(connection: Connection, args: Command) -> None:
    cursors = connection.backend.cursors
    cursor_index = CURSOR_INDEXES[args[0].upper()]
    share_owner = connection.store.share_owner
    args[cursor_index] = cursors.to_name(share_owner, args[cursor_index])
    if not args[cursor_index]:
        raise CommandError(UNKNOWN_CURSOR)
    connection.run(args, lambda reply, _: cursors.translate_reply(share_owner, reply), writes=False)


@handler("FLUSHDB", -1, Permission.KEYS)
@handler("FLUSHALL", -1, Permission.KEYS)
def flush(connection: Connection, args: Command) -> None:
    if len(args) > 2 or (len(args) == 2 and args[1].upper() not in (b"ASYNC", b"SYNC")):
        raise syntax_error()
    command = [b"_" + args[0].upper()]

    def on_reply(reply: bytes, _revision: int, *, is_first: bool = False) -> bytes | None:
        if reply == b":0\r\n":
            return b"+OK\r\n"
        if reply == b":1\r\n":
            # A client that has timed out may already be writing new keys, which must not be deleted.
            if connection.is_closing or connection.has_timed_out:
                return encode_error("ERR partly done: some keys were deleted before the client closed its connection")
            connection.may_have_written = True
            connection.reset_deadline()
            connection.run(command, on_reply, writes=True)
            return None
        if is_first:
            return reply
        reason = to_str(reply[1:].rstrip())
        return encode_error(f"ERR partly done: only some keys were deleted; retry the command. Cause: {reason}")

    connection.run(command, partial(on_reply, is_first=True), writes=True)
