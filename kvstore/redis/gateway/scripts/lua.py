"""A Redis-compatible Lua 5.1 runtime for EVAL scripts and FCALL functions.

Scripts see only the read-only globals defined in `lualib/`, and have no access to Python.

**Memory.** A script that exceeds the limit gets an error. However, Lua also allocates when it receives a value from
Python, and a failure at that point would crash the process. Values are therefore passed only with ample headroom or
with the limit lifted: see `_redis_call`, `_invoke` and `_compile`.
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

import kvstore.redis.run  # noqa: F401  # registers the commands
from kvstore.redis.arguments.registry import COMMANDS, TimeoutParser
from kvstore.redis.gateway.scripts.libraries import Function, Library
from kvstore.redis.gateway.scripts.lua_values import from_lua, to_bytes, to_int64, to_lua, to_str
from kvstore.redis.protocol.errors import CommandError, RequestRefused
from kvstore.redis.protocol.reply import Reply

Call = Callable[[list[bytes]], Reply]

# A script can rely on half of this, because Lua collects garbage only once the heap has doubled.
_MEMORY_BYTES_MAX = 64 * 1024 * 1024
# Below the 4.5 s within which the gateway must reply to a client.
_TIME_LIMIT_S = 4.0
# Loading a library only registers its functions. Redis has the same limit.
_LOAD_TIME_LIMIT_S = 0.5
# Applications typically have a few dozen scripts, but some interpolate values, which makes every script unique.
_COMPILED_SCRIPTS_MAX = 500
# Beyond these limits, keys and arguments are passed as tables.
_ARGUMENTS_MAX = 100
_ARGUMENTS_BYTES_MAX = 1024 * 1024

_LUALIB_DIR = Path(__file__).parent / "lualib"
_FLAGS = (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")
_FORBIDDEN_COMMANDS = frozenset(
    b"ACL AUTH BGREWRITEAOF BGSAVE BLMOVE BLPOP BRPOP BRPOPLPUSH BZPOPMAX BZPOPMIN CLIENT CLUSTER CONFIG DEBUG DISCARD "
    b"EVAL EVALSHA EVALSHA_RO EVAL_RO EXEC FAILOVER FCALL FCALL_RO FUNCTION HELLO MONITOR MULTI PSUBSCRIBE PSYNC "
    b"PUNSUBSCRIBE QUIT REPLCONF REPLICAOF RESET ROLE SAVE SCRIPT SHUTDOWN SLAVEOF SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE "
    b"SYNC UNSUBSCRIBE UNWATCH WAIT WATCH".split()
)
_LOG_LEVELS = (logging.DEBUG, logging.INFO, logging.INFO, logging.WARNING)

_log = logging.getLogger("kvstore")


class _Script(Struct):
    """A compiled script. `has_flags` is true if it starts with a `#!lua` line, which declares whether it writes."""

    function: Any
    name: str  # used in error messages; empty for a library
    has_flags: bool
    writes: bool


class ScriptEngine:
    """A Lua interpreter that isolates each script from the previous one. Not thread-safe.

    While a script runs, `on_tick` is called about every 10 ms. If it raises, the script is aborted and the exception
    propagates.
    """

    def __init__(self, *, memory_bytes_max: int = _MEMORY_BYTES_MAX, time_limit_s: float = _TIME_LIMIT_S) -> None:
        self._memory_bytes_max = memory_bytes_max
        self._soft_limit_bytes = memory_bytes_max // 2
        self._time_limit_s = time_limit_s
        self._call: Call = _no_active_script
        self.on_tick: Callable[[], None] | None = None
        self._may_write = False
        self._protocol = 2
        self._deadline = inf
        self._failure: BaseException | None = None  # the exception that aborts the current script
        self._is_aborted = False  # once set, the runtime aborts any code and must be replaced
        self._commands = {
            spelling: command
            for name, command in COMMANDS.items()
            if name not in _FORBIDDEN_COMMANDS and not name.startswith(b"_")
            for spelling in (name, name.lower())
        }
        self._reset_runtime()

    def run(
        self, script: bytes, keys: Sequence[bytes], args: Sequence[bytes], call: Call, is_read_only: bool = False
    ) -> Reply:
        """Run a script and return its reply. Script errors are returned rather than raised.

        `call` runs a Redis command. If it raises, the script is aborted and the exception propagates. Raises
        `RequestRefused` on timeout.
        """
        try:
            compiled = self._get_compiled(script)
        except CommandError as error:
            return error
        return self._execute(compiled, keys, args, call, is_read_only, self._time_limit_s)

    def run_function(
        self,
        code: bytes,
        function: Function,
        keys: Sequence[bytes],
        args: Sequence[bytes],
        call: Call,
        is_read_only: bool,
    ) -> Reply:
        """Run a function from the library `code`, like `run`. Raises `CommandError` if the code is invalid."""
        library = self._get_compiled(code, is_library=True)
        compiled = _Script(library.function, to_str(function.name), True, b"no-writes" not in function.flags)
        return self._execute(compiled, keys, [*args, function.name], call, is_read_only, self._time_limit_s)

    def check_library(self, code: bytes) -> Library:
        """Load a library and return it with the functions that it registers. Raises `CommandError`."""
        name = _library_name(code)
        try:
            result: Any = self._execute(
                self._get_compiled(code, is_library=True), (), (), _no_active_script, False, _LOAD_TIME_LIMIT_S
            )
        except RequestRefused:
            result = CommandError("ERR FUNCTION LOAD timeout")
        if isinstance(result, CommandError):
            raise CommandError(f"ERR Error registering functions: {result.text}")
        if not result:
            raise CommandError("ERR No functions registered")
        functions = [
            Function(function_name, description, sorted(set(flags), key=_FLAGS.index))
            for function_name, description, flags in result
        ]
        return Library(name, code, functions)

    def check(self, script: bytes) -> None:
        """Raise `CommandError` if the script does not compile."""
        self._get_compiled(script)

    # --- Lua ----------------------------------------------------------------------------------------------------------

    def _get_compiled(self, script: bytes, is_library: bool = False) -> _Script:
        """Return the compiled script, first freeing enough memory to start it. Raises `CommandError`."""
        if self._memory_used() > self._soft_limit_bytes:
            self._free_memory()
        return self._compiled.get((script, is_library)) or self._compile(script, is_library)

    def _execute(
        self,
        compiled: _Script,
        keys: Sequence[bytes],
        args: Sequence[bytes],
        call: Call,
        is_read_only: bool,
        limit_s: float,
    ) -> Reply:
        if is_read_only and compiled.has_flags and compiled.writes:
            return CommandError("ERR Can not execute a script with write flag using *_ro command.")
        self._call = call
        self._may_write = compiled.writes and not is_read_only
        self._protocol = 2
        self._deadline = monotonic() + limit_s
        try:
            result = self._invoke(compiled.function, keys, args)
            if self._failure is None:
                return result if type(result) is bytes or type(result) is int else self._to_reply(compiled.name, result)
        except lua51.LuaError as error:
            if self._failure is None:
                return _runtime_error(compiled.name, str(error) or "not enough memory")
        finally:
            self._call = _no_active_script
            self._deadline = inf
        failure, self._failure = self._failure, None
        if self._is_aborted:
            self._reset_runtime()
        raise failure

    def _reset_runtime(self) -> None:
        self._lua = lua = lua51.LuaRuntime(
            encoding=None,
            max_memory=self._memory_bytes_max,
            unpack_returned_tuples=True,
            register_eval=False,
            register_builtins=False,
            attribute_handlers=(_deny_access, _deny_access),  # defence in depth: scripts never see Python objects
        )
        self._memory_used: Callable[[], int] = lua.get_memory_used
        self._compiled: FIFOCache[tuple[bytes, bool], _Script] = FIFOCache(_COMPILED_SCRIPTS_MAX)
        self._is_aborted = False

        def load(name: str, *dependencies: Any) -> Any:
            return lua.execute((_LUALIB_DIR / f"{name}.lua").read_bytes(), *dependencies, name=b"=[redis]")

        self._dump, unpack = lua.eval(b"string.dump"), lua.eval(b"unpack")
        errors = load("errors")
        floats = load("floats")
        state = lua.table_from({b"protocol": 2})
        read_only, safe = load("guards", errors)
        bit = load("bit", errors)
        replies = load("replies", state)
        libraries = {
            b"bit": bit,
            b"cjson": load("cjson", errors, state),
            b"cmsgpack": load("cmsgpack", errors, floats, unpack),
            b"coroutine": load("clock", errors, self._should_abort),
            b"random": load("random", errors, state, int.from_bytes(os.urandom(4), "big")),
            b"redis": load(
                "redis",
                state,
                self._redis_call,
                self._restore_memory_limit,
                _is_command,
                self._digest,
                _write_log,
                self._set_protocol,
            ),
            b"struct": load("struct", errors, bit, floats, unpack),
        }
        self._run, self._prepare, environment = load(
            "sandbox", errors, state, read_only, safe, lua.table_from(libraries), replies
        )
        self._prepare_library = load(
            "functions", read_only, environment, lua.table_from({flag: flag for flag in _FLAGS})
        )
        self._next_chunk = replies.more
        # Remove Lua's real globals and lock the metatable of Python objects.
        lua.execute(
            b"local all = _G for name in next, all do if name ~= 'getmetatable' then all[name] = nil end end "
            b"getmetatable((...)).__metatable, all.getmetatable = false, nil",
            self._redis_call,
        )

    def _restore_memory_limit(self) -> None:
        self._lua.set_max_memory(self._memory_bytes_max)

    def _free_memory(self) -> None:
        self._lua.set_max_memory(0)
        self._lua.gccollect()
        self._restore_memory_limit()
        if self._memory_used() > self._soft_limit_bytes:
            self._reset_runtime()

    def _compile(self, script: bytes, is_library: bool) -> _Script:
        if is_library:
            line_end = len(script.partition(b"\n")[0])
            has_flags = False
            writes = False
            name = ""
            source = b"@user_function"
            kind = "function"
            prepare = self._prepare_library
        else:
            line_end, has_flags, writes = _parse_shebang(script)
            name = _digest(script)
            source = b"@user_script"
            kind = "script (new function)"
            prepare = self._prepare
        code = script[line_end:]
        if code.startswith(b"\x1b"):  # bytecode could escape the sandbox; a space makes it a syntax error
            code = b" " + code
        lua = self._lua
        lua.set_max_memory(0)
        try:
            compiled = lua.compile(code, name=source)
            function = prepare(lua.compile(remove_tail_calls(self._dump(compiled)), name=source))
        except lua51.LuaSyntaxError as error:
            raise CommandError(f"ERR Error compiling {kind}: {to_str(error.args[0])}") from None
        finally:
            self._restore_memory_limit()
        if self._memory_used() > self._soft_limit_bytes:
            self._free_memory()
            raise CommandError(f"ERR Error compiling {kind}: not enough memory")
        entry = self._compiled[script, is_library] = _Script(function, name, has_flags, writes)
        return entry

    def _invoke(self, function: Any, keys: Sequence[bytes], args: Sequence[bytes]) -> Any:
        """Call a compiled script through `run` in `lualib/sandbox.lua`, and return the raw result."""
        count = len(keys) + len(args)
        if count <= _ARGUMENTS_MAX and sum(map(len, keys)) + sum(map(len, args)) <= _ARGUMENTS_BYTES_MAX:
            return self._run(function, len(keys), *keys, *args)
        self._lua.set_max_memory(0)
        tables = self._lua.table_from(keys), self._lua.table_from(args)
        self._restore_memory_limit()
        return self._run(function, -1, *tables)

    def _to_reply(self, name: str, result: Any) -> Reply:
        if type(result) is not tuple:
            return None if result is None else to_int64(result)
        has_more, *values = result
        while has_more:
            has_more, *rest = self._next_chunk()
            values += rest
        if values[0] is not True or values[1] != b"!":
            return from_lua(values)
        text, source, line = values[2:]
        if source is False:
            return _runtime_error(name, to_str(text))
        location = "" if source is None or not name else f" script: {name}, on {to_str(source)}:{line}."
        return CommandError(to_str(text) + location)

    # --- callbacks from Lua -------------------------------------------------------------------------------------------

    def _redis_call(self, *args: bytes) -> Any:
        """Run a command for a script. The return values are described in `lualib/redis.lua`.

        Lua must not run out of memory while receiving the result, so when memory is low, the limit stays lifted until
        Lua calls `_restore_memory_limit`. This method never raises, because the script could catch the exception.
        """
        try:
            used_bytes = self._memory_used()
            is_memory_low = used_bytes > self._soft_limit_bytes
            # A reply may push Lua over its limit, in which case the next call must fail.
            reply = (
                self._run_command(args)
                if used_bytes < self._memory_bytes_max
                else CommandError("ERR not enough memory")
            )
            if type(reply) is int:
                return reply
            if not is_memory_low:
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
                error = to_bytes(reply.text)
            else:
                value = to_lua(reply, self._protocol, self._lua.table_from)
            if not is_memory_low:
                self._restore_memory_limit()
            return value, error, status, is_memory_low
        except BaseException as failure:
            self._failure = self._failure or failure
            self._restore_memory_limit()
            return None, False

    def _run_command(self, args: tuple[bytes, ...]) -> Reply:
        if self._failure is not None:  # the script caught the error that should have aborted it
            raise self._failure
        command = self._commands.get(args[0]) or self._commands.get(args[0].upper())
        if command is None or not (len(args) == command.arity or 0 < -command.arity <= len(args)):
            return _invalid_call_error(args)
        if command.writes and not self._may_write:
            return CommandError("ERR Write commands are not allowed from read-only scripts.")
        if monotonic() > self._deadline:
            raise self._timeout_error()
        if (
            command.timeout_parser is not None
            and command.name.startswith("XREAD")
            and _has_block_option(command.timeout_parser, args)
        ):
            return CommandError(f"ERR {to_str(args[0])} command is not allowed with BLOCK option from scripts")
        return self._call(list(args))

    def _timeout_error(self) -> RequestRefused:
        return RequestRefused(f"ERR the script ran for more than {self._time_limit_s:g} s and was stopped")

    def _should_abort(self) -> bool:
        try:
            if self._failure is None and self.on_tick is not None and self._deadline < inf:
                self.on_tick()
        except BaseException as failure:  # must not propagate into Lua, where the script could catch it
            self._failure = failure
        if monotonic() > self._deadline:
            self._failure = self._failure or self._timeout_error()
        self._is_aborted = self._failure is not None
        return self._is_aborted

    def _digest(self, text: bytes) -> bytes | None:
        return None if self._memory_used() > self._soft_limit_bytes else _digest(text).encode()

    def _set_protocol(self, protocol: int) -> None:
        self._protocol = protocol


def _parse_shebang(script: bytes) -> tuple[int, bool, bool]:
    """Return the offset of the script's body, whether it has a shebang, and whether it may write."""
    if not script.startswith(b"#!"):
        return 0, False, True
    line_end = script.find(b"\n")
    if line_end < 0:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = script[:line_end].split(b" ")
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {to_str(engine)}")
    flags: list[bytes] = []
    for option in filter(None, options):
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {to_str(option)}")
        flags += filter(None, option.removeprefix(b"flags=").split(b","))
    for flag in flags:
        if flag not in _FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {to_str(flag)}")
    return line_end, True, b"no-writes" not in flags


def _library_name(code: bytes) -> bytes:
    """Parse the library name from a shebang such as `#!lua name=shop`. Raises `CommandError`."""
    if not code.startswith(b"#!"):
        raise CommandError("ERR Missing library metadata")
    if b"\n" not in code:
        raise CommandError("ERR Invalid library metadata")
    engine, *options = code.partition(b"\n")[0].split()
    name = None
    for option in options:
        if option[:5].lower() != b"name=":
            raise CommandError(f"ERR Invalid metadata value given: {to_str(option)}")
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
        raise CommandError(f"ERR Engine '{to_str(engine[2:])}' not found")
    return name


def _has_block_option(parse_timeout: TimeoutParser, args: tuple[bytes, ...]) -> bool:
    try:
        return parse_timeout(args) is not None
    except CommandError:  # the command itself reports this error
        return False


def _invalid_call_error(args: tuple[bytes, ...]) -> CommandError:
    name = args[0].upper()
    command = None if name.startswith(b"_") else COMMANDS.get(name)
    if command is not None and not command.accepts(args):
        return CommandError("ERR Wrong number of args calling Redis command from script")
    if name in _FORBIDDEN_COMMANDS:
        return CommandError("ERR This Redis command is not allowed from script")
    return CommandError("ERR Unknown Redis command called from script")


def _runtime_error(name: str, text: str) -> CommandError:
    """Return the error for a failure of Lua itself, such as running out of memory."""
    return CommandError(f"ERR Error running script {name}, {text[:100]}" if name else f"ERR {text[:100]}")


def _digest(text: bytes) -> str:
    return sha1(text, usedforsecurity=False).hexdigest()


def _is_command(name: bytes) -> bool:
    return not name.startswith(b"_") and (name.upper() in COMMANDS or name.upper() in _FORBIDDEN_COMMANDS)


def _write_log(level: int, text: bytes) -> None:
    _log.log(_LOG_LEVELS[level], "script: %r", text.decode(errors="replace"))


def _no_active_script(args: list[bytes]) -> NoReturn:
    raise RuntimeError("no script is running")


def _deny_access(*args: object) -> NoReturn:
    raise AttributeError("scripts cannot access Python attributes")


# --- bytecode patching ------------------------------------------------------------------------------------------------
# `return redis.call(...)` is a tail call. In Redis the callee is a C function, so Lua keeps the caller's frame and
# errors can report its line. Here the callee is written in Lua and the frame would be lost, so tail calls are rewritten
# as ordinary calls. As a result, tail recursion is limited to a depth of about 20,000.

_HEADER_BYTES = 12
_OPCODE_MASK = 0x3F
_CALL = 28
_TAIL_CALL = 29
_NIL, _BOOLEAN, _NUMBER = 0, 1, 3  # constant types; any other constant is a string
_INT = struct.Struct("@i")
_SIZE = struct.Struct("@N")


def remove_tail_calls(code: bytes) -> bytes:
    """Replace the tail calls in `string.dump` output with ordinary calls."""
    patched = bytearray(code)
    _patch_function(patched, _HEADER_BYTES)
    return bytes(patched)


def _patch_function(code: bytearray, offset: int) -> int:
    """Patch the function at `offset` in place, and return its end offset."""
    offset = _skip_string(code, offset) + 2 * _INT.size + 4  # source name, line range and four one-byte fields
    count, offset = _read_count(code, offset)
    for position in range(offset, offset + _INT.size * count, _INT.size):
        (instruction,) = _INT.unpack_from(code, position)
        if instruction & _OPCODE_MASK == _TAIL_CALL:
            _INT.pack_into(code, position, instruction & ~_OPCODE_MASK | _CALL)
    count, offset = _read_count(code, offset + _INT.size * count)
    for _ in range(count):
        kind = code[offset]
        offset += 1
        if kind == _BOOLEAN:
            offset += 1
        elif kind == _NUMBER:
            offset += 8
        elif kind != _NIL:
            offset = _skip_string(code, offset)
    count, offset = _read_count(code, offset)
    for _ in range(count):
        offset = _patch_function(code, offset)
    count, offset = _read_count(code, offset)
    count, offset = _read_count(code, offset + _INT.size * count)  # line numbers
    for _ in range(count):
        offset = _skip_string(code, offset) + 2 * _INT.size  # local variables
    count, offset = _read_count(code, offset)
    for _ in range(count):
        offset = _skip_string(code, offset)  # upvalue names
    return offset


def _read_count(code: bytearray, offset: int) -> tuple[int, int]:
    return _INT.unpack_from(code, offset)[0], offset + _INT.size


def _skip_string(code: bytearray, offset: int) -> int:
    return offset + _SIZE.size + int(_SIZE.unpack_from(code, offset)[0])
