"""The commands that the gateway does not just pass on to the store. Each module of this room registers its own.

A handler gets the connection and the whole command. It returns the reply, or None if it calls `Connection.answer`
later.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from kvstore.gateway.requests import Command
from kvstore.redis.errors import CommandError, wrong_count
from kvstore.redis.registry import helpful
from kvstore.redis.reply import error

if TYPE_CHECKING:
    from kvstore.gateway.connection import Connection

# The gateway answers a local command in one turn of its loop, and each argument may add to the reply.
_LOCAL_ARGUMENTS_MAX = 10_000

Handle = Callable[["Connection", Command], "bytes | None"]


class Handler(Struct, frozen=True):
    """`count` is the number of arguments with the name, or the least number as a negative one. `is_local` is true if
    the handler never needs the store, so a transaction may contain the command. HELP shows the `subcommands`."""

    handle: Handle
    count: int
    is_local: bool
    subcommands: str = ""

    def __call__(self, connection: Connection, args: Command) -> bytes | None:
        """Run the command. An error of the command is a reply."""
        try:
            self.check(args)
            if self.subcommands and len(args) == 2 and args[1].upper() == b"HELP":
                return connection.encode(helpful(args[0].decode().upper(), self.subcommands.split()))
            return self.handle(connection, args)
        except CommandError as wrong:
            return error(wrong.text)

    def check(self, args: Command) -> None:
        """Raise `CommandError` if the number of arguments is wrong."""
        if len(args) != self.count if self.count >= 0 else len(args) < -self.count:
            raise wrong_count(args[0].decode(errors="replace"))
        if self.is_local and len(args) > _LOCAL_ARGUMENTS_MAX:
            raise CommandError(f"ERR this command may have {_LOCAL_ARGUMENTS_MAX} arguments; ask for less at a time")


HANDLERS: dict[bytes, Handler] = {}


def handler(name: str, count: int, *, is_local: bool = False, subcommands: str = "") -> Callable[[Handle], Handle]:
    """Register the function as the handler of a command."""

    def register(handle: Handle) -> Handle:
        HANDLERS[name.encode()] = Handler(handle, count, is_local, subcommands)
        return handle

    return register
