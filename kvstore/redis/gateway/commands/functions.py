"""FUNCTION, FCALL and FCALL_RO. `Libraries` stores the code, and `Runner` runs a function like a script."""

from __future__ import annotations

from contextlib import suppress

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.matching import fitting
from kvstore.redis.gateway.cluster.store import error_reply
from kvstore.redis.gateway.commands.scripts import run_code
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.rights import Right
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.libraries import Library, packed, unpacked
from kvstore.redis.gateway.scripts.lua_values import decoded
from kvstore.redis.gateway.scripts.runs import keys_of
from kvstore.redis.protocol.errors import CommandError, wrong_count
from kvstore.redis.protocol.reply import Members, Reply


@handler("FCALL", -3, Right.REDIS)
@handler("FCALL_RO", -3, Right.REDIS)
def call_function(connection: Connection, args: Command) -> None:
    keys: Command = []
    with suppress(CommandError):  # the sandbox reports this error after looking up the function
        keys = list(keys_of(args))
    run_code(connection, args, keys)


@handler("FUNCTION", -2, dict.fromkeys(b"DELETE DUMP FLUSH KILL LIST LOAD RESTORE STATS".split(), Right.REDIS))
def function(connection: Connection, args: Command) -> None:
    async def run() -> bytes:
        try:
            return connection.encode(await _run(connection, args))
        except KvError as failure:
            return connection.told(error_reply(failure))

    connection.work(run())


async def _run(connection: Connection, args: Command) -> Reply:
    stored, store, until = connection.backend.libraries, connection.store, connection.until
    subcommand = args[1].decode()
    match [args[1].upper(), *args[2:]]:
        case [b"LOAD", *options, code]:
            for option in options:
                if option.upper() != b"REPLACE":
                    raise CommandError(f"ERR Unknown option given: {decoded(option)}")
            library = await _checked(connection, code)
            await stored.change(store, lambda old: _with(old, [library], replaces=bool(options), quote="'"), until)
            return library.name
        case [b"DELETE", name]:
            await stored.change(store, lambda old: _without(old, name), until)
        case [b"FLUSH"] | [b"FLUSH", _]:
            if len(args) == 3 and args[2].upper() not in (b"SYNC", b"ASYNC"):
                raise CommandError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            await stored.replace(store, [], until)
        case [b"RESTORE", payload] | [b"RESTORE", payload, _]:
            await _restore(connection, payload, args[3].upper() if len(args) == 4 else b"APPEND")
        case [b"DUMP"]:
            _, libraries = await stored.read(until)
            return packed(libraries)
        case [b"LIST", *options]:
            _, libraries = await stored.read(until)
            return _listed(libraries, options)
        case [b"STATS"]:
            _, libraries = await stored.read(until)
            count = sum(len(library.functions) for library in libraries)
            counts = {b"libraries_count": len(libraries), b"functions_count": count}
            return {b"running_script": None, b"engines": {b"LUA": counts}}
        case [b"KILL"]:
            raise CommandError("NOTBUSY No scripts in execution right now.")
        case [b"FLUSH" | b"RESTORE", _, *_]:
            raise CommandError(
                f"ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try FUNCTION HELP."
            )
        case _:
            raise wrong_count(f"function|{subcommand}")
    return "OK"


async def _checked(connection: Connection, code: bytes) -> Library:
    library = await connection.backend.runner_of(connection.store).check(code, connection.until, is_library=True)
    assert library is not None
    return library


async def _restore(connection: Connection, payload: bytes, policy: bytes) -> None:
    backend, store, until = connection.backend, connection.store, connection.until
    if policy not in (b"FLUSH", b"APPEND", b"REPLACE"):
        raise CommandError("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
    try:
        dumped = unpacked(payload)
    except ValueError:
        raise CommandError("ERR DUMP payload version or checksum are wrong") from None
    new = [await _checked(connection, library.code) for library in dumped]
    if policy == b"FLUSH":
        await backend.libraries.replace(store, _with([], new, replaces=False), until)
    else:
        await backend.libraries.change(store, lambda old: _with(old, new, replaces=policy == b"REPLACE"), until)


def _with(old: list[Library], new: list[Library], *, replaces: bool, quote: str = "") -> list[Library]:
    """Merge `new` into `old`. Raises `CommandError` on a name clash, unless `replaces` is true.

    `quote` surrounds the library name in the error message.
    """
    by_name = {library.name: library for library in old}
    for library in new:
        if by_name.pop(library.name, None) is not None and not replaces:
            raise CommandError(f"ERR Library {quote}{decoded(library.name)}{quote} already exists")
        by_name[library.name] = library
    return list(by_name.values())


def _without(old: list[Library], name: bytes) -> list[Library]:
    kept = [library for library in old if library.name != name]
    if len(kept) == len(old):
        raise CommandError("ERR Library not found")
    return kept


def _listed(libraries: list[Library], options: list[bytes]) -> Reply:
    with_code, wanted, rest = False, None, iter(options)
    for option in rest:
        if option.upper() == b"WITHCODE" and not with_code:
            with_code = True
        elif option.upper() != b"LIBRARYNAME" or wanted is not None:
            raise CommandError(f"ERR Unknown argument {decoded(option)}")
        elif (wanted := next(rest, None)) is None:
            raise CommandError("ERR library name argument was not given")
    names = fitting([b"*" if wanted is None else wanted.lower()], [library.name.lower() for library in libraries])
    return [_described(library, with_code) for library in libraries if library.name.lower() in names]


def _described(library: Library, with_code: bool) -> Reply:
    functions = [
        {b"name": one.name, b"description": one.description, b"flags": Members(one.flags)} for one in library.functions
    ]
    about = {b"library_name": library.name, b"engine": b"LUA", b"functions": functions}
    return {**about, b"library_code": library.code} if with_code else about
