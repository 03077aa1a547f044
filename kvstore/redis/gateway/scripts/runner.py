"""Optimistic execution of scripts, and of other commands that need more than one request to the store.

Commands run in a sandbox (`sandbox.py`) on a copy of the records (`copy.py`). A single request then commits the writes,
provided that the keys read and the ranges listed are unchanged. Otherwise everything is retried on a fresh copy.
Scripts are therefore atomic, as in Redis.

Queued runs, including pipelined scripts, form a batch: they execute in sequence on one copy and commit together, so
clients that use the same key do not conflict with each other. If a batch is slow, the next one overtakes it in another
sandbox.

After a conflict, runs move to a queue that acquires write intents at the leader (`contention.py`,
`server/writes/intents.py`):

1. The queue acquires its intent before forming the batch, which thus includes runs that arrived in the meantime.
2. While the intent is held, other writes to its keys wait, so the leader serves reads without consulting a majority.
   The commit goes ahead of the waiting writes and releases the intent.
3. If a run has conflicted before, the intent is extended to every key that the batch reads. If one of those has already
   changed, the batch reruns under the same intent. This lets scripts with data-dependent keys succeed too.
4. An intent cannot protect keys that expire, that are added to a listed range, or that the access key may not write. A
   read-only batch that conflicts again, or whose reads the store will not validate, therefore runs on a snapshot. If
   the batch both lists keys and writes, its runs move to the back of their queues and run individually.

Write intents affect only scheduling. The commit alone decides whether a batch takes effect.

Two optimisations apply if the access key may read and write all Redis keys. First, the sandbox caches records between
batches and commits the resulting records instead of the commands (`mirror.py`). Second, new scripts may join such a
batch while it runs. If either fails, the runs fall back to the procedure above.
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

# After this long, a batch proceeds without an intent. It is enough for a hundred gateways to take turns.
_INTENT_WAIT_S = 1.0
# Each attempt under an intent guards the keys that the previous one discovered. Few scripts follow a longer chain.
_RUNS_PER_INTENT_MAX = 8
# After this long, the next batch may overtake. A typical run takes milliseconds.
_SLOW_S = 0.25
# The sandbox is killed after this long. Lua normally stops a script itself after 4 s.
_ALONE_S = 4.2
# Large reads get longer timeouts, because it is harmless if the client gives up and retries.
_READ_S, _READ_IN_SANDBOX_S = 30.0, 9.0
# Skip the mirror for this long after the store withholds changes or rejects effects. Each attempt costs a round trip.
_NOT_FOLLOWING_S = 1.0
# A batch grows only if its scripts have this much time left, because one slow addition forces the others to rerun.
_GROWS_LEFT_S = 3.5
_LATE = not_run("timed out waiting for other scripts, or because other clients kept changing its keys")

_Source = Snapshot | WriteIntent | None
"""How a task reads the store: from a snapshot, or under an intent that may not be held. None for a `Check`."""


class Runner:
    """Executes the script runs of one access key."""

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
        self._follows_from = -inf  # event loop time

    def run(self, run: ScriptRun) -> None:
        loop = asyncio.get_running_loop()
        if run.until <= loop.time():  # its deadline would otherwise apply to the whole batch
            loop.call_soon(run.on_reply, not_run("timed out before the script could start"), NO_REVISION)
            return
        if not run.watched and all(_only_reads(command[0]) for command in run.commands):
            self._reads.add(reading := loop.create_task(self._read(run)))
            reading.add_done_callback(self._reads.discard)
            return
        line = self._lines.of(run)
        line.waiting.append(run)
        self._go_on(line)

    async def check(self, code: bytes, until: float, *, is_library: bool) -> Library | None:
        """Validate code and return its library, or None for a script. Raises `CommandError` if it is invalid."""
        outcome = await self._carry_out(Check(code, is_library), until, _ALONE_S)
        if isinstance(outcome, Checked):
            return outcome.library
        assert isinstance(outcome, Failed), "a check must end in Checked or Failed"
        raise CommandError(decoded(outcome.reply[1:].rstrip()))

    def stop(self) -> None:
        """Cancel all runs without replying to them."""
        for worker, line in self._workers.items():
            line.waiting.clear()
            worker.cancel()
        for reading in self._reads:
            reading.cancel()

    async def _read(self, run: ScriptRun) -> None:
        """Execute a read-only run on a snapshot, which needs no intent and cannot conflict with writers."""
        task = Run(self._store.root, self._store.rng.getrandbits(62), run.parts, is_snapshot=True)
        until = asyncio.get_running_loop().time() + _READ_S
        outcome, revision = await self._on_snapshot(task, until, _READ_IN_SANDBOX_S)
        if isinstance(outcome, Done):
            run.on_reply(outcome.replies[0], revision)
        else:
            run.on_reply(outcome.reply, NO_REVISION)

    async def _on_snapshot(self, task: Run, until: float, limit_s: float) -> tuple[Done | Failed, int]:
        """Run a task on a new snapshot, and return its outcome and the snapshot's revision."""
        snapshot = Snapshot(self._store)
        try:
            await snapshot.open()
        except (KvError, CommandError) as failure:
            return Failed(error_reply(failure) if isinstance(failure, KvError) else error(failure.text)), NO_REVISION
        outcome = await self._carry_out(task, until, limit_s, snapshot)
        assert isinstance(outcome, (Done, Failed)), "a snapshot cannot become stale"
        return outcome, snapshot.revision

    def _go_on(self, line: Line) -> None:
        if line.worker is None and line.waiting:
            line.worker = worker = asyncio.get_running_loop().create_task(self._work(line))
            self._workers[worker] = line
            worker.add_done_callback(self._workers.pop)

    def _step_aside(self, worker: asyncio.Task[Any]) -> None:
        """Hand the queue over to a new worker, if `worker` still owns it."""
        line = self._workers.get(worker)
        if line is not None and line.worker is worker:
            line.worker = None
            self._go_on(line)

    def _again(self, runs: list[ScriptRun], *, at_end: bool = False) -> None:
        """Put runs back at the front of their queues, or at the back with `at_end`."""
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
                if self._store.account in self._time.waiting:  # safe to wait here: no intent or sandbox is held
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
        """Try to acquire the write intent for the queue's next batch."""
        first = line.waiting[0]
        # Warm up a sandbox first, so that the intent does not block writers during startup. If none is available,
        # `_run_in_sandbox` reports the error.
        with suppress(KvError):
            async with self._sandboxes.lent(self._store.caller, first.until):
                pass
        left_s = first.until - asyncio.get_running_loop().time()
        await intent.take(
            self._lines.wanted(line), min(_INTENT_WAIT_S, left_s / 2 - REMAINING_MIN_S), first.lost_s or 0
        )

    async def _run(self, line: Line, runs: list[ScriptRun], intent: WriteIntent) -> None:
        """Execute and commit a batch, then reply to its runs or requeue them."""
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
            assert not isinstance(outcome, Checked), "a run cannot end in Checked"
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
            if is_refused:  # a full store rejects effects but still accepts some commands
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
            # A listed range may change during every attempt, so keep its script from holding up the others.
            is_listing = is_stuck and isinstance(done, Done) and bool(done.listed)
            if is_listing:
                _separate(runs)
            self._again(await self._without_aborted(runs), at_end=is_listing)
        elif reply[:1].isalpha():  # rejected without any change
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
        """Commit a batch's writes, or validate its reads. Return the store's reply and revision."""
        until = min([run.until for run in runs])
        watched = (*done.watched, *[one for run in runs for one in run.watched])
        commands = ((EFFECTS, done.effects),) if done.effects else (*done.listed, *done.commands)
        block = Block(0, 3, commands, watched, done.now_ms, seed)
        if done.writes:
            return await self._store.commit(block, intent, until)
        if not done.is_confirmed or len(watched) > len(done.watched) or intent.keys:
            # Verify that the reads are consistent and up to date.
            return await self._store.execute(block, writes=False, until=until)
        return b"", 0

    def _fail(self, runs: list[ScriptRun], reply: bytes, revision: int) -> None:
        """Handle a failed batch that changed nothing: send the error to a single run, or retry several individually."""
        if len(runs) == len(runs[0].parts) == 1:
            runs[0].on_reply(self._store.with_root_cause(reply), revision)
            return
        _separate(runs)
        self._again(runs)

    def _records(self, watched: Iterable[WatchedKey]) -> list[bytes]:
        return [self._lines.record(one.database, one.key) for one in watched]

    def _read_by(self, packed: bytes) -> tuple[WatchedKey, ...]:
        """Return the keys that packed effects depend on."""
        found = []
        for key, revision in effects.unpack(packed).read.items():
            number, _, name = key.removeprefix(self._store.root).partition(b"/")
            if number.isdigit():
                found.append(WatchedKey(int(number), name, revision))
        return tuple(found)

    async def _changed(self, watched: Sequence[WatchedKey], until: float) -> list[bytes]:
        """Return the record keys whose revision has changed, omitting any that could not be checked."""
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
        """Abort the transactions whose watched keys have changed, and return the remaining runs."""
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
        """Run a task in a sandbox, which is killed after `limit_s` or at the deadline `until`."""
        loop, time, account = asyncio.get_running_loop(), self._time, self._store.account
        began = time.now()

        def charge() -> None:  # sandboxes compete with the gateway for CPU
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
        # If most of the time went on waiting, the script is not at fault and the client may retry.
        return Failed(_LATE) if isinstance(outcome, Failed) and outcome.is_late and left_s < limit_s / 2 else outcome

    async def _reply_to(self, question: Question, until: float, source: _Source, batch: Batch | None) -> bytes | More:
        if question.kind == "more":
            assert batch is not None, "only a batch can grow"
            return batch.grow(_GROWS_LEFT_S)
        if question.kind == "store" and isinstance(source, Snapshot):
            return await source.execute(question.database, 3, question.commands)
        if question.kind == "store":
            assert isinstance(source, WriteIntent), "a check must not read from the store"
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
    """Make each run, and each of its pipelined scripts, execute individually from now on."""
    for run in runs:
        run.runs_alone = True
        if run.pipeline is not None:
            run.pipeline.unbatch()


def _only_reads(name: bytes) -> bool:
    """Return whether a command is known to be read-only. Scripts never are."""
    command = COMMANDS.get(name.upper())
    return command is not None and not command.writes
