"""Looks up and executes Redis commands."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvstore.redis.arguments.registry import (
    ARG_COST_US,
    COMMANDS,
    PREPAID_ARGS_MAX,
    SHORT_ARGS_MAX,
    Args,
    Command,
    meter_args,
)
from kvstore.redis.commands import (  # noqa: F401  # imported to register their commands
    bits,
    geo,
    hashes,
    hyperloglogs,
    keys,
    lists,
    messages,
    objects,
    sets,
    sort,
    sorted_sets,
    strings,
)
from kvstore.redis.commands.streams import entries, stream_groups, stream_info, stream_reads  # noqa: F401  # as above
from kvstore.redis.internal import copies, expiry, waiting  # noqa: F401  # as above
from kvstore.redis.protocol.errors import CommandError, RequestRefused, wrong_arity
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import SharedState

_PREVIEW_BYTES_MAX = 128
# The base cost of a command, including its reply.
_COMMAND_COST_US = 8
# The cost of a short command including its arguments. Keys, members and records are charged separately.
_SHORT_COMMAND_COST_US = 4


def find_command(args: Args, *, is_hidden: bool = False) -> Command:
    """Look up the command `args[0]`. Raises `CommandError` if it is unknown or hidden, or the arity is wrong."""
    command = COMMANDS.get(args[0]) or COMMANDS.get(args[0].upper())
    if command is None or is_hidden:
        preview = b""
        for argument in args[1:_PREVIEW_BYTES_MAX]:
            if len(preview) >= _PREVIEW_BYTES_MAX:
                break
            preview += b"'%b' " % argument[: _PREVIEW_BYTES_MAX - len(preview)]
        text = b"ERR unknown command '%b', with args beginning with: %b" % (args[0][:_PREVIEW_BYTES_MAX], preview)
        raise CommandError(text.decode(errors="surrogateescape"))
    if not command.accepts(args):
        raise wrong_arity(command.name)
    return command


def find_public_command(args: Args) -> Command:
    return find_command(args, is_hidden=args[0][:1] == b"_")


def run_one(shared: SharedState, args: Args) -> Reply:
    """Run a command on the selected database and return its reply. A `CommandError` is returned, not raised."""
    database = shared.selected
    work = shared.view.work
    try:
        command, count = COMMANDS.get(args[0]) or COMMANDS.get(args[0].upper()), len(args)
        # Fast path for the common case, which inlines the checks of the other branch.
        if (
            command is not None
            and (count == command.arity or 0 < -command.arity <= count <= PREPAID_ARGS_MAX)
            and (shared.writes or not command.writes)
        ):
            work.spend(
                _SHORT_COMMAND_COST_US if count <= SHORT_ARGS_MAX else _COMMAND_COST_US + ARG_COST_US * (count - 1)
            )
            reply = command.run(database, args[1:])
        else:
            work.spend(_COMMAND_COST_US)
            command = find_command(args)
            if command.writes and not shared.writes:
                raise RequestRefused(f"ERR {command.name} is not allowed in a read-only request")
            reply = command.run(database, meter_args(args[1:], work))
    except CommandError as error:
        reply = error
    else:
        if command.writes:
            shared.advance_seed()
    database.finish_command()
    return reply


def run_all(shared: SharedState, commands: Sequence[Args]) -> Iterator[Reply]:
    """Run commands in order and yield their replies, then save their changes.

    As in Redis, a failed command does not stop the following ones.
    """
    for args in commands:
        yield run_one(shared, args)
    if shared.writes:
        shared.save()
