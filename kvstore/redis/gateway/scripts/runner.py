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
    not_run_error,
    rejection_reply,
)
from kvstore.redis.gateway.cluster.timing import wait_for_turn
from kvstore.redis.gateway.scripts.contention import Batch, RunQueue, RunQueues, ScriptRun
from kvstore.redis.gateway.scripts.libraries import Libraries, Library
from kvstore.redis.gateway.scripts.lua_values import to_str
from kvstore.redis.gateway.scripts.runs import Check, Checked, Done, Failed, MoreParts, Outcome, Query, Run, Stale, Task
from kvstore.redis.gateway.scripts.sandbox import BATCH_TIMEOUT_S, Sandboxes
from kvstore.redis.internal import effects
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import encode_error
from kvstore.shares import TimeShares

# After this long, a batch proceeds without an intent. It is enough for a hundred gateways to take turns.
_INTENT_TIMEOUT_S = 1.0
# Each rerun extends the intent to the keys that the previous attempt read. Few scripts chain more lookups than this.
_RUNS_PER_INTENT_MAX = 8
# Once a batch has run for this long, the next one starts in another sandbox. A typical batch takes milliseconds.
_SLOW_BATCH_THRESHOLD_S = 0.25
# The sandbox is killed after this long. Lua normally stops a script itself after 4 s.
_SCRIPT_TIMEOUT_S = 4.2
# Large reads get longer timeouts, because it is harmless if the client gives up and retries.
_READ_TIMEOUT_S = 30.0
_READ_SANDBOX_TIMEOUT_S = 9.0
# Skip the mirror for this long after the store withholds changes or rejects effects. Each attempt costs a round trip.
_MIRROR_BACKOFF_S = 1.0
# A batch grows only if its scripts have this much time left, because one slow addition forces the others to rerun.
_GROW_REMAINING_MIN_S = 3.5
_TIMEOUT_ERROR = not_run_error("timed out waiting for other scripts or retrying after write conflicts")

_Source = Snapshot | WriteIntent | None
"""How a task reads the store: from a snapshot, or under an intent that may not be held. None for a `Check`."""


class Runner:
    """Executes the script runs of one access key."""

    def __init__(
        self, store: Store, sandboxes: Sandboxes, cursors: Cursors, libraries: Libraries, time_shares: TimeShares
    ) -> None:
        self._time_shares = time_shares
        self._libraries = libraries
        self._store = store
        self._sandboxes = sandboxes
        self._cursors = cursors
        self._queues = RunQueues(store.root)
        self._workers: dict[asyncio.Task[Any], RunQueue] = {}
        self._reads: set[asyncio.Task[None]] = set()
        self._mirror_retry_at = -inf  # event loop time

    def run(self, run: ScriptRun) -> None:
        loop = asyncio.get_running_loop()
        if run.deadline <= loop.time():  # its deadline would otherwise apply to the whole batch
            loop.call_soon(run.on_reply, not_run_error("timed out before the script could start"), NO_REVISION)
            return
        if not run.watched and all(_is_read_only(command[0]) for command in run.commands):
            self._reads.add(task := loop.create_task(self._read(run)))
            task.add_done_callback(self._reads.discard)
            return
        queue = self._queues.queue_for(run)
        queue.waiting.append(run)
        self._ensure_worker(queue)

    async def check(self, code: bytes, deadline: float, *, is_library: bool) -> Library | None:
        """Validate code and return its library, or None for a script. Raises `CommandError` if it is invalid."""
        outcome = await self._run_in_sandbox(Check(code, is_library), deadline, _SCRIPT_TIMEOUT_S)
        if isinstance(outcome, Checked):
            return outcome.library
        assert isinstance(outcome, Failed), "expected a Checked or Failed outcome"
        raise CommandError(to_str(outcome.reply[1:].rstrip()))

    def stop(self) -> None:
        """Cancel all runs without replying to them."""
        for worker, queue in self._workers.items():
            queue.waiting.clear()
            worker.cancel()
        for task in self._reads:
            task.cancel()

    async def _read(self, run: ScriptRun) -> None:
        """Execute a read-only run on a snapshot, which needs no intent and cannot conflict with writers."""
        task = Run(self._store.root, self._store.rng.getrandbits(62), run.parts, is_snapshot=True)
        deadline = asyncio.get_running_loop().time() + _READ_TIMEOUT_S
        outcome, revision = await self._run_on_snapshot(task, deadline, _READ_SANDBOX_TIMEOUT_S)
        if isinstance(outcome, Done):
            run.on_reply(outcome.replies[0], revision)
        else:
            run.on_reply(outcome.reply, NO_REVISION)

    async def _run_on_snapshot(self, task: Run, deadline: float, limit_s: float) -> tuple[Done | Failed, int]:
        snapshot = Snapshot(self._store)
        try:
            await snapshot.open()
        except (KvError, CommandError) as failure:
            return Failed(
                error_reply(failure) if isinstance(failure, KvError) else encode_error(failure.text)
            ), NO_REVISION
        outcome = await self._run_in_sandbox(task, deadline, limit_s, snapshot)
        assert isinstance(outcome, (Done, Failed)), "expected a Done or Failed outcome from a snapshot run"
        return outcome, snapshot.revision

    def _ensure_worker(self, queue: RunQueue) -> None:
        if queue.worker is None and queue.waiting:
            queue.worker = worker = asyncio.get_running_loop().create_task(self._process_queue(queue))
            self._workers[worker] = queue
            worker.add_done_callback(self._workers.pop)

    def _hand_over(self, worker: asyncio.Task[Any]) -> None:
        queue = self._workers.get(worker)
        if queue is not None and queue.worker is worker:
            queue.worker = None
            self._ensure_worker(queue)

    def _requeue(self, runs: list[ScriptRun], *, at_end: bool = False) -> None:
        for run in runs if at_end else reversed(runs):
            queue = self._queues.queue_for(run)
            queue.waiting.insert(len(queue.waiting) if at_end else 0, run)
            self._ensure_worker(queue)

    async def _process_queue(self, queue: RunQueue) -> None:
        loop = asyncio.get_running_loop()
        worker = queue.worker
        assert worker is not None
        intent = WriteIntent(self._store.client, self._store.rng, self._queues.record_contention)
        try:
            while queue.waiting and queue.worker is worker:
                # It is safe to wait here, because no intent or sandbox is held.
                if self._store.cpu_account in self._time_shares.waiting:
                    await wait_for_turn(self._time_shares, self._store.cpu_account)
                    continue
                if queue.contended_keys:
                    await self._acquire_intent(queue, intent)
                runs = []
                for run in queue.take():
                    if run.deadline - loop.time() < REMAINING_MIN_S:
                        run.on_reply(self._store.with_root_cause(_TIMEOUT_ERROR), NO_REVISION)
                    else:
                        runs.append(run)
                if runs:
                    await self._run_batch(queue, runs, intent)
                intent.release()
        finally:
            intent.release()
            self._hand_over(worker)

    async def _acquire_intent(self, queue: RunQueue, intent: WriteIntent) -> None:
        first = queue.waiting[0]
        # Warm up a sandbox first, so that the intent does not block writers during startup. If none is available,
        # `_run_in_sandbox` reports the error.
        with suppress(KvError):
            async with self._sandboxes.acquire(self._store.share_owner, first.deadline):
                pass
        remaining_s = first.deadline - asyncio.get_running_loop().time()
        await intent.acquire(
            self._queues.plan_intent(queue),
            min(_INTENT_TIMEOUT_S, remaining_s / 2 - REMAINING_MIN_S),
            first.failed_attempt_s or 0,
        )

    async def _run_batch(self, queue: RunQueue, runs: list[ScriptRun], intent: WriteIntent) -> None:
        """Execute and commit a batch, then reply to its runs or requeue them."""
        loop = asyncio.get_running_loop()
        deadline = min([run.deadline for run in runs])
        parts = [part for run in runs for part in run.parts]
        failed_attempt_s = max([run.failed_attempt_s for run in runs if run.failed_attempt_s is not None], default=None)
        started_at = loop.time()
        may_use_mirror = (
            failed_attempt_s is None and started_at >= self._mirror_retry_at and not any(run.watched for run in runs)
        )
        may_grow = not runs[0].runs_alone and deadline >= started_at + _GROW_REMAINING_MIN_S
        task = Run(self._store.root, self._store.rng.getrandbits(62), parts, may_use_mirror, may_grow)
        batch = Batch(queue, runs)
        limit_s = _SCRIPT_TIMEOUT_S if len(parts) == 1 else BATCH_TIMEOUT_S
        for _ in range(_RUNS_PER_INTENT_MAX):
            outcome = await self._run_in_sandbox(task, deadline, limit_s, intent, batch)
            if isinstance(outcome, Failed):
                self._fail(runs, outcome.reply, NO_REVISION)
                return
            assert not isinstance(outcome, Checked), "unexpected Checked outcome for a script run"
            result = outcome
            if failed_attempt_s is None or queue is self._queues.common:
                break
            if not await intent.extend(
                self._record_keys(result.watched), max(failed_attempt_s, loop.time() - started_at)
            ):
                break
            if isinstance(result, Done) and not await self._find_changed(result.watched, deadline):
                break
        reply = block_replies.CHANGED
        revision = 0
        if isinstance(result, Done):
            result.replies = batch.sort_replies(result.replies)
            reply, revision = await self._commit(result, task.seed, runs, intent)
            effects_rejected = bool(result.effects) and reply.startswith(block_replies.REFUSED)
            if effects_rejected or (may_use_mirror and not result.used_mirror):
                self._mirror_retry_at = loop.time() + _MIRROR_BACKOFF_S
            if effects_rejected:  # a full store rejects effects but still accepts some commands
                self._requeue(runs)
                return
        intent.release()
        is_rejected = reply == block_replies.TOO_LARGE or reply.startswith(block_replies.REFUSED)
        is_stuck = is_rejected or (reply == block_replies.CHANGED and failed_attempt_s is not None)
        is_read_only = not (isinstance(result, Done) and result.writes)
        if is_stuck and is_read_only and (rerun := await self._rerun_on_snapshot(task, runs, deadline, limit_s)):
            result, revision = rerun
            reply = b""
        if reply == block_replies.CHANGED or reply.startswith(block_replies.DEFERRED):
            for run in runs:
                run.failed_attempt_s = loop.time() - started_at
            self._queues.record_conflict(queue, runs, await self._conflicting_keys(result, reply, deadline))
            # A listed range may change during every attempt, so keep its script from holding up the others.
            is_listing = is_stuck and isinstance(result, Done) and bool(result.listed)
            if is_listing:
                _split_batch(runs)
            self._requeue(await self._abort_stale_transactions(runs), at_end=is_listing)
        else:
            self._finish_batch(runs, result, reply, revision)

    async def _rerun_on_snapshot(
        self, task: Run, runs: list[ScriptRun], deadline: float, limit_s: float
    ) -> tuple[Done, int] | None:
        """Rerun a batch on a snapshot. Return its result and revision, or None if it uses WATCH, fails or writes."""
        if any(run.watched for run in runs):
            return None
        parts = [part for run in runs for part in run.parts]
        task = Run(task.root, task.seed, parts, is_snapshot=True)
        outcome, revision = await self._run_on_snapshot(task, deadline, limit_s if len(parts) == 1 else BATCH_TIMEOUT_S)
        return (outcome, revision) if isinstance(outcome, Done) and not outcome.writes else None

    async def _conflicting_keys(self, result: Done | Stale, reply: bytes, deadline: float) -> list[bytes]:
        """Return the record keys that kept a batch from committing, as far as they can be determined."""
        if reply != block_replies.CHANGED:
            return [reply.removeprefix(block_replies.DEFERRED)]
        if isinstance(result, Done) and result.effects:
            return await self._find_changed(self._effects_read_set(result.effects), deadline)
        return await self._find_changed(result.watched, deadline)

    def _finish_batch(self, runs: list[ScriptRun], result: Done | Stale, reply: bytes, revision: int) -> None:
        """Handle the store's reply to a batch that did not conflict."""
        if reply[:1].isalpha():  # rejected without any change
            self._fail(runs, rejection_reply(reply), revision)
        elif revision == NO_REVISION:
            for run in runs:
                run.on_reply(reply, revision)
        else:
            assert isinstance(result, Done)
            replies = iter(result.replies)
            for run in runs:
                run.on_reply(b"".join([next(replies) for _ in run.parts]), revision)

    async def _commit(self, result: Done, seed: int, runs: list[ScriptRun], intent: WriteIntent) -> tuple[bytes, int]:
        """Commit a batch's writes, or validate its reads. Return the store's reply and revision."""
        deadline = min([run.deadline for run in runs])
        watched = (*result.watched, *[entry for run in runs for entry in run.watched])
        commands = ((EFFECTS, result.effects),) if result.effects else (*result.listed, *result.commands)
        block = Block(0, 3, commands, watched, result.now_ms, seed)
        if result.writes:
            return await self._store.commit(block, intent, deadline)
        if not result.is_confirmed or len(watched) > len(result.watched) or intent.keys:
            # Verify that the reads are consistent and up to date.
            return await self._store.execute(block, writes=False, deadline=deadline)
        return b"", 0

    def _fail(self, runs: list[ScriptRun], reply: bytes, revision: int) -> None:
        """Handle a failed batch that changed nothing: send the error to a single run, or retry several individually."""
        if len(runs) == len(runs[0].parts) == 1:
            runs[0].on_reply(self._store.with_root_cause(reply), revision)
            return
        _split_batch(runs)
        self._requeue(runs)

    def _record_keys(self, watched: Iterable[WatchedKey]) -> list[bytes]:
        return [self._queues.record_key(entry.database, entry.key) for entry in watched]

    def _effects_read_set(self, packed: bytes) -> tuple[WatchedKey, ...]:
        watched = []
        for key, revision in effects.unpack(packed).read.items():
            database, _, name = key.removeprefix(self._store.root).partition(b"/")
            if database.isdigit():
                watched.append(WatchedKey(int(database), name, revision))
        return tuple(watched)

    async def _find_changed(self, watched: Sequence[WatchedKey], deadline: float) -> list[bytes]:
        """Return the record keys whose revision has changed, omitting any that could not be checked."""
        changed = []
        for database in sorted({entry.database for entry in watched}):
            keys = [entry for entry in watched if entry.database == database]
            block = Block(database, 3, ((b"_REVISIONS", *[entry.key for entry in keys]),))
            reply, _ = await self._store.execute(block, writes=False, deadline=deadline)
            if reply[:1] == b"*":
                revisions = map(int, reply.split(b":")[1:])
                changed += [
                    entry for entry, revision in zip(keys, revisions, strict=True) if entry.revision != revision
                ]
        return self._record_keys(changed)

    async def _abort_stale_transactions(self, runs: list[ScriptRun]) -> list[ScriptRun]:
        """Abort the transactions whose watched keys have changed, and return the remaining runs."""
        watching_runs = [run for run in runs if run.watched]
        remaining = [run for run in runs if not run.watched]
        unchanged = await asyncio.gather(*[self._is_unchanged(run.watched, run.deadline) for run in watching_runs])
        for run, is_unchanged in zip(watching_runs, unchanged, strict=True):
            if is_unchanged:
                remaining.append(run)
            else:
                run.on_reply(block_replies.CHANGED, 0)
        return remaining

    async def _is_unchanged(self, watched: tuple[WatchedKey, ...], deadline: float) -> bool:
        reply, _ = await self._store.execute(Block(0, 3, (), watched), writes=False, deadline=deadline)
        return reply != block_replies.CHANGED

    async def _run_in_sandbox(
        self, task: Task, deadline: float, limit_s: float, source: _Source = None, batch: Batch | None = None
    ) -> Outcome:
        """Run a task in a sandbox, which is killed after `limit_s` or at `deadline`."""
        loop = asyncio.get_running_loop()
        time_shares = self._time_shares
        cpu_account = self._store.cpu_account
        started_at = time_shares.now()

        def charge() -> None:  # sandboxes compete with the gateway for CPU
            time_shares.charge(cpu_account, (now := time_shares.now()) - started_at, now)

        async def send_query(query: Query) -> bytes | MoreParts:
            nonlocal started_at
            charge()
            try:
                return await self._handle_query(query, deadline, source, batch)
            finally:
                started_at = time_shares.now()

        try:
            if batch is None:
                await wait_for_turn(time_shares, cpu_account)
            async with self._sandboxes.acquire(self._store.share_owner, deadline) as sandbox:
                remaining_s = deadline - loop.time()
                if remaining_s < REMAINING_MIN_S:
                    return Failed(_TIMEOUT_ERROR)
                handover_timer = loop.call_later(
                    _SLOW_BATCH_THRESHOLD_S, self._hand_over, cast("asyncio.Task[Any]", asyncio.current_task())
                )
                started_at = time_shares.now()
                try:
                    outcome = await sandbox.run(task, send_query, min(limit_s, remaining_s))
                finally:
                    charge()
                    handover_timer.cancel()
        except KvError as failure:
            return Failed(error_reply(failure))
        # If most of the time was spent waiting, the script is not at fault and the client may retry.
        if isinstance(outcome, Failed) and outcome.timed_out and remaining_s < limit_s / 2:
            return Failed(_TIMEOUT_ERROR)
        return outcome

    async def _handle_query(
        self, query: Query, deadline: float, source: _Source, batch: Batch | None
    ) -> bytes | MoreParts:
        if query.kind == "more":
            assert batch is not None, "the sandbox requested more scripts outside a batch"
            return batch.grow(_GROW_REMAINING_MIN_S)
        if query.kind == "store" and isinstance(source, Snapshot):
            return await source.execute(query.database, 3, query.commands)
        if query.kind == "store":
            assert isinstance(source, WriteIntent), "unexpected store read while validating code"
            block = Block(query.database, 3, tuple(map(tuple, query.commands)), (), query.at_ms)
            return await self._store.read_with_intent(source, block, deadline)
        if query.kind == "name":
            return self._cursors.to_name(self._store.share_owner, query.args[0])
        if query.kind == "number":
            return self._cursors.to_number(self._store.share_owner, query.args[0])
        try:
            return msgpack.encode((await self._libraries.read(deadline))[1])
        except KvError as failure:
            return error_reply(failure)
        except CommandError as failure:
            return encode_error(failure.text)


def _split_batch(runs: list[ScriptRun]) -> None:
    for run in runs:
        run.runs_alone = True
        if run.pipeline is not None:
            run.pipeline.unbatch()


def _is_read_only(name: bytes) -> bool:
    """Return whether a command is known to be read-only. Scripts never are."""
    command = COMMANDS.get(name.upper())
    return command is not None and not command.writes
