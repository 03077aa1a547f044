"""EVAL, EVALSHA and SCRIPT."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.gateway.connection import Connection, handler
from kvstore.gateway.contention import ScriptRun
from kvstore.gateway.requests import Command
from kvstore.gateway.runs import NO_SCRIPT, keys_of
from kvstore.gateway.texts import BY_SHA, with_texts
from kvstore.redis.errors import CommandError, wrong_count
from kvstore.redis.reply import error


@handler("EVAL", -3)
@handler("EVAL_RO", -3)
@handler("EVALSHA", -3)
@handler("EVALSHA_RO", -3)
def run_script(connection: Connection, args: Command) -> bytes | None:
    keys, texts = keys_of(args), connection.backend.texts

    def run(commands: Sequence[Command]) -> None:
        database, protocol, until = connection.database, connection.protocol, connection.until
        connection.run_in_sandbox(ScriptRun(database, protocol, commands, keys, connection.answer_at, until))

    name = BY_SHA.get(args[0].upper())
    if name is None:
        texts.remember(args[1])
        run([args])
    elif (text := texts.known(args[1])) is not None:
        run([[name, text, *args[2:]]])
    else:

        async def find() -> bytes | None:
            commands = await with_texts(texts, [args])
            if commands == [args]:
                raise CommandError(NO_SCRIPT)
            run(commands)
            return None

        connection.work(find())
    return None


@handler("SCRIPT", -2, subcommands="EXISTS FLUSH KILL LOAD")
def script(connection: Connection, args: Command) -> bytes | None:
    texts, what = connection.backend.texts, args[1].upper()

    async def load() -> bytes:
        await connection.backend.runner_of(connection.store).check(args[2], connection.until, is_library=False)
        return connection.encode(await texts.load(args[2]))

    async def exist() -> bytes:
        return connection.encode([int(await texts.find(sha) is not None) for sha in args[2:]])

    async def flush() -> bytes:
        await texts.forget_all(connection.store.client)
        return connection.encode("OK")

    if what == b"LOAD" and len(args) == 3:
        connection.work(load())
    elif what == b"EXISTS" and len(args) > 2:
        connection.work(exist())
    elif what == b"FLUSH" and (len(args) == 2 or (len(args) == 3 and args[2].upper() in (b"ASYNC", b"SYNC"))):
        connection.work(flush())
    elif what == b"KILL" and len(args) == 2:
        return error("NOTBUSY No scripts in execution right now.")
    elif what in (b"LOAD", b"EXISTS", b"KILL"):
        raise wrong_count(f"script|{what.decode().lower()}")
    elif what == b"FLUSH":
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    else:
        raise CommandError(f"ERR unknown subcommand '{args[1].decode(errors='replace')}'. Try SCRIPT HELP.")
    return None
