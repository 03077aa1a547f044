"""All commands by name: what runs them, how many arguments they take, and which arguments are keys.

The module of a type adds its commands with the decorator `command`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import overload

from msgspec import Struct

from kvstore.protocol.model import EFFECTS
from kvstore.redis.protocol.errors import CommandError, wrong_count
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database
from kvstore.work import Work

Args = Sequence[bytes]
Run = Callable[[Database, Args], Reply]
Waits = Callable[[Args], "float | None"]

# Fewer arguments are counted all at once. Each takes this time to read, if it is a number or an option.
FEW_ARGS, ARG_US = 512, 2
SHORT_ARGS_MAX = 8
"""Most commands have no more arguments. These are a part of the work of the command."""


class _ManyArgs(Sequence[bytes]):
    """The arguments of a command that has very many. Each use of one counts as work, so any loop over them pauses."""

    __slots__ = ("_args", "_work")

    def __init__(self, args: Args, work: Work) -> None:
        self._args = args
        self._work = work

    def __len__(self) -> int:
        return len(self._args)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._work.each(self._args, ARG_US))

    @overload
    def __getitem__(self, at: int) -> bytes: ...

    @overload
    def __getitem__(self, at: slice) -> Args: ...

    def __getitem__(self, at: int | slice) -> bytes | Args:
        if isinstance(at, slice):
            part = self._args[at]
            self._work.spend(len(part) // 64)
            return counted(part, self._work)
        self._work.spend(ARG_US)
        return self._args[at]


def counted(args: Args, work: Work) -> Args:
    """Return arguments whose use counts as work. Raises `TooMuchWork`."""
    if len(args) > FEW_ARGS:
        return _ManyArgs(args, work)
    work.spend(ARG_US * len(args))
    return args


class Keys(Struct, frozen=True):
    """Which arguments of a command are keys. The places count from 1, because 0 is the command's name.

    Each `step`-th argument from `first` to `last` is a key. A negative `last` counts from the end. If `counted_at` is
    set, that argument says how many keys follow it. `other` finds the keys of commands that follow no such rule.
    """

    first: int = 0
    last: int = 0
    step: int = 1
    counted_at: int = 0
    other: Callable[[Args], Args] | None = None

    def of(self, args: Args) -> list[bytes]:
        """Return the keys among all arguments, of which the first is the command's name."""
        found: list[bytes] = []
        if self.first:
            last = self.last if self.last >= 0 else len(args) + self.last
            found += args[self.first : last + 1 : self.step]
        # int() refuses a number with thousands of digits, and the command will refuse it as well
        if self.counted_at and len(args) > self.counted_at and re.fullmatch(rb"\d{1,18}", args[self.counted_at]):
            found += args[self.counted_at + 1 : self.counted_at + 1 + int(args[self.counted_at])]
        if self.other is not None:
            found += self.other(args)
        return found


NO_KEYS = Keys()
ONE = Keys(1, 1)
TWO = Keys(1, 2)
ALL = Keys(1, -1)
ALL_BUT_LAST = Keys(1, -2)


class Command(Struct, frozen=True):
    """`count` is the number of arguments with the name, or the least number as a negative one.

    `waits` is set if the command can wait until there is something to return. It gets all arguments, and returns for
    how many seconds they ask to wait (0: for ever), or None if they do not. Here, the command itself never waits. It
    returns null, and the gateway runs it again when one of its keys has changed.
    """

    name: str
    run: Run
    count: int
    keys: Keys
    writes: bool
    waits: Waits | None

    def takes(self, args: Args) -> bool:
        """Return whether the number of arguments is right. The first one is the command's name."""
        return len(args) == self.count if self.count >= 0 else len(args) >= -self.count


COMMANDS: dict[bytes, Command] = {}


def command(
    name: str, count: int, keys: Keys = ONE, *, writes: bool = False, waits: Waits | None = None
) -> Callable[[Run], Run]:
    """Register the function as a command. It gets the arguments after the name.

    If the name begins with `_`, only the gateway may send the command.
    """

    def register(run: Run) -> Run:
        COMMANDS[name.encode()] = Command(name, run, count, keys, writes, waits)
        return run

    return register


def misused(name: str, args: Args) -> CommandError:
    """Return the error for a subcommand, the first of `args`, with arguments that it does not take."""
    return CommandError(f"ERR unknown subcommand or wrong number of arguments for '{_shown(args)}'. Try {name} HELP.")


def _shown(args: Args) -> str:
    return args[0][:128].decode(errors="surrogateescape")


def helpful(name: str, subcommands: Iterable[str]) -> list[str]:
    """Return the reply to HELP, the subcommand that names all others."""
    return [f"{name} has these subcommands:", *subcommands, "HELP"]


def subcommand(name: str, args: Args, known: Mapping[bytes, tuple[int, Run]]) -> Run:
    """Return what runs the subcommand, which is the first of `args`. It gets the same arguments.

    `known` has all subcommands of the command `name`. Each has a `count`, as `Command` has. It includes both names.
    Raises `CommandError`.
    """
    count, run = known.get(args[0].upper(), (0, None))
    if args[0].upper() == b"HELP":
        count, run = 2, lambda db, args: helpful(name, [other.decode() for other in known])
    if run is None:
        raise CommandError(f"ERR unknown subcommand '{_shown(args)}'. Try {name} HELP.")
    if len(args) + 1 != count and (count > 0 or len(args) + 1 < -count):
        raise wrong_count(f"{name}|{args[0].decode()}")
    return run


# The commands that make room. A full store still takes them.
_FREEING = {
    "BLMPOP", "BLPOP", "BRPOP", "BZMPOP", "BZPOPMAX", "BZPOPMIN", "DEL", "EXPIRE", "EXPIREAT", "FLUSHALL",
    "FLUSHDB", "GETDEL", "GETEX", "HDEL", "LMPOP", "LPOP", "LREM", "LTRIM", "MOVE", "PERSIST", "PEXPIRE",
    "PEXPIREAT", "RENAME", "RENAMENX", "RPOP", "SMOVE", "SPOP", "SREM", "UNLINK", "XACK", "XAUTOCLAIM", "XCLAIM",
    "XDEL", "XREADGROUP", "XTRIM", "ZMPOP", "ZPOPMAX", "ZPOPMIN", "ZREM", "ZREMRANGEBYLEX", "ZREMRANGEBYRANK",
    "ZREMRANGEBYSCORE", "_EXPIRE", "_FLUSHALL", "_FLUSHDB", "_SWEEP", "_WRITE_AGAIN",
}  # fmt: skip
# The leader cannot look into an upload (`uploads.py`). So its name begins with a mark that says what its commands do.
UPLOAD, UPLOADED = b"_UPLOAD", b"_UPLOADED"
ADDS_NOTHING, ALSO_FREES, ONLY_ADDS = b"-", b"~", b"+"


def frees(args: Args) -> bool:
    """Return whether a command deletes something, or leads to that. Queues are emptied with some of these."""
    if args[0] in (UPLOAD, UPLOADED):
        return len(args) > 1 and args[1].startswith((ADDS_NOTHING, ALSO_FREES))
    return args[0].upper().decode(errors="replace") in _FREEING


def grows(args: Args) -> bool:
    """Return whether a command may add lasting records. If a full store refuses effects, it gets their commands."""
    if args[0] == UPLOADED:
        return len(args) > 1 and not args[1].startswith(ADDS_NOTHING)
    command = COMMANDS.get(args[0].upper())
    return args[0] in (UPLOAD, EFFECTS) or (command is not None and command.writes and not frees(args))
