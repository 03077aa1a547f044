"""FUNCTION, FCALL and FCALL_RO. `Libraries` stores the code, and `Runner` runs a function like a script."""

from __future__ import annotations

from contextlib import suppress

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.matching import matching_names
from kvstore.redis.gateway.cluster.store import error_reply
from kvstore.redis.gateway.commands.scripts import run_code
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.libraries import Library, pack_libraries, unpack_libraries
from kvstore.redis.gateway.scripts.lua_values import to_str
from kvstore.redis.gateway.scripts.runs import declared_keys
from kvstore.redis.protocol.errors import CommandError, wrong_arity
from kvstore.redis.protocol.reply import Members, Reply


@handler("FCALL", -3, Permission.REDIS)
@handler("FCALL_RO", -3, Permission.REDIS)
def call_function(connection: Connection, args: Command) -> None:
    keys: Command = []
    with suppress(CommandError):  # the sandbox reports this error after looking up the function
        keys = list(declared_keys(args))
    run_code(connection, args, keys)


@handler("FUNCTION", -2, dict.fromkeys(b"DELETE DUMP FLUSH KILL LIST LOAD RESTORE STATS".split(), Permission.REDIS))
def function(connection: Connection, args: Command) -> None:
    async def run() -> bytes:
        try:
            return connection.encode(await _run(connection, args))
        except KvError as failure:
            return connection.client_error(error_reply(failure))

    connection.run_async(run())


async def _run(connection: Connection, args: Command) -> Reply:
    registry = connection.backend.libraries
    store = connection.store
    deadline = connection.deadline
    subcommand = args[1].decode()
    match [args[1].upper(), *args[2:]]:
        case [b"LOAD", *options, code]:
            for option in options:
                if option.upper() != b"REPLACE":
                    raise CommandError(f"ERR Unknown option given: {to_str(option)}")
            library = await _compile_library(connection, code)
            await registry.update(
                store, lambda old: _merge_libraries(old, [library], overwrite=bool(options), quote="'"), deadline
            )
            return library.name
        case [b"DELETE", name]:
            await registry.update(store, lambda old: _remove_library(old, name), deadline)
        case [b"FLUSH"] | [b"FLUSH", _]:
            if len(args) == 3 and args[2].upper() not in (b"SYNC", b"ASYNC"):
                raise CommandError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            await registry.replace(store, [], deadline)
        case [b"RESTORE", payload] | [b"RESTORE", payload, _]:
            await _restore(connection, payload, args[3].upper() if len(args) == 4 else b"APPEND")
        case [b"DUMP"]:
            _, libraries = await registry.read(deadline)
            return pack_libraries(libraries)
        case [b"LIST", *options]:
            _, libraries = await registry.read(deadline)
            return _list_libraries(libraries, options)
        case [b"STATS"]:
            _, libraries = await registry.read(deadline)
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
            raise wrong_arity(f"function|{subcommand}")
    return "OK"


async def _compile_library(connection: Connection, code: bytes) -> Library:
    library = await connection.backend.runner_for(connection.store).check(code, connection.deadline, is_library=True)
    assert library is not None
    return library


async def _restore(connection: Connection, payload: bytes, policy: bytes) -> None:
    backend = connection.backend
    store = connection.store
    deadline = connection.deadline
    if policy not in (b"FLUSH", b"APPEND", b"REPLACE"):
        raise CommandError("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
    try:
        dumped_libraries = unpack_libraries(payload)
    except ValueError:
        raise CommandError("ERR DUMP payload version or checksum are wrong") from None
    libraries = [await _compile_library(connection, library.code) for library in dumped_libraries]
    if policy == b"FLUSH":
        await backend.libraries.replace(store, _merge_libraries([], libraries, overwrite=False), deadline)
    else:
        await backend.libraries.update(
            store, lambda old: _merge_libraries(old, libraries, overwrite=policy == b"REPLACE"), deadline
        )


def _merge_libraries(old: list[Library], new: list[Library], *, overwrite: bool, quote: str = "") -> list[Library]:
    by_name = {library.name: library for library in old}
    for library in new:
        if by_name.pop(library.name, None) is not None and not overwrite:
            raise CommandError(f"ERR Library {quote}{to_str(library.name)}{quote} already exists")
        by_name[library.name] = library
    return list(by_name.values())


def _remove_library(old: list[Library], name: bytes) -> list[Library]:
    remaining = [library for library in old if library.name != name]
    if len(remaining) == len(old):
        raise CommandError("ERR Library not found")
    return remaining


def _list_libraries(libraries: list[Library], options: list[bytes]) -> Reply:
    with_code = False
    name_pattern = None
    rest = iter(options)
    for option in rest:
        if option.upper() == b"WITHCODE" and not with_code:
            with_code = True
        elif option.upper() != b"LIBRARYNAME" or name_pattern is not None:
            raise CommandError(f"ERR Unknown argument {to_str(option)}")
        elif (name_pattern := next(rest, None)) is None:
            raise CommandError("ERR library name argument was not given")
    names = matching_names(
        [b"*" if name_pattern is None else name_pattern.lower()], [library.name.lower() for library in libraries]
    )
    return [_describe_library(library, with_code) for library in libraries if library.name.lower() in names]


def _describe_library(library: Library, with_code: bool) -> Reply:
    functions = [
        {b"name": function.name, b"description": function.description, b"flags": Members(function.flags)}
        for function in library.functions
    ]
    description = {b"library_name": library.name, b"engine": b"LUA", b"functions": functions}
    return {**description, b"library_code": library.code} if with_code else description
