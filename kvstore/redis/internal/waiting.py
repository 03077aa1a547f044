"""Internal commands that retry a blocking command, such as BLPOP.

The gateway first runs the command unchanged. If it returns nothing, the gateway retries it whenever one of its keys
changes. On a retry, a key of the wrong type is treated as missing, so the client keeps waiting (except in XREADGROUP).
"""

from __future__ import annotations

from kvstore.redis.arguments.registry import COMMANDS, Args, KeySpec, command
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database, Kind

_MOVES = frozenset({"BLMOVE", "BRPOPLPUSH"})  # these block only on their source key


def awaited(args: Args) -> list[bytes]:
    """Return the keys that a command blocks on. `args` includes the command name."""
    found = COMMANDS[args[0].upper()]
    keys = found.keys.extract(args)
    return keys[:1] if found.name in _MOVES else keys


def _keys(args: Args) -> Args:
    found = COMMANDS.get(args[1].upper())
    return () if found is None or found.waits is None else found.keys.extract(args[1:])


@command("_READ_AGAIN", -2, KeySpec(other=_keys))
def read_again(db: Database, args: Args) -> Reply:
    return _run(db, args, writes=False)


@command("_WRITE_AGAIN", -2, KeySpec(other=_keys), writes=True)
def write_again(db: Database, args: Args) -> Reply:
    return _run(db, args, writes=True)


def _run(db: Database, args: Args, *, writes: bool) -> Reply:
    found = COMMANDS.get(args[0].upper())
    if found is None or found.waits is None or found.writes != writes or not found.accepts(args):
        raise CommandError("ERR this command cannot wait")
    kind = Kind.STREAM if found.name[0] == "X" else Kind.SORTED_SET if found.name[:2] == "BZ" else Kind.LIST
    keys = [db.find(name) for name in awaited(args)]
    if found.name == "XREADGROUP":
        if any(key is None or key.kind != kind for key in keys):
            raise CommandError("UNBLOCKED the stream key no longer exists")
        try:
            return found.run(db, args[1:])
        except CommandError as error:
            if error.text.startswith("NOGROUP"):
                error = CommandError("NOGROUP the consumer group this client was blocked on no longer exists")
            raise error from None
    with db.without([key for key in keys if key is not None and key.kind != kind]):
        return found.run(db, args[1:])
