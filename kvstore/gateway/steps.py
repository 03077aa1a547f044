"""Runs scripts, and other commands that need more than one request to the store, such as KEYS in a large database.

The commands run here, in a thread, on a copy of the records (`copy.py`). Then one request carries the commands that
write to the store, with the revisions of all keys that were read. If one of these keys has changed, everything runs
again on a new copy. So a script takes effect as a whole, at one moment, as in Redis.

Jobs that wait together run one after the other on the same copy, and take effect together. So many clients that run
scripts on the same key do not hinder each other, as long as they use the same gateway.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import hiredis
from msgspec import Struct

from kvstore.backoff import backoff_s
from kvstore.errors import KvError
from kvstore.gateway.copy import Changed, Copy, TooLarge
from kvstore.gateway.cursors import COMMANDS as WITH_CURSOR
from kvstore.gateway.cursors import Cursors
from kvstore.gateway.libraries import Libraries, Library, find_function
from kvstore.gateway.lua import Call, Scripts
from kvstore.gateway.requests import Command
from kvstore.gateway.store import INTERNAL_ERROR, NO_REVISION, Answered, Store, error_reply, loading, refusal
from kvstore.model import Block, WatchedKey
from kvstore.redis import answers
from kvstore.redis.database import Shared
from kvstore.redis.errors import CommandError, RequestRefused, wrong_count
from kvstore.redis.numbers import integer
from kvstore.redis.registry import COMMANDS
from kvstore.redis.reply import REPLY_BYTES_MAX, Reply, ReplyTooLarge, encode_all, error
from kvstore.redis.run import run_one
from kvstore.work import TooMuchWork

# More would make the first of them wait long for the last.
_TOGETHER_MAX = 64
# Two gateways whose scripts change the same key hinder each other. After some conflicts, the waits are long enough.
_BACKOFF_MIN_S, _BACKOFF_MAX_S = 0.001, 0.1
_EVAL = {b"EVAL": False, b"EVAL_RO": True}
CALL_FUNCTIONS = frozenset({b"FCALL", b"FCALL_RO"})
NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."

_log = logging.getLogger("kvstore")


class Job(Struct):
    """Commands of one client that run with nothing in between.

    `steps` are commands, of which some may be EVAL with the text of its script. `keys` are the keys that they will
    probably read. `until` is when the client has to get its answer. `watched` are keys that must not have changed
    before.
    """

    database: int
    protocol: int
    steps: Sequence[Command]
    keys: Sequence[bytes]
    answered: Answered
    until: float
    watched: tuple[WatchedKey, ...] = ()


class _Done(Struct):
    """The results of some jobs: the reply to each job, and the commands that write."""

    replies: list[bytes]
    commands: list[tuple[bytes, ...]]


def keys_of(args: Command) -> Sequence[bytes]:
    """Return the keys that a call of a script or function names. Raises `CommandError`."""
    if len(args) < 3:
        raise wrong_count(args[0].decode(errors="replace"))
    try:
        count = integer(args[2])
    except CommandError:
        if args[0].upper() in CALL_FUNCTIONS:
            raise CommandError("ERR Bad number of keys provided") from None
        raise
    if count > len(args) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    return args[3 : 3 + count]


class Steps:
    """Runs the jobs of the clients that use one access key."""

    def __init__(
        self, store: Store, scripts: Scripts, thread: ThreadPoolExecutor, cursors: Cursors, libraries: Libraries
    ) -> None:
        self._libraries = libraries
        self._store = store
        self._scripts = scripts
        self._thread = thread
        self._cursors = cursors
        self._waiting: deque[Job] = deque()
        self._task: asyncio.Task[None] | None = None

    def run(self, job: Job) -> None:
        loop = asyncio.get_running_loop()
        if job.until <= loop.time():  # otherwise the jobs that run together with it would have no time either
            loop.call_soon(job.answered, loading("the store does not answer, and nothing was sent"), NO_REVISION)
            return
        self._waiting.append(job)
        if self._task is None:
            self._task = loop.create_task(self._work())

    def stop(self) -> None:
        """Run nothing more, and leave the jobs without an answer."""
        if self._task is not None:
            self._task.cancel()

    async def _work(self) -> None:
        try:
            while self._waiting:
                jobs = [self._waiting.popleft() for _ in range(min(len(self._waiting), _TOGETHER_MAX))]
                if not await self._run(jobs) and len(jobs) > 1:
                    for job in jobs:
                        await self._run([job])
        finally:
            self._task = None

    async def _run(self, jobs: list[Job]) -> bool:
        """Run jobs together, and answer them. Returns False if they have to run alone, because one of them failed."""
        loop = asyncio.get_running_loop()
        until = min([job.until for job in jobs])
        attempt = 0
        while loop.time() < until:
            attempt += 1
            copy = Copy(lambda database, command: self._ask(loop, database, command, until), self._store.root)
            seed = self._store.chance.getrandbits(62)
            try:
                done = await loop.run_in_executor(self._thread, self._run_on, loop, copy, jobs, seed)
            except Changed:
                continue
            except (RequestRefused, TooMuchWork) as refused:
                if len(jobs) == 1:
                    jobs[0].answered(error(refused.text), NO_REVISION)
                return len(jobs) == 1
            except Exception:
                _log.exception("a script failed because of a bug")
                if len(jobs) == 1:
                    jobs[0].answered(INTERNAL_ERROR, NO_REVISION)
                return len(jobs) == 1
            watched = (*copy.watched.values(), *[one for job in jobs for one in job.watched])
            answer, revision = b"", 0
            if done.commands or copy.requests > 1 or len(watched) > len(copy.watched):
                # Without commands, this only makes sure that all that was read is of one moment.
                block = Block(0, 3, tuple(done.commands), watched, copy.now_ms, seed)
                answer, revision = await self._store.ask(block, writes=bool(done.commands), until=until)
            if answer == answers.CHANGED:
                if len(jobs) > 1 and any(job.watched for job in jobs):
                    return False
                if jobs[0].watched and not await self._is_unchanged(jobs[0].watched, until):
                    jobs[0].answered(answers.CHANGED, revision)
                    return True
                await asyncio.sleep(backoff_s(attempt, _BACKOFF_MIN_S, _BACKOFF_MAX_S, self._store.chance.random()))
                continue
            if answer[:1].isalpha():  # refused: nothing has changed
                if len(jobs) == 1:
                    jobs[0].answered(refusal(answer), revision)
                return len(jobs) == 1
            if revision == NO_REVISION:
                for job in jobs:
                    job.answered(answer, revision)
                return True
            for job, reply in zip(jobs, done.replies, strict=True):
                job.answered(reply, revision)
            return True
        for job in jobs:
            job.answered(loading("the script or transaction did not take effect in time"), NO_REVISION)
        return True

    async def _is_unchanged(self, watched: tuple[WatchedKey, ...], until: float) -> bool:
        answer, _ = await self._store.ask(Block(0, 3, (), watched), writes=False, until=until)
        return answer != answers.CHANGED

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _ask(self, loop: asyncio.AbstractEventLoop, database: int, command: Command, until: float) -> Any:
        """Run a command that reads on the store, and return its reply. Raises `RequestRefused`."""
        block = Block(database, 3, (tuple(command),))
        asked = self._store.ask(block, writes=False, until=until)
        reply, _ = asyncio.run_coroutine_threadsafe(asked, loop).result()
        if reply == answers.TOO_LARGE:
            raise TooLarge
        if reply[:1].isalpha():
            reply = refusal(reply)
        if reply[:1] == b"-":
            raise RequestRefused(reply[1:].rstrip().decode())
        reader = hiredis.Reader()
        reader.feed(reply)
        return reader.gets()

    def _read_libraries(self, loop: asyncio.AbstractEventLoop, jobs: list[Job]) -> list[Library]:
        """Return the libraries as they are now, if a job needs them. Raises `RequestRefused`.

        Each attempt reads them. Otherwise a job that has waited, or runs again, could start code that was replaced.
        """
        if not any(step[0].upper() in CALL_FUNCTIONS for job in jobs for step in job.steps):
            return []
        asked = self._libraries.read(min([job.until for job in jobs]))
        try:
            return asyncio.run_coroutine_threadsafe(asked, loop).result()[1]
        except KvError as failure:
            raise RequestRefused(error_reply(failure)[1:].rstrip().decode()) from None
        except CommandError as damaged:
            raise RequestRefused(damaged.text) from None

    def _call_function(self, libraries: list[Library], args: Command, call: Call) -> Reply:
        try:
            library, function = find_function(libraries, args[1])
            keys, is_read_only = keys_of(args), args[0].upper() == b"FCALL_RO"
            return self._scripts.run_function(library.code, function, keys, args[3 + len(keys) :], call, is_read_only)
        except CommandError as wrong:
            return wrong

    def _run_on(self, loop: asyncio.AbstractEventLoop, copy: Copy, jobs: list[Job], seed: int) -> _Done:
        keys: dict[int, list[bytes]] = {jobs[0].database: []}
        for job in jobs:
            keys.setdefault(job.database, []).extend(job.keys)
        for database, names in keys.items():
            copy.load(database, list(dict.fromkeys(names)))
        libraries = self._read_libraries(loop, jobs)
        shared = Shared(copy, self._store.root, copy.now_ms, copy.now_ms, seed, writes=True)
        done = _Done([], [])
        selected = [0]  # the database that the store will use for the next command
        for job in jobs:
            shared.selected = shared.database(job.database)

            def call(args: Command) -> Reply:
                number = shared.selected.number
                reply = self._run_command(shared, args)
                command = COMMANDS.get(args[0].upper())
                if command is not None and command.writes and not isinstance(reply, CommandError):
                    if selected[0] != number:
                        selected[0] = number
                        done.commands.append((b"SELECT", b"%d" % number))
                    done.commands.append(tuple(args))
                return reply

            replies, room_bytes = [], REPLY_BYTES_MAX
            for step in job.steps:
                is_read_only, selected_before = _EVAL.get(step[0].upper()), shared.selected
                if step[0].upper() in CALL_FUNCTIONS:
                    reply = self._call_function(libraries, step, call)
                    shared.selected = selected_before
                elif step[0].upper() in (b"EVALSHA", b"EVALSHA_RO"):
                    reply = CommandError(NO_SCRIPT)
                elif is_read_only is None:
                    reply = call(step)
                else:
                    number = int(step[2])
                    reply = self._scripts.run(step[1], step[3 : 3 + number], step[3 + number :], call, is_read_only)
                    shared.selected = selected_before
                try:
                    replies.append(encode_all([reply], job.protocol, room_bytes))
                    room_bytes -= len(replies[-1])
                except ReplyTooLarge:
                    replies.append(error("ERR the reply is too large; ask for less at a time"))
            done.replies.append(b"".join(replies))
        return done

    def _run_command(self, shared: Shared, args: Command) -> Reply:
        place = WITH_CURSOR.get(args[0].upper())
        if place is None or len(args) <= place:
            return run_one(shared, args)
        reply = run_one(shared, [*args[:place], self._cursors.to_name(args[place]), *args[place + 1 :]])
        if isinstance(reply, list):
            reply[0] = self._cursors.to_number(reply[0])
        return reply
