"""The command registry, which maps each command name to its handler, arity and key arguments."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import overload

from msgspec import Struct

from kvstore.protocol.model import EFFECTS
from kvstore.redis.protocol.errors import CommandError, wrong_arity
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database
from kvstore.work import Work

Args = Sequence[bytes]
CommandHandler = Callable[[Database, Args], Reply]
TimeoutParser = Callable[[Args], "float | None"]

# Up to `PREPAID_ARGS_MAX` arguments are charged up front. `ARG_COST_US` is the cost of parsing one number or option.
PREPAID_ARGS_MAX = 512
ARG_COST_US = 2
SHORT_ARGS_MAX = 8
"""The base cost of a command covers this many arguments, which is enough for most calls."""


class _MeteredArgs(Sequence[bytes]):
    """A long argument list that charges work for each access, so that loops over it can yield."""

    __slots__ = ("_args", "_work")

    def __init__(self, args: Args, work: Work) -> None:
        self._args = args
        self._work = work

    def __len__(self) -> int:
        return len(self._args)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._work.each(self._args, ARG_COST_US))

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> Args: ...

    def __getitem__(self, index: int | slice) -> bytes | Args:
        if isinstance(index, slice):
            part = self._args[index]
            self._work.spend(len(part) // 64)
            return meter_args(part, self._work)
        self._work.spend(ARG_COST_US)
        return self._args[index]


def meter_args(args: Args, work: Work) -> Args:
    """Return `args`, charging for them up front if there are few and on access otherwise. Raises `TooMuchWork`."""
    if len(args) > PREPAID_ARGS_MAX:
        return _MeteredArgs(args, work)
    work.spend(ARG_COST_US * len(args))
    return args


class KeySpec(Struct, frozen=True):
    """The positions of a command's key arguments. Position 0 is the command name.

    Every `step`-th argument from `first` to `last` is a key, and a negative `last` counts from the end. `numkeys_index`
    is the position of a `numkeys` argument, which the keys follow. `extractor` returns keys that fit neither scheme.
    """

    first: int = 0
    last: int = 0
    step: int = 1
    numkeys_index: int = 0
    extractor: Callable[[Args], Args] | None = None

    def extract(self, args: Args) -> list[bytes]:
        """Return the keys in `args`, which includes the command name."""
        keys: list[bytes] = []
        if self.first:
            last = self.last if self.last >= 0 else len(args) + self.last
            keys += args[self.first : last + 1 : self.step]
        # Limit the length, because int() raises on thousands of digits. The command rejects such a number anyway.
        if (
            self.numkeys_index
            and len(args) > self.numkeys_index
            and re.fullmatch(rb"\d{1,18}", args[self.numkeys_index])
        ):
            keys += args[self.numkeys_index + 1 : self.numkeys_index + 1 + int(args[self.numkeys_index])]
        if self.extractor is not None:
            keys += self.extractor(args)
        return keys


NO_KEYS = KeySpec()
ONE_KEY = KeySpec(1, 1)
TWO_KEYS = KeySpec(1, 2)
ALL_KEYS = KeySpec(1, -1)
ALL_BUT_LAST = KeySpec(1, -2)


class Command(Struct, frozen=True):
    """A registered command.

    `arity` is defined as in Redis: the number of arguments including the name, or -n for "at least n".

    `timeout_parser` is set for blocking commands. Given all arguments, it returns the timeout in seconds (0 for no
    timeout), or None if the call does not block. The handler itself never blocks: it returns null, and the gateway
    retries the command when one of its keys changes.
    """

    name: str
    run: CommandHandler
    arity: int
    keys: KeySpec
    writes: bool
    timeout_parser: TimeoutParser | None

    def accepts(self, args: Args) -> bool:
        """Return whether `args`, which includes the command name, satisfies the arity."""
        return len(args) == self.arity if self.arity >= 0 else len(args) >= -self.arity


COMMANDS: dict[bytes, Command] = {}


def command(
    name: str, arity: int, keys: KeySpec = ONE_KEY, *, writes: bool = False, timeout_parser: TimeoutParser | None = None
) -> Callable[[CommandHandler], CommandHandler]:
    """Register a command handler, which is called with the arguments after the command name.

    Names that start with `_` are reserved for the gateway.
    """

    def register(handler: CommandHandler) -> CommandHandler:
        COMMANDS[name.encode()] = Command(name, handler, arity, keys, writes, timeout_parser)
        return handler

    return register


def subcommand_error(name: str, args: Args) -> CommandError:
    return CommandError(
        f"ERR unknown subcommand or wrong number of arguments for '{_subcommand_name(args)}'. Try {name} HELP."
    )


def _subcommand_name(args: Args) -> str:
    return args[0][:128].decode(errors="surrogateescape")


def help_reply(name: str, subcommands: Iterable[str]) -> list[str]:
    return [f"{name} has these subcommands:", *subcommands, "HELP"]


def find_subcommand(name: str, args: Args, subcommands: Mapping[bytes, tuple[int, CommandHandler]]) -> CommandHandler:
    """Return the handler for the subcommand `args[0]`, to be called with the same `args`. Raises `CommandError`.

    `subcommands` maps each name to its arity and handler. The arity counts both the command and the subcommand.
    """
    arity, handler = subcommands.get(args[0].upper(), (0, None))
    if args[0].upper() == b"HELP":
        arity, handler = 2, lambda db, args: help_reply(name, [subcommand.decode() for subcommand in subcommands])
    if handler is None:
        raise CommandError(f"ERR unknown subcommand '{_subcommand_name(args)}'. Try {name} HELP.")
    if len(args) + 1 != arity and (arity > 0 or len(args) + 1 < -arity):
        raise wrong_arity(f"{name}|{args[0].decode()}")
    return handler


# Commands that free space, which are accepted even when the store is full.
_FREEING_COMMANDS = {
    "BLMPOP", "BLPOP", "BRPOP", "BZMPOP", "BZPOPMAX", "BZPOPMIN", "DEL", "EXPIRE", "EXPIREAT", "FLUSHALL",
    "FLUSHDB", "GETDEL", "GETEX", "HDEL", "LMPOP", "LPOP", "LREM", "LTRIM", "MOVE", "PERSIST", "PEXPIRE",
    "PEXPIREAT", "RENAME", "RENAMENX", "RPOP", "SMOVE", "SPOP", "SREM", "UNLINK", "XACK", "XAUTOCLAIM", "XCLAIM",
    "XDEL", "XREADGROUP", "XTRIM", "ZMPOP", "ZPOPMAX", "ZPOPMIN", "ZREM", "ZREMRANGEBYLEX", "ZREMRANGEBYRANK",
    "ZREMRANGEBYSCORE", "_EXPIRE", "_FLUSHALL", "_FLUSHDB", "_SWEEP", "_WRITE_AGAIN",
}  # fmt: skip
# The leader's quota check cannot see the commands inside an upload (`uploads.py`). The first byte of the upload's name
# therefore declares whether they add or free records.
UPLOAD = b"_UPLOAD"
UPLOADED = b"_UPLOADED"
ADDS_NOTHING = b"-"
ALSO_FREES = b"~"
ONLY_ADDS = b"+"


def frees_space(args: Args) -> bool:
    """Return whether a command frees space, directly or indirectly (for example, by draining a queue)."""
    if args[0] in (UPLOAD, UPLOADED):
        return len(args) > 1 and args[1].startswith((ADDS_NOTHING, ALSO_FREES))
    return args[0].upper().decode(errors="replace") in _FREEING_COMMANDS


def may_grow(args: Args) -> bool:
    """Return whether a command may add persistent records.

    Script effects always count as growth. If a full store rejects them, the gateway sends the commands instead.
    """
    if args[0] == UPLOADED:
        return len(args) > 1 and not args[1].startswith(ADDS_NOTHING)
    command = COMMANDS.get(args[0].upper())
    return args[0] in (UPLOAD, EFFECTS) or (command is not None and command.writes and not frees_space(args))
