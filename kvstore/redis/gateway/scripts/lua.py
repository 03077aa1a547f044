"""Runs the scripts of EVAL and the functions of FCALL, in Lua 5.1 as Redis has it.

A script sees global variables that it cannot change, and nothing of Python. The files in `lualib/` make them.

**Memory.** If Lua needs more than the limit, the script gets an error. But Lua also needs memory to take a value from
Python, and an error at that moment would end the whole process. So there is either enough room then, or no limit: see
`_ask`, `_start` and `_compile`.
"""

from __future__ import annotations

import logging
import os
import re
import struct
from collections.abc import Callable, Sequence
from hashlib import sha1
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, NoReturn

from cachetools import FIFOCache
from lupa import lua51
from msgspec import Struct

import kvstore.redis.run  # noqa: F401  # it adds the commands
from kvstore.redis.arguments.registry import COMMANDS, Waits
from kvstore.redis.gateway.scripts.libraries import Function, Library
from kvstore.redis.gateway.scripts.lua_values import decoded, encoded, from_lua, to_lua, whole
from kvstore.redis.protocol.errors import CommandError, RequestRefused
from kvstore.redis.protocol.reply import Reply

Call = Callable[[list[bytes]], Reply]

# A script can surely hold half of this: Lua collects its garbage only when there is as much of it as of other things.
_MEMORY_BYTES_MAX = 64 * 1024 * 1024
# The gateway replies to each client within 4.5 s.
_SECONDS_MAX = 4.0
# A library only registers its functions. Redis has the same limit.
_LOAD_SECONDS_MAX = 0.5
# Programs have some tens of scripts. But some write values into the text of a script, so each text is a new one.
_COMPILED_MAX = 500
# More keys and arguments travel as tables.
_ARGUMENTS_MAX = 100
_ARGUMENTS_BYTES_MAX = 1024 * 1024

_FOLDER = Path(__file__).parent / "lualib"
_FLAGS = (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")
_NOT_IN_SCRIPTS = frozenset(
    b"ACL AUTH BGREWRITEAOF BGSAVE BLMOVE BLPOP BRPOP BRPOPLPUSH BZPOPMAX BZPOPMIN CLIENT CLUSTER CONFIG DEBUG DISCARD "
    b"EVAL EVALSHA EVALSHA_RO EVAL_RO EXEC FAILOVER FCALL FCALL_RO FUNCTION HELLO MONITOR MULTI PSUBSCRIBE PSYNC "
    b"PUNSUBSCRIBE QUIT REPLCONF REPLICAOF RESET ROLE SAVE SCRIPT SHUTDOWN SLAVEOF SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE "
    b"SYNC UNSUBSCRIBE UNWATCH WAIT WATCH".split()
)
_LOG_LEVELS = (logging.DEBUG, logging.INFO, logging.INFO, logging.WARNING)

_log = logging.getLogger("kvstore")


class _Script(Struct):
    """A compiled script. `has_flags` is true if it begins with `#!lua`: then it says whether it writes."""

    function: Any
    name: str  # for errors. It is empty for a library
    has_flags: bool
    writes: bool


class Scripts:
    """Lua, for one thread at a time. No script sees anything of the one before.

    While a script runs, `while_busy` is called about every 10 ms. Its exceptions end the script, as with `call`.
    """

    def __init__(self, *, memory_bytes_max: int = _MEMORY_BYTES_MAX, seconds_max: float = _SECONDS_MAX) -> None:
        self._memory_bytes_max = memory_bytes_max
        self._half = memory_bytes_max // 2
        self._seconds_max = seconds_max
        self._call: Call = _nobody
        self.while_busy: Callable[[], None] | None = None
        self._may_write = False
        self._protocol = 2
        self._until = inf
        self._failure: BaseException | None = None  # the reason why the script has to stop
        self._is_over = False  # Lua now ends whatever it runs
        self._commands = {
            spelling: command
            for name, command in COMMANDS.items()
            if name not in _NOT_IN_SCRIPTS and not name.startswith(b"_")
            for spelling in (name, name.lower())
        }
        self._begin()

    def run(
        self, script: bytes, keys: Sequence[bytes], args: Sequence[bytes], call: Call, is_read_only: bool = False
    ) -> Reply:
        """Run a script, and return its reply. An error of the script is a reply as well.

        `call` runs a command. If it raises anything, the script ends, and this raises the same. If the script runs for
        too long, this raises `RequestRefused`.
        """
        try:
            known = self._ready(script)
        except CommandError as error:
            return error
        return self._execute(known, keys, args, call, is_read_only, self._seconds_max)

    def run_function(
        self,
        code: bytes,
        function: Function,
        keys: Sequence[bytes],
        args: Sequence[bytes],
        call: Call,
        is_read_only: bool,
    ) -> Reply:
        """Run a function of the library with this code, as `run` does. Raises `CommandError` if the code is wrong."""
        library = self._ready(code, is_library=True)
        known = _Script(library.function, decoded(function.name), True, b"no-writes" not in function.flags)
        return self._execute(known, keys, [*args, function.name], call, is_read_only, self._seconds_max)

    def check_library(self, code: bytes) -> Library:
        """Return a library with the functions that its code registers. Raises `CommandError`."""
        name = _library_name(code)
        try:
            found: Any = self._execute(self._ready(code, is_library=True), (), (), _nobody, False, _LOAD_SECONDS_MAX)
        except RequestRefused:
            found = CommandError("ERR FUNCTION LOAD timeout")
        if isinstance(found, CommandError):
            raise CommandError(f"ERR Error registering functions: {found.text}")
        if not found:
            raise CommandError("ERR No functions registered")
        functions = [Function(one, about, sorted(set(flags), key=_FLAGS.index)) for one, about, flags in found]
        return Library(name, code, functions)

    def check(self, script: bytes) -> None:
        """Raise `CommandError` if the text is not a script."""
        self._ready(script)

    # --- Lua ----------------------------------------------------------------------------------------------------------

    def _ready(self, script: bytes, is_library: bool = False) -> _Script:
        """Return the compiled script, with enough memory to start it. Raises `CommandError`."""
        if self._used() > self._half:
            self._make_room()
        return self._compiled.get((script, is_library)) or self._compile(script, is_library)

    def _execute(
        self,
        known: _Script,
        keys: Sequence[bytes],
        args: Sequence[bytes],
        call: Call,
        is_read_only: bool,
        limit_s: float,
    ) -> Reply:
        if is_read_only and known.has_flags and known.writes:
            return CommandError("ERR Can not execute a script with write flag using *_ro command.")
        self._call = call
        self._may_write = known.writes and not is_read_only
        self._protocol = 2
        self._until = monotonic() + limit_s
        try:
            result = self._start(known.function, keys, args)
            if self._failure is None:
                return result if type(result) is bytes or type(result) is int else self._reply(known.name, result)
        except lua51.LuaError as error:
            if self._failure is None:
                return _broken(known.name, str(error) or "not enough memory")
        finally:
            self._call, self._until = _nobody, inf
        failure, self._failure = self._failure, None
        if self._is_over:
            self._begin()
        raise failure

    def _begin(self) -> None:
        """Begin with a new Lua, which knows no script yet."""
        self._lua = lua = lua51.LuaRuntime(
            encoding=None,
            max_memory=self._memory_bytes_max,
            unpack_returned_tuples=True,
            register_eval=False,
            register_builtins=False,
            attribute_handlers=(_refuse, _refuse),  # scripts get no objects of Python. This is a second lock
        )
        self._used: Callable[[], int] = lua.get_memory_used
        self._compiled: FIFOCache[tuple[bytes, bool], _Script] = FIFOCache(_COMPILED_MAX)
        self._is_over = False

        def load(name: str, *needs: Any) -> Any:
            return lua.execute((_FOLDER / f"{name}.lua").read_bytes(), *needs, name=b"=[redis]")

        self._dump, unpack = lua.eval(b"string.dump"), lua.eval(b"unpack")
        errors, floats, state = load("errors"), load("floats"), lua.table_from({b"protocol": 2})
        protected, safe = load("guards", errors)
        bit, replies = load("bit", errors), load("replies", state)
        libraries = {
            b"bit": bit,
            b"cjson": load("cjson", errors, state),
            b"cmsgpack": load("cmsgpack", errors, floats, unpack),
            b"coroutine": load("clock", errors, self._is_time_over),
            b"random": load("random", errors, state, int.from_bytes(os.urandom(4), "big")),
            b"redis": load(
                "redis", state, self._ask, self._restrict, _is_command, self._digest, _write_log, self._set_protocol
            ),
            b"struct": load("struct", errors, bit, floats, unpack),
        }
        self._run, self._prepare, visible = load(
            "sandbox", errors, state, protected, safe, lua.table_from(libraries), replies
        )
        self._prepare_library = load("functions", protected, visible, lua.table_from({flag: flag for flag in _FLAGS}))
        self._more = replies.more
        # Nothing of Lua's own global variables is left, and nothing can be done with an object of Python.
        lua.execute(
            b"local all = _G for name in next, all do if name ~= 'getmetatable' then all[name] = nil end end "
            b"getmetatable((...)).__metatable, all.getmetatable = false, nil",
            self._ask,
        )

    def _restrict(self) -> None:
        self._lua.set_max_memory(self._memory_bytes_max)

    def _make_room(self) -> None:
        """Free the memory that the last scripts have left."""
        self._lua.set_max_memory(0)
        self._lua.gccollect()
        self._restrict()
        if self._used() > self._half:
            self._begin()

    def _compile(self, script: bytes, is_library: bool) -> _Script:
        """Return the compiled script, and remember it. Raises `CommandError`."""
        if is_library:
            line_end, has_flags, writes = len(script.partition(b"\n")[0]), False, False
            name, source, kind, prepare = "", b"@user_function", "function", self._prepare_library
        else:
            line_end, has_flags, writes = _flags(script)
            name, source, kind, prepare = _digest(script), b"@user_script", "script (new function)", self._prepare
        code = script[line_end:]
        if code.startswith(b"\x1b"):  # code that was compiled before could do anything. With a space, it is an error
            code = b" " + code
        lua = self._lua
        lua.set_max_memory(0)
        try:
            compiled = lua.compile(code, name=source)
            function = prepare(lua.compile(keep_lines(self._dump(compiled)), name=source))
        except lua51.LuaSyntaxError as error:
            raise CommandError(f"ERR Error compiling {kind}: {decoded(error.args[0])}") from None
        finally:
            self._restrict()
        if self._used() > self._half:
            self._make_room()
            raise CommandError(f"ERR Error compiling {kind}: not enough memory")
        found = self._compiled[script, is_library] = _Script(function, name, has_flags, writes)
        return found

    def _start(self, function: Any, keys: Sequence[bytes], args: Sequence[bytes]) -> Any:
        """Run the function of a script, and return what `run` in `lualib/sandbox.lua` returns."""
        count = len(keys) + len(args)
        if count <= _ARGUMENTS_MAX and sum(map(len, keys)) + sum(map(len, args)) <= _ARGUMENTS_BYTES_MAX:
            return self._run(function, len(keys), *keys, *args)
        self._lua.set_max_memory(0)
        tables = self._lua.table_from(keys), self._lua.table_from(args)
        self._restrict()
        return self._run(function, -1, *tables)

    def _reply(self, name: str, result: Any) -> Reply:
        """Return the reply for what `_start` has returned."""
        if type(result) is not tuple:
            return None if result is None else whole(result)
        has_more, *row = result
        while has_more:
            has_more, *rest = self._more()
            row += rest
        if row[0] is not True or row[1] != b"!":
            return from_lua(row)
        text, source, line = row[2:]
        if source is False:
            return _broken(name, decoded(text))
        where = "" if source is None or not name else f" script: {name}, on {decoded(source)}:{line}."
        return CommandError(decoded(text) + where)

    # --- what scripts call --------------------------------------------------------------------------------------------

    def _ask(self, *args: bytes) -> Any:
        """Run a command for a script. `lualib/redis.lua` says what this returns.

        Lua must not run out of memory while it takes the result. So there has to be much room, or no limit until
        `_restrict`. Nothing is raised here, because the script could catch it.
        """
        try:
            used = self._used()
            is_full = used > self._half
            # One reply may take Lua beyond its limit. Then the next call has to fail.
            reply = self._reply_to(args) if used < self._memory_bytes_max else CommandError("ERR not enough memory")
            if type(reply) is int:
                return reply
            if not is_full:
                if type(reply) is bytes:
                    return reply
                if type(reply) is str:
                    return None, None, reply.encode()
            if reply is None and self._protocol == 2:
                return False
            self._lua.set_max_memory(0)
            value = error = status = None
            if type(reply) is str:
                status = reply.encode()
            elif isinstance(reply, CommandError):
                error = encoded(reply.text)
            else:
                value = to_lua(reply, self._protocol, self._lua.table_from)
            if not is_full:
                self._restrict()
            return value, error, status, is_full
        except BaseException as failure:
            self._failure = self._failure or failure
            self._restrict()
            return None, False

    def _reply_to(self, args: tuple[bytes, ...]) -> Reply:
        """Run a command, unless a script may not. Returns its reply."""
        if self._failure is not None:  # the script has caught the error that was to stop it
            raise self._failure
        command = self._commands.get(args[0]) or self._commands.get(args[0].upper())
        if command is None or not (len(args) == command.count or 0 < -command.count <= len(args)):
            return _refusal(args)
        if command.writes and not self._may_write:
            return CommandError("ERR Write commands are not allowed from read-only scripts.")
        if monotonic() > self._until:
            raise self._too_long()
        if command.waits is not None and command.name.startswith("XREAD") and _has_block(command.waits, args):
            return CommandError(f"ERR {decoded(args[0])} command is not allowed with BLOCK option from scripts")
        return self._call(list(args))

    def _too_long(self) -> RequestRefused:
        return RequestRefused(f"ERR the script ran for more than {self._seconds_max:g} s, and was stopped")

    def _is_time_over(self) -> bool:
        """Return whether Lua has to end the script now."""
        try:
            if self._failure is None and self.while_busy is not None and self._until < inf:
                self.while_busy()
        except BaseException as failure:  # the script could catch it
            self._failure = failure
        if monotonic() > self._until:
            self._failure = self._failure or self._too_long()
        self._is_over = self._failure is not None
        return self._is_over

    def _digest(self, text: bytes) -> bytes | None:
        """Return the SHA-1 of a text, or None if there is too little memory for it."""
        return None if self._used() > self._half else _digest(text).encode()

    def _set_protocol(self, protocol: int) -> None:
        self._protocol = protocol


def _flags(script: bytes) -> tuple[int, bool, bool]:
    """Return where the code of a script begins, whether a line with flags stands before it, and whether it may write.

    Raises `CommandError`.
    """
    if not script.startswith(b"#!"):
        return 0, False, True
    line_end = script.find(b"\n")
    if line_end < 0:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = script[:line_end].split(b" ")
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {decoded(engine)}")
    flags: list[bytes] = []
    for option in filter(None, options):
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {decoded(option)}")
        flags += filter(None, option.removeprefix(b"flags=").split(b","))
    for flag in flags:
        if flag not in _FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {decoded(flag)}")
    return line_end, True, b"no-writes" not in flags


def _library_name(code: bytes) -> bytes:
    """Return the name in the first line of a library, such as `#!lua name=shop`. Raises `CommandError`."""
    if not code.startswith(b"#!"):
        raise CommandError("ERR Missing library metadata")
    if b"\n" not in code:
        raise CommandError("ERR Invalid library metadata")
    engine, *options = code.partition(b"\n")[0].split()
    name = None
    for option in options:
        if option[:5].lower() != b"name=":
            raise CommandError(f"ERR Invalid metadata value given: {decoded(option)}")
        if name is not None:
            raise CommandError("ERR Invalid metadata value, name argument was given multiple times")
        name = option[5:].strip(b"\"'")
    if name is None:
        raise CommandError("ERR Library name was not given")
    if not re.fullmatch(rb"\w+", name):
        raise CommandError(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one "
            "character long"
        )
    if engine.lower() != b"#!lua":
        raise CommandError(f"ERR Engine '{decoded(engine[2:])}' not found")
    return name


def _has_block(waits: Waits, args: tuple[bytes, ...]) -> bool:
    try:
        return waits(args) is not None
    except CommandError:  # the command returns the same error
        return False


def _refusal(args: tuple[bytes, ...]) -> CommandError:
    """Return the error for a command that scripts cannot call, or not with these arguments."""
    name = args[0].upper()
    command = None if name.startswith(b"_") else COMMANDS.get(name)
    if command is not None and not command.takes(args):
        return CommandError("ERR Wrong number of args calling Redis command from script")
    if name in _NOT_IN_SCRIPTS:
        return CommandError("ERR This Redis command is not allowed from script")
    return CommandError("ERR Unknown Redis command called from script")


def _broken(name: str, text: str) -> CommandError:
    """Return the error for a script that has ended without an error of its own."""
    return CommandError(f"ERR Error running script {name}, {text[:100]}" if name else f"ERR {text[:100]}")


def _digest(text: bytes) -> str:
    return sha1(text, usedforsecurity=False).hexdigest()


def _is_command(name: bytes) -> bool:
    return not name.startswith(b"_") and (name.upper() in COMMANDS or name.upper() in _NOT_IN_SCRIPTS)


def _write_log(level: int, text: bytes) -> None:
    _log.log(_LOG_LEVELS[level], "script: %r", text.decode(errors="replace"))


def _nobody(args: list[bytes]) -> NoReturn:
    raise RuntimeError("no script runs")


def _refuse(*args: object) -> NoReturn:
    raise AttributeError("not for scripts")


# --- compiled code is changed, so that errors can name the line of a script -------------------------------------------
# For `return redis.call(...)`, Lua replaces the running function by the called one. In Redis the called one is written
# in C, and Lua keeps the line of the call. Here it is written in Lua, and the line would be lost. So these calls become
# ordinary ones. The price: a script that calls itself in this way can do so some 20,000 times deep, and not for ever.

_HEADER_BYTES = 12
_OPCODE = 0x3F  # its bits in an instruction
_CALL, _TAIL_CALL = 28, 29
_NIL, _BOOLEAN, _NUMBER = 0, 1, 3  # types of constants. The other one is a string
_INT = struct.Struct("@i")
_SIZE = struct.Struct("@N")


def keep_lines(code: bytes) -> bytes:
    """Return what `string.dump` has returned, with ordinary calls instead of tail calls."""
    changed = bytearray(code)
    _function(changed, _HEADER_BYTES)
    return bytes(changed)


def _function(code: bytearray, at: int) -> int:
    """Change the function that begins at a place. Returns the place after it."""
    at = _string(code, at) + 2 * _INT.size + 4  # its source, its lines, and four small numbers
    count, at = _count(code, at)
    for place in range(at, at + _INT.size * count, _INT.size):
        (instruction,) = _INT.unpack_from(code, place)
        if instruction & _OPCODE == _TAIL_CALL:
            _INT.pack_into(code, place, instruction & ~_OPCODE | _CALL)
    count, at = _count(code, at + _INT.size * count)
    for _ in range(count):
        kind = code[at]
        at += 1
        if kind == _BOOLEAN:
            at += 1
        elif kind == _NUMBER:
            at += 8
        elif kind != _NIL:
            at = _string(code, at)
    count, at = _count(code, at)
    for _ in range(count):
        at = _function(code, at)
    count, at = _count(code, at)
    count, at = _count(code, at + _INT.size * count)  # the line of each instruction
    for _ in range(count):
        at = _string(code, at) + 2 * _INT.size  # local variables
    count, at = _count(code, at)
    for _ in range(count):
        at = _string(code, at)  # variables of outer functions
    return at


def _count(code: bytearray, at: int) -> tuple[int, int]:
    return _INT.unpack_from(code, at)[0], at + _INT.size


def _string(code: bytearray, at: int) -> int:
    """Return the place after a string."""
    return at + _SIZE.size + int(_SIZE.unpack_from(code, at)[0])
