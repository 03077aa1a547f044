"""Runs scripts, and other commands that need more than one request to the store, such as KEYS in a large database.

The commands run in a sandbox (`sandbox.py`), on a copy of the records (`copy.py`). Then one request carries the
commands that write to the store, with the revisions of all keys that were read. If one of these keys has changed,
everything runs again on a new copy. So a script takes effect as a whole, at one moment, as in Redis.

Script runs that wait together go one after the other on the same copy, and take effect together. So many clients that
run scripts on the same key do not hinder each other, as long as they use the same gateway. If a run is slow, the next
ones overtake it in another sandbox.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial

from msgspec import Struct, msgpack

from kvstore.gateway.cursors import Cursors
from kvstore.gateway.libraries import Libraries, Library
from kvstore.gateway.lua_values import decoded
from kvstore.gateway.requests import Command
from kvstore.gateway.runs import Check, Checked, Done, Failed, Outcome, Part, Question, Run, Task
from kvstore.gateway.sandbox import Sandboxes
from kvstore.gateway.store import LEFT_MIN_S, NO_REVISION, Answered, Store, error_reply, not_run, refusal
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Block, WatchedKey
from kvstore.redis import answers
from kvstore.redis.errors import CommandError
from kvstore.redis.reply import error
from kvstore.system.backoff import backoff_s

# More would make the first of them wait long for the last.
_TOGETHER_MAX = 64
_TOGETHER_BYTES_MAX = 8 * 1024 * 1024
# Two gateways whose scripts change the same key hinder each other. After some conflicts, the waits are long enough.
_BACKOFF_MIN_S, _BACKOFF_MAX_S = 0.001, 0.1
# A usual run takes milliseconds.
_SLOW_S = 0.25
# When a sandbox is killed. Lua itself stops a script after 4 s, if it can. If runs go together, the others must still
# have time to run alone.
_ALONE_S, _TOGETHER_S = 4.2, 1.5
_LATE = not_run(
    "its time was over: it waited for other scripts, or other clients changed its keys each time that it ran"
)


class ScriptRun(Struct):
    """Commands of one client that run with nothing in between.

    Some of the `commands` may be EVAL with the text of its script. `keys` are the keys that they will probably read.
    `until` is when the client has to get its answer. `watched` are keys that must not have changed before.
    `runs_alone` is true if it has failed together with others.
    """

    database: int
    protocol: int
    commands: Sequence[Command]
    keys: Sequence[bytes]
    answered: Answered
    until: float
    watched: tuple[WatchedKey, ...] = ()
    runs_alone: bool = False


class Runner:
    """Carries out the script runs of the clients that use one access key."""

    def __init__(self, store: Store, sandboxes: Sandboxes, cursors: Cursors, libraries: Libraries) -> None:
        self._libraries = libraries
        self._store = store
        self._sandboxes = sandboxes
        self._cursors = cursors
        self._waiting: deque[ScriptRun] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._next: asyncio.Task[None] | None = None  # the one that takes the next runs

    def run(self, run: ScriptRun) -> None:
        loop = asyncio.get_running_loop()
        if run.until <= loop.time():  # otherwise the runs that go together with it would have no time either
            loop.call_soon(run.answered, not_run("its time was over before its script could start"), NO_REVISION)
            return
        self._waiting.append(run)
        self._go_on()

    async def check(self, code: bytes, until: float, *, is_library: bool) -> Library | None:
        """Return the library with this code, or None for a script. Raises `CommandError` or `KvError` if the code is
        wrong, or if the client may not run any."""
        answer, _ = await self._store.ask(Block(0, 3, ((b"PING",),)), writes=False, until=until)
        if answer[:1] == b"+":
            outcome = await self._carry_out(Check(code, is_library), until, _ALONE_S)
            if isinstance(outcome, Checked):
                return outcome.library
            assert isinstance(outcome, Failed), "a check has no other outcome"
            answer = outcome.reply
        raise CommandError(decoded((refusal(answer) if answer[:1].isalpha() else answer)[1:].rstrip()))

    def stop(self) -> None:
        """Run nothing more, and leave the runs without an answer."""
        self._waiting.clear()
        for task in self._tasks:
            task.cancel()

    def _go_on(self) -> None:
        if self._next is None and self._waiting:
            self._next = task = asyncio.get_running_loop().create_task(self._work())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _step_aside(self, task: asyncio.Task[object] | None) -> None:
        """Let another task take the next runs, if this one was to take them."""
        if self._next is task:
            self._next = None
            self._go_on()

    async def _work(self) -> None:
        task = asyncio.current_task()
        try:
            while self._waiting and self._next is task:
                runs = self._take()
                if not await self._run(runs):
                    for run in reversed(runs):
                        run.runs_alone = True
                        self._waiting.appendleft(run)
                    self._go_on()
        finally:
            self._step_aside(task)

    def _take(self) -> list[ScriptRun]:
        """Return the next runs that may go together."""
        waiting = self._waiting
        runs, size_bytes = [waiting.popleft()], 0
        while waiting and len(runs) < _TOGETHER_MAX and not (runs[0].runs_alone or waiting[0].runs_alone):
            size_bytes += sum([sum(map(len, command)) for command in waiting[0].commands])
            if size_bytes > _TOGETHER_BYTES_MAX:
                break
            runs.append(waiting.popleft())
        return runs

    async def _run(self, runs: list[ScriptRun]) -> bool:
        """Do runs together, and answer them. Returns False if one has failed: then each has to go alone."""
        loop, is_alone = asyncio.get_running_loop(), len(runs) == 1
        until = min([run.until for run in runs])
        parts = [Part(run.database, run.protocol, run.commands, run.keys) for run in runs]
        attempt = 0
        while loop.time() < until:
            attempt += 1
            task = Run(self._store.root, self._store.chance.getrandbits(62), parts)
            done = await self._carry_out(task, until, _ALONE_S if is_alone else _TOGETHER_S)
            if isinstance(done, Failed):
                if is_alone:
                    runs[0].answered(done.reply, NO_REVISION)
                return is_alone
            if not isinstance(done, Done):
                continue
            watched = (*done.watched, *[one for run in runs for one in run.watched])
            answer, revision = b"", 0
            if done.commands or done.requests > 1 or len(watched) > len(done.watched):
                # Without commands, this only makes sure that all that was read is of one moment.
                block = Block(0, 3, tuple(done.commands), watched, done.now_ms, task.seed)
                answer, revision = await self._store.ask(block, writes=bool(done.commands), until=until)
            if answer == answers.CHANGED:
                if not is_alone and any(run.watched for run in runs):
                    return False
                if runs[0].watched and not await self._is_unchanged(runs[0].watched, until):
                    runs[0].answered(answers.CHANGED, revision)
                    return True
                await asyncio.sleep(backoff_s(attempt, _BACKOFF_MIN_S, _BACKOFF_MAX_S, self._store.chance.random()))
                continue
            if answer[:1].isalpha():  # refused: nothing has changed
                if is_alone:
                    runs[0].answered(refusal(answer), revision)
                return is_alone
            if revision == NO_REVISION:
                for run in runs:
                    run.answered(answer, revision)
                return True
            for run, reply in zip(runs, done.replies, strict=True):
                run.answered(reply, revision)
            return True
        for run in runs:
            run.answered(_LATE, NO_REVISION)
        return True

    async def _is_unchanged(self, watched: tuple[WatchedKey, ...], until: float) -> bool:
        answer, _ = await self._store.ask(Block(0, 3, (), watched), writes=False, until=until)
        return answer != answers.CHANGED

    async def _carry_out(self, task: Task, until: float, limit_s: float) -> Outcome:
        """Have a sandbox do a task. It is killed after `limit_s`, or when the client has to get its answer."""
        loop = asyncio.get_running_loop()
        try:
            async with self._sandboxes.lent(self._store.caller, until) as sandbox:
                left_s = until - loop.time()
                if left_s < LEFT_MIN_S:
                    return Failed(_LATE)
                slow = loop.call_later(_SLOW_S, self._step_aside, asyncio.current_task())
                try:
                    outcome = await sandbox.run(task, partial(self._answer, until=until), min(limit_s, left_s))
                finally:
                    slow.cancel()
        except KvError as failure:
            return Failed(error_reply(failure))
        # If others have taken most of its time, it is not the fault of the script, and the client may try again.
        return Failed(_LATE) if isinstance(outcome, Failed) and outcome.is_late and left_s < limit_s / 2 else outcome

    async def _answer(self, question: Question, until: float) -> bytes:
        if question.kind == "store":
            block = Block(question.database, 3, tuple(map(tuple, question.commands)))
            return (await self._store.ask(block, writes=False, until=until))[0]
        if question.kind == "name":
            return self._cursors.to_name(self._store.caller, question.args[0])
        if question.kind == "number":
            return self._cursors.to_number(self._store.caller, question.args[0])
        try:
            return msgpack.encode((await self._libraries.read(until))[1])
        except KvError as failure:
            return error_reply(failure)
        except CommandError as damaged:
            return error(damaged.text)
