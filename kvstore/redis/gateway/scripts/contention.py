"""Queues for script runs, which keep scripts on contended keys from delaying other scripts.

A key is *contended* if a script failed to commit because another client had changed the key or held a write intent on
it. For example, many scripts update `jobs`, and one conflicts with another gateway. From then on, all scripts that
declare `jobs` share a queue that acquires a write intent on it, while a script on `cache` stays in the common queue.

- Runs start in the **common queue**, which uses no write intents. Without contention, it is the only queue.
- A run that declares a contended key joins that key's queue. Keys declared by the same run share a queue.
- If the contended key was not declared, any run in the batch could have read it, so each script gets its own queue. If
  the script conflicts again there, the key is added to that queue.
- A queue with contended keys acquires a write intent on them before each batch (`runner.py`).
- Queues whose intents overlap are merged, because they would otherwise wait for each other.

The assignments are reset after `_QUIET_PERIOD_S` without contention, or `_QUEUE_LIFETIME_S` at the latest, so that
scripts do not stay in a queue that they no longer need.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from math import ceil
from operator import itemgetter
from typing import Protocol

from msgspec import Struct

from kvstore.protocol.intents import INTENT_KEYS_MAX
from kvstore.protocol.model import WatchedKey
from kvstore.redis.gateway.cluster.store import OnReply
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.runs import MoreParts, Part

# Resetting too early costs one failed batch, whereas an unnecessary intent costs one round trip.
_QUIET_PERIOD_S = 2.0
_QUEUE_LIFETIME_S = 30.0
# Limit on keys mapped to queues. With the longest names, they take 4 MiB.
_KEYS_MAX = 1024
# With more queues, batches would be small and would hold their intents while waiting for a sandbox.
_QUEUES_MAX = 8
# Contended keys may fill half of a write intent. The other half is reserved for declared keys.
_QUEUE_KEYS_MAX = INTENT_KEYS_MAX // 2
# In a larger batch, the first script would wait too long for the last.
_BATCH_SCRIPTS_MAX = 64
_BATCH_BYTES_MAX = 8 * 1024 * 1024
# Scripts may join a running batch for this long. They share its timestamp, which must not be too old.
_JOIN_WINDOW_S = 0.05


class Pipeline(Protocol):
    """The scripts that a client has pipelined behind the running one, as job queue libraries often do.

    `parts` are those batched with the running script. Their replies are appended to its reply.
    """

    parts: list[Part]

    def extend_batch(self, limit: int) -> None:
        """Add up to `limit` of the scripts received so far."""

    def unbatch(self) -> None:
        """Requeue all parts to run individually."""


class ScriptRun(Struct):
    """One client's commands, to be run atomically.

    - `commands`: may include EVAL with the script's source.
    - `keys`: the keys that the commands are expected to read.
    - `deadline`: when the reply is due, in event loop time.
    - `watched`: keys that must be unchanged for the commands to run.
    - `runs_alone`: set after the run has failed as part of a batch.
    - `failed_attempt_s`: the duration of the last attempt that ended in a conflict, if any.
    """

    database: int
    protocol: int
    commands: Sequence[Command]
    keys: Sequence[bytes]
    on_reply: OnReply
    deadline: float
    watched: tuple[WatchedKey, ...] = ()
    runs_alone: bool = False
    failed_attempt_s: float | None = None
    pipeline: Pipeline | None = None

    @property
    def parts(self) -> list[Part]:
        first = Part(self.database, self.protocol, self.commands, self.keys)
        return [first] if self.pipeline is None else [first, *self.pipeline.parts]

    @property
    def size_bytes(self) -> int:
        return sum([sum(map(len, command)) for command in self.commands])

    @property
    def script_hash(self) -> int:
        """A hash of the first few command names and their first arguments, which for EVAL is the script's source."""
        return hash(tuple([word for command in self.commands[:4] for word in command[:2]]))


class RunQueue:
    """A queue of runs that are processed in batches. `worker` is the task that takes the next batch."""

    def __init__(self) -> None:
        self.waiting: deque[ScriptRun] = deque()
        self.contended_keys: dict[bytes, None] = {}  # record keys, newest last
        self.last_intent_keys: frozenset[bytes] = frozenset()
        self.worker: asyncio.Task[None] | None = None

    def take(self) -> list[ScriptRun]:
        runs = list[ScriptRun]()
        self.fill_batch(runs, lambda _: True)
        return runs

    def fill_batch(self, runs: list[ScriptRun], may_join: Callable[[ScriptRun], bool]) -> None:
        """Move as many waiting runs to `runs` as fit in one batch, then add their pipelined scripts."""
        waiting = self.waiting
        size_bytes = sum([run.size_bytes for run in runs[1:]])
        capacity = _BATCH_SCRIPTS_MAX - sum([len(run.parts) for run in runs])
        while waiting and capacity > 0 and may_join(waiting[0]):
            if runs:
                size_bytes += waiting[0].size_bytes
                if size_bytes > _BATCH_BYTES_MAX or runs[0].runs_alone or waiting[0].runs_alone:
                    break
                # The store checks WATCH before the batch, so it would miss writes by earlier runs in the same batch.
                if waiting[0].watched:
                    break
            runs.append(waiting.popleft())
            capacity -= len(runs[-1].parts)
        # Divide the remaining capacity among the pipelines, so that a long one cannot starve other clients.
        for index, run in enumerate(runs):
            if run.pipeline is not None and not run.runs_alone:
                capacity += len(run.pipeline.parts)
                run.pipeline.extend_batch((capacity - len(run.pipeline.parts)) // (len(runs) - index))
                capacity -= len(run.pipeline.parts)


class Batch:
    """Runs that execute and commit together.

    New runs may join during execution, so the sandbox can start on the first scripts while others are still arriving.
    """

    def __init__(self, queue: RunQueue, runs: list[ScriptRun]) -> None:
        """Runs that join are appended to `runs`."""
        self._queue = queue
        self._runs = runs
        self._started_at = asyncio.get_running_loop().time()
        self._run_indexes = [index for index, run in enumerate(runs) for _ in run.parts]  # one per part

    def grow(self, remaining_min_s: float) -> MoreParts:
        """Add and return waiting scripts that have at least `remaining_min_s` left and have not had a conflict."""
        now = asyncio.get_running_loop().time()
        runs = self._runs
        if now > self._started_at + _JOIN_WINDOW_S:
            return MoreParts([])
        part_counts = Counter(self._run_indexes)
        parts = list[Part]()
        self._queue.fill_batch(runs, lambda run: run.failed_attempt_s is None and run.deadline >= now + remaining_min_s)
        for index, run in enumerate(runs):
            new_parts = run.parts[part_counts[index] :]
            parts += new_parts
            self._run_indexes += [index] * len(new_parts)
        return MoreParts(parts, ceil(1000 * (now - self._started_at)))

    def sort_replies(self, replies: list[bytes]) -> list[bytes]:
        """Reorder replies from execution order to the order of their runs."""
        return [reply for _, reply in sorted(zip(self._run_indexes, replies, strict=True), key=itemgetter(0))]


class RunQueues:
    """The run queues of one access key. Contended keys are identified by record keys, which start with `root`."""

    def __init__(self, root: bytes) -> None:
        self._root = root
        self.common = RunQueue()
        self._queues: list[RunQueue] = []
        self._by_key: dict[bytes, RunQueue] = {}
        self._by_script: dict[int, RunQueue] = {}
        self._saw_contention = False
        self._reset_timer: asyncio.TimerHandle | None = None

    def record_key(self, database: int, key: bytes) -> bytes:
        return self._root + b"%d/%b" % (database, key)

    def queue_for(self, run: ScriptRun) -> RunQueue:
        if not self._queues:
            return self.common
        for key in self._declared_keys(run):
            if key in self._by_key:
                return self._by_key[key]
        return self._by_script.get(run.script_hash, self.common)

    def plan_intent(self, queue: RunQueue) -> list[bytes]:
        """Return the keys for a queue's next intent, most important first. May merge an overlapping queue into it."""
        declared = chain.from_iterable(map(self._declared_keys, islice(queue.waiting, _BATCH_SCRIPTS_MAX)))
        keys = list(dict.fromkeys(chain(queue.contended_keys, islice(declared, 4 * INTENT_KEYS_MAX))))
        queue.last_intent_keys = frozenset(keys[:INTENT_KEYS_MAX])
        for other in self._queues if queue in self._queues else ():
            if other is not queue and not queue.last_intent_keys.isdisjoint(other.last_intent_keys):
                self._merge(other, queue)
                break
        return keys

    def _merge(self, old: RunQueue, queue: RunQueue) -> None:
        """Redirect future runs from `old` to `queue`. Runs already in `old` still use write intents."""
        self._queues.remove(old)
        self._add_contended(queue, list(old.contended_keys))
        self._by_key = {key: queue if current is old else current for key, current in self._by_key.items()}
        self._by_script = {script: queue if current is old else current for script, current in self._by_script.items()}

    def record_conflict(self, queue: RunQueue, runs: Sequence[ScriptRun], keys: Sequence[bytes]) -> None:
        """Record that a batch from `queue` conflicted on `keys`, which is empty if they are unknown."""
        if len(self._by_key) + len(self._by_script) > _KEYS_MAX - INTENT_KEYS_MAX:
            self._reset()
        undeclared = dict.fromkeys(keys[:INTENT_KEYS_MAX])
        contended = frozenset(undeclared)
        for run in runs:
            run_keys = [key for key in self._declared_keys(run) if key in contended]
            if run_keys:
                target = self._dedicated_queue(run)
                self._add_contended(target, run_keys)
                for key in run_keys:
                    self._by_key.setdefault(key, target)
                    undeclared.pop(key, None)
        if keys and not undeclared:
            return
        is_attributable = queue is not self.common or len({run.script_hash for run in runs}) == 1
        for target in {self._script_queue(run): None for run in runs}:
            if is_attributable:
                self._add_contended(target, list(undeclared))

    def record_contention(self) -> None:
        """Record that an intent has held back other writers."""
        self._saw_contention = True

    def _declared_keys(self, run: ScriptRun) -> Iterator[bytes]:
        """Yield the record keys that a run declares. Any beyond `INTENT_KEYS_MAX` count as undeclared."""
        prefix = self.record_key(run.database, b"")
        keys = chain.from_iterable([part.keys for part in run.parts])
        return (prefix + key for key in islice(keys, INTENT_KEYS_MAX))

    def _dedicated_queue(self, run: ScriptRun) -> RunQueue:
        queue = self.queue_for(run)
        if queue is not self.common:
            return queue
        if len(self._queues) >= _QUEUES_MAX:
            self._queues.append(self._queues.pop(0))
        else:
            if not self._queues:
                self._schedule_reset(_QUEUE_LIFETIME_S)
            self._queues.append(RunQueue())
        return self._queues[-1]

    def _script_queue(self, run: ScriptRun) -> RunQueue:
        """Return the run's dedicated queue. If it has none, assign one to all runs of the same script."""
        if self.queue_for(run) is self.common:
            self._by_script[run.script_hash] = self._dedicated_queue(run)
        return self.queue_for(run)

    def _add_contended(self, queue: RunQueue, keys: Sequence[bytes]) -> None:
        queue.contended_keys = dict.fromkeys(list({**queue.contended_keys, **dict.fromkeys(keys)})[-_QUEUE_KEYS_MAX:])

    def _schedule_reset(self, remaining_s: float) -> None:

        def on_timer() -> None:
            if self._saw_contention and remaining_s > _QUIET_PERIOD_S:
                self._schedule_reset(remaining_s - _QUIET_PERIOD_S)
            else:
                self._reset()

        self._saw_contention = False
        self._reset_timer = asyncio.get_running_loop().call_later(_QUIET_PERIOD_S, on_timer)

    def _reset(self) -> None:
        """Send new runs to the common queue. Runs already in other queues still use write intents."""
        if self._reset_timer is not None:
            self._reset_timer.cancel()
        self._queues = []
        self._by_key = {}
        self._by_script = {}
