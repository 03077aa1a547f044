"""Runs scripts, and other commands that need more than one request to the store, such as KEYS in a large database.

The commands run in a sandbox (`sandbox.py`), on a copy of the records (`copy.py`). Then one request carries the
commands that write to the store, with the revisions of all keys that were read, and the ranges that were
listed. If one of these has changed, everything runs again on a new copy. So a script takes effect as a whole, at one
moment, as in Redis.

Script runs that wait together go one after the other on the same copy, and take effect together: they are a batch. So
many clients that run scripts on the same key do not hinder each other. The scripts of one pipeline also go together.
If a batch is slow, the next one overtakes it in another sandbox.

After a conflict, the runs go to a line that acquires write intents at the leader (`contention.py`,
`server/writes/intents.py`):

1. The line waits for its intent. Its batch is formed afterwards, so it has all runs that came meanwhile.
2. While it holds the intent, other writes of these keys wait. So the leader serves reads without asking a majority. The
   commit goes before the writes that wait, and releases the intent.
3. If a run has lost before, the intent also guards each further key that the batch reads. If such a key has changed in
   between, the batch runs again under the same intent. So a script also wins if its keys depend on what it reads.
4. An intent does not help against keys that expire, that are added to a listed range, or that the access key may not
   write. So if a batch loses again and has written nothing, it runs on a snapshot. That also happens if the store
   refuses to check its reads. If it has listed keys and writes, its runs go to the end of their lines, each alone.

Write intents only decide who is next. Whether a batch takes effect is always decided by its commit.

Two things make a busy queue cheaper, if the access key may read and write all Redis keys. A sandbox keeps its records
between batches, and the commit has the resulting records in the place of the commands (`mirror.py`). Scripts that come
while such a batch runs still join it. If one of these fails, the runs go the way above.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, cast

from msgspec import msgpack

from kvstore.client.transactions.intents import WriteIntent
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import EFFECTS, Block, WatchedKey
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.gateway.cluster.cursors import Cursors
from kvstore.redis.gateway.cluster.pages import Snapshot
from kvstore.redis.gateway.cluster.store import (
    NO_REVISION,
    REMAINING_MIN_S,
    Store,
    error_reply,
    not_run,
    rejection_reply,
)
from kvstore.redis.gateway.cluster.timing import wait_for_turn
from kvstore.redis.gateway.scripts.contention import Batch, Line, Lines, ScriptRun
from kvstore.redis.gateway.scripts.libraries import Libraries, Library
from kvstore.redis.gateway.scripts.lua_values import decoded
from kvstore.redis.gateway.scripts.runs import Check, Checked, Done, Failed, More, Outcome, Question, Run, Task
from kvstore.redis.gateway.scripts.sandbox import TOGETHER_S, Sandboxes
from kvstore.redis.internal import effects
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import error
from kvstore.shares import TimeShares

# After this time, a batch tries without an intent. The intents of a hundred gateways take less.
_INTENT_WAIT_S = 1.0
# Each run under one intent guards the keys that the last one has found. Few scripts follow a longer chain of keys.
_RUNS_PER_INTENT_MAX = 8
# A usual run takes milliseconds.
_SLOW_S = 0.25
# When a sandbox is killed. Lua itself stops a script after 4 s, if it can.
_ALONE_S = 4.2
# A large read has more time than other commands: if its client gives up and retries it, that does no harm.
_READ_S, _READ_IN_SANDBOX_S = 30.0, 9.0
# If the store tells no changes or takes no effects, it is not asked for this long. To ask costs one round trip.
_NOT_FOLLOWING_S = 1.0
# A batch grows only if its scripts have this much time left. If one that joins is slow, the others have to run again.
_GROWS_LEFT_S = 3.5
_LATE = not_run(
    "its time was over: it waited for other scripts, or other clients changed its keys each time that it ran"
)

_Source = Snapshot | WriteIntent | None
"""How a task reads the store: at one revision, or under an intent that may not have begun. A `Check` reads nothing."""


class Runner:
    """Carries out the script runs of the clients that use one access key."""

    def __init__(
        self, store: Store, sandboxes: Sandboxes, cursors: Cursors, libraries: Libraries, time: TimeShares
    ) -> None:
        self._time = time
        self._libraries = libraries
        self._store = store
        self._sandboxes = sandboxes
        self._cursors = cursors
        self._lines = Lines(store.root)
        self._workers: dict[asyncio.Task[Any], Line] = {}
        self._reads: set[asyncio.Task[None]] = set()
        self._follows_from = -inf  # in the time of the loop

    def run(self, run: ScriptRun) -> None:
        loop = asyncio.get_running_loop()
        if run.until <= loop.time():  # otherwise the runs that go together with it would have no time either
            loop.call_soon(run.on_reply, not_run("its time was over before its script could start"), NO_REVISION)
            return
        if not run.watched and all(_only_reads(command[0]) for command in run.commands):
            self._reads.add(reading := loop.create_task(self._read(run)))
            reading.add_done_callback(self._reads.discard)
            return
        line = self._lines.of(run)
        line.waiting.append(run)
        self._go_on(line)

    async def check(self, code: bytes, until: float, *, is_library: bool) -> Library | None:
        """Return the library with this code, or None for a script. Raises `CommandError` if the code is wrong."""
        outcome = await self._carry_out(Check(code, is_library), until, _ALONE_S)
        if isinstance(outcome, Checked):
            return outcome.library
        assert isinstance(outcome, Failed), "a check has no other outcome"
        raise CommandError(decoded(outcome.reply[1:].rstrip()))

    def stop(self) -> None:
        """Run nothing more, and leave the runs without a reply."""
        for worker, line in self._workers.items():
            line.waiting.clear()
            worker.cancel()
        for reading in self._reads:
            reading.cancel()

    async def _read(self, run: ScriptRun) -> None:
        """Do a run that only reads. It reads a snapshot, so it needs no intent, and no writer can make it run again."""
        task = Run(self._store.root, self._store.rng.getrandbits(62), run.parts, is_snapshot=True)
        until = asyncio.get_running_loop().time() + _READ_S
        outcome, revision = await self._on_snapshot(task, until, _READ_IN_SANDBOX_S)
        if isinstance(outcome, Done):
            run.on_reply(outcome.replies[0], revision)
        else:
            run.on_reply(outcome.reply, NO_REVISION)

    async def _on_snapshot(self, task: Run, until: float, limit_s: float) -> tuple[Done | Failed, int]:
        """Do a task on the keys as they are now. Return its outcome, and the revision of this moment."""
        snapshot = Snapshot(self._store)
        try:
            await snapshot.open()
        except (KvError, CommandError) as failure:
            return Failed(error_reply(failure) if isinstance(failure, KvError) else error(failure.text)), NO_REVISION
        outcome = await self._carry_out(task, until, limit_s, snapshot)
        assert isinstance(outcome, (Done, Failed)), "the keys of a snapshot do not change"
        return outcome, snapshot.revision

    def _go_on(self, line: Line) -> None:
        if line.worker is None and line.waiting:
            line.worker = worker = asyncio.get_running_loop().create_task(self._work(line))
            self._workers[worker] = line
            worker.add_done_callback(self._workers.pop)

    def _step_aside(self, worker: asyncio.Task[Any]) -> None:
        """Let another task take the next runs of a line, if this one was to take them."""
        line = self._workers.get(worker)
        if line is not None and line.worker is worker:
            line.worker = None
            self._go_on(line)

    def _again(self, runs: list[ScriptRun], *, at_end: bool = False) -> None:
        """Put runs at the front of their lines, or at the end."""
        for run in runs if at_end else reversed(runs):
            line = self._lines.of(run)
            line.waiting.insert(len(line.waiting) if at_end else 0, run)
            self._go_on(line)

    async def _work(self, line: Line) -> None:
        loop, worker = asyncio.get_running_loop(), line.worker
        assert worker is not None
        intent = WriteIntent(self._store.client, self._store.rng, self._lines.note_need)
        try:
            while line.waiting and line.worker is worker:
                if self._store.account in self._time.waiting:  # here it holds neither an intent nor a sandbox
                    await wait_for_turn(self._time, self._store.account)
                    continue
                if line.contested:
                    await self._acquire_intent(line, intent)
                runs = []
                for run in line.take():
                    if run.until - loop.time() < REMAINING_MIN_S:
                        run.on_reply(self._store.with_root_cause(_LATE), NO_REVISION)
                    else:
                        runs.append(run)
                if runs:
                    await self._run(line, runs, intent)
                intent.end()
        finally:
            intent.end()
            self._step_aside(worker)

    async def _acquire_intent(self, line: Line, intent: WriteIntent) -> None:
        """Return when the next batch of a line has its intent, or has to try without one."""
        first = line.waiting[0]
        # Nobody should wait while a sandbox starts. If there is none, `_carry_out` will tell the clients.
        with suppress(KvError):
            async with self._sandboxes.lent(self._store.caller, first.until):
                pass
        left_s = first.until - asyncio.get_running_loop().time()
        await intent.take(
            self._lines.wanted(line), min(_INTENT_WAIT_S, left_s / 2 - REMAINING_MIN_S), first.lost_s or 0
        )

    async def _run(self, line: Line, runs: list[ScriptRun], intent: WriteIntent) -> None:
        """Do runs together. Reply to them, or put them back into their lines."""
        loop, until = asyncio.get_running_loop(), min([run.until for run in runs])
        parts = [part for run in runs for part in run.parts]
        lost_s, began = max([run.lost_s for run in runs if run.lost_s is not None], default=None), loop.time()
        may_follow = lost_s is None and began >= self._follows_from and not any(run.watched for run in runs)
        may_grow = not runs[0].runs_alone and until >= began + _GROWS_LEFT_S
        task = Run(self._store.root, self._store.rng.getrandbits(62), parts, may_follow, may_grow)
        batch = Batch(line, runs)
        limit_s = _ALONE_S if len(parts) == 1 else TOGETHER_S
        for _ in range(_RUNS_PER_INTENT_MAX):
            outcome = await self._carry_out(task, until, limit_s, intent, batch)
            if isinstance(outcome, Failed):
                self._fail(runs, outcome.reply, NO_REVISION)
                return
            assert not isinstance(outcome, Checked), "a run has no such outcome"
            done = outcome
            if lost_s is None or line is self._lines.common:
                break
            if not await intent.guard(self._records(done.watched), max(lost_s, loop.time() - began)):
                break
            if isinstance(done, Done) and not await self._changed(done.watched, until):
                break
        reply, revision = block_replies.CHANGED, 0
        if isinstance(done, Done):
            done.replies = batch.by_run(done.replies)
            reply, revision = await self._commit(done, task.seed, runs, intent)
            is_refused = bool(done.effects) and reply.startswith(block_replies.REFUSED)
            if is_refused or (may_follow and not done.has_followed):
                self._follows_from = loop.time() + _NOT_FOLLOWING_S
            if is_refused:  # a full store still takes some commands
                self._again(runs)
                return
        intent.end()
        is_unchecked = reply == block_replies.TOO_LARGE or reply.startswith(block_replies.REFUSED)
        is_stuck = is_unchecked or (reply == block_replies.CHANGED and lost_s is not None)
        only_reads = not (isinstance(done, Done) and done.writes)
        if is_stuck and only_reads and not any(run.watched for run in runs):
            parts = [part for run in runs for part in run.parts]
            limit_s = limit_s if len(parts) == 1 else TOGETHER_S
            read, read_at = await self._on_snapshot(Run(task.root, task.seed, parts, is_snapshot=True), until, limit_s)
            if isinstance(read, Done) and not read.writes:
                done, reply, revision = read, b"", read_at
        if reply == block_replies.CHANGED or reply.startswith(block_replies.DEFERRED):
            for run in runs:
                run.lost_s = loop.time() - began
            is_changed = reply == block_replies.CHANGED
            watched = self._read_by(done.effects) if isinstance(done, Done) and done.effects else done.watched
            keys = await self._changed(watched, until) if is_changed else [reply.removeprefix(block_replies.DEFERRED)]
            self._lines.note_loss(line, runs, keys)
            # A listed range may change during each attempt. The scripts beside and behind its script must not lose too.
            is_listing = is_stuck and isinstance(done, Done) and bool(done.listed)
            if is_listing:
                _separate(runs)
            self._again(await self._without_aborted(runs), at_end=is_listing)
        elif reply[:1].isalpha():  # refused: nothing has changed
            self._fail(runs, rejection_reply(reply), revision)
        elif revision == NO_REVISION:
            for run in runs:
                run.on_reply(reply, revision)
        else:
            assert isinstance(done, Done)
            replies = iter(done.replies)
            for run in runs:
                run.on_reply(b"".join([next(replies) for _ in run.parts]), revision)

    async def _commit(self, done: Done, seed: int, runs: list[ScriptRun], intent: WriteIntent) -> tuple[bytes, int]:
        """Have the store write or check what runs have done. Returns what `Store.execute` does."""
        until = min([run.until for run in runs])
        watched = (*done.watched, *[one for run in runs for one in run.watched])
        commands = ((EFFECTS, done.effects),) if done.effects else (*done.listed, *done.commands)
        block = Block(0, 3, commands, watched, done.now_ms, seed)
        if done.writes:
            return await self._store.commit(block, intent, until)
        if not done.is_confirmed or len(watched) > len(done.watched) or intent.keys:
            # Make sure that all reads are of one moment, and that they are not old.
            return await self._store.execute(block, writes=False, until=until)
        return b"", 0

    def _fail(self, runs: list[ScriptRun], reply: bytes, revision: int) -> None:
        """Reply to a run that has changed nothing with an error. If there are several, let each of them run alone."""
        if len(runs) == len(runs[0].parts) == 1:
            runs[0].on_reply(self._store.with_root_cause(reply), revision)
            return
        _separate(runs)
        self._again(runs)

    def _records(self, watched: Iterable[WatchedKey]) -> list[bytes]:
        return [self._lines.record(one.database, one.key) for one in watched]

    def _read_by(self, packed: bytes) -> tuple[WatchedKey, ...]:
        """Return the keys that effects depend on."""
        found = []
        for key, revision in effects.unpack(packed).read.items():
            number, _, name = key.removeprefix(self._store.root).partition(b"/")
            if number.isdigit():
                found.append(WatchedKey(int(number), name, revision))
        return tuple(found)

    async def _changed(self, watched: Sequence[WatchedKey], until: float) -> list[bytes]:
        """Return the records of the keys that have another revision by now, as far as the store tells that."""
        changed = []
        for database in sorted({one.database for one in watched}):
            some = [one for one in watched if one.database == database]
            block = Block(database, 3, ((b"_REVISIONS", *[one.key for one in some]),))
            reply, _ = await self._store.execute(block, writes=False, until=until)
            if reply[:1] == b"*":
                revisions = map(int, reply.split(b":")[1:])
                changed += [one for one, revision in zip(some, revisions, strict=True) if one.revision != revision]
        return self._records(changed)

    async def _without_aborted(self, runs: list[ScriptRun]) -> list[ScriptRun]:
        """Reply to the transactions whose WATCH has seen a change, and return the other runs."""
        watching = [run for run in runs if run.watched]
        left = [run for run in runs if not run.watched]
        unchanged = await asyncio.gather(*[self._is_unchanged(run.watched, run.until) for run in watching])
        for run, is_unchanged in zip(watching, unchanged, strict=True):
            if is_unchanged:
                left.append(run)
            else:
                run.on_reply(block_replies.CHANGED, 0)
        return left

    async def _is_unchanged(self, watched: tuple[WatchedKey, ...], until: float) -> bool:
        reply, _ = await self._store.execute(Block(0, 3, (), watched), writes=False, until=until)
        return reply != block_replies.CHANGED

    async def _carry_out(
        self, task: Task, until: float, limit_s: float, source: _Source = None, batch: Batch | None = None
    ) -> Outcome:
        """Have a sandbox do a task. It is killed after `limit_s`, or when the client has to get its reply."""
        loop, time, account = asyncio.get_running_loop(), self._time, self._store.account
        began = time.now()

        def charge() -> None:  # a sandbox needs the same processors as the gateway
            time.charge(account, (now := time.now()) - began, now)

        async def ask(question: Question) -> bytes | More:
            nonlocal began
            charge()
            try:
                return await self._reply_to(question, until, source, batch)
            finally:
                began = time.now()

        try:
            if batch is None:
                await wait_for_turn(time, account)
            async with self._sandboxes.lent(self._store.caller, until) as sandbox:
                left_s = until - loop.time()
                if left_s < REMAINING_MIN_S:
                    return Failed(_LATE)
                slow = loop.call_later(_SLOW_S, self._step_aside, cast("asyncio.Task[Any]", asyncio.current_task()))
                began = time.now()
                try:
                    outcome = await sandbox.run(task, ask, min(limit_s, left_s))
                finally:
                    charge()
                    slow.cancel()
        except KvError as failure:
            return Failed(error_reply(failure))
        # If others have taken most of its time, it is not the fault of the script, and the client may try again.
        return Failed(_LATE) if isinstance(outcome, Failed) and outcome.is_late and left_s < limit_s / 2 else outcome

    async def _reply_to(self, question: Question, until: float, source: _Source, batch: Batch | None) -> bytes | More:
        if question.kind == "more":
            assert batch is not None, "no other task may grow"
            return batch.grow(_GROWS_LEFT_S)
        if question.kind == "store" and isinstance(source, Snapshot):
            return await source.execute(question.database, 3, question.commands)
        if question.kind == "store":
            assert isinstance(source, WriteIntent), "a check reads nothing"
            block = Block(question.database, 3, tuple(map(tuple, question.commands)), (), question.at_ms)
            return await self._store.read_with_intent(source, block, until)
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


def _separate(runs: list[ScriptRun]) -> None:
    """Let each run, and each script of its pipeline, run alone from now on."""
    for run in runs:
        run.runs_alone = True
        if run.pipeline is not None:
            run.pipeline.unbatch()


def _only_reads(name: bytes) -> bool:
    """Return whether a command surely changes nothing. Scripts may."""
    command = COMMANDS.get(name.upper())
    return command is not None and not command.writes
