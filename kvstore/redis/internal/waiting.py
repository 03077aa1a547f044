"""Internal commands that retry a blocking command, such as BLPOP.

The gateway first runs the command unchanged. If it returns nothing, the gateway retries it whenever one of its keys
changes. On a retry, a key of the wrong type is treated as missing, so the client keeps waiting (except in XREADGROUP).
"""

from __future__ import annotations

from kvstore.redis.arguments.registry import COMMANDS, Args, KeySpec, command
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database, Kind

_MOVE_COMMANDS = frozenset({"BLMOVE", "BRPOPLPUSH"})  # these block only on their source key


def blocking_keys(args: Args) -> list[bytes]:
    """Return the keys that a command blocks on. `args` includes the command name."""
    spec = COMMANDS[args[0].upper()]
    keys = spec.keys.extract(args)
    return keys[:1] if spec.name in _MOVE_COMMANDS else keys


def _extract_keys(args: Args) -> Args:
    spec = COMMANDS.get(args[1].upper())
    return () if spec is None or spec.timeout_parser is None else spec.keys.extract(args[1:])


@command("_READ_AGAIN", -2, KeySpec(extractor=_extract_keys))
def read_again(db: Database, args: Args) -> Reply:
    return _retry(db, args, writes=False)


@command("_WRITE_AGAIN", -2, KeySpec(extractor=_extract_keys), writes=True)
def write_again(db: Database, args: Args) -> Reply:
    return _retry(db, args, writes=True)


def _retry(db: Database, args: Args, *, writes: bool) -> Reply:
    spec = COMMANDS.get(args[0].upper())
    if spec is None or spec.timeout_parser is None or spec.writes != writes or not spec.accepts(args):
        raise CommandError("ERR this command cannot wait")
    kind = Kind.STREAM if spec.name[0] == "X" else Kind.SORTED_SET if spec.name[:2] == "BZ" else Kind.LIST
    keys = [db.find(name) for name in blocking_keys(args)]
    if spec.name == "XREADGROUP":
        if any(key is None or key.kind != kind for key in keys):
            raise CommandError("UNBLOCKED the stream key no longer exists")
        try:
            return spec.run(db, args[1:])
        except CommandError as error:
            if error.text.startswith("NOGROUP"):
                error = CommandError("NOGROUP the consumer group this client was blocked on no longer exists")
            raise error from None
    with db.hide_keys([key for key in keys if key is not None and key.kind != kind]):
        return spec.run(db, args[1:])
