"""Sorts script runs into *lines* (queues), so that scripts on contested keys do not delay the other scripts.

A key is *contested* if a script could not commit because another client had changed it, or held a write intent on it.
Example: many scripts update `jobs`, and one loses against another gateway. From then on, all scripts that declare
`jobs` wait in one line, which acquires a write intent on this key. A script on `cache` stays in the common line.

- All runs begin in the **common line**, which uses no write intents. Without contention, there is no other line.
- A run that declares a contested key joins the line of this key. Keys that one run declares share a line.
- If the contested key was not declared, nobody knows which run of the batch has read it. So each script of the batch
  gets a line of its own. If it conflicts there again, that line learns the key.
- A line with contested keys acquires a write intent on them before each batch (`runner.py`).
- If the intents of two lines have a key in common, the lines are merged, because they would wait for each other.

If no intent was needed for `_QUIET_S`, all of this is reset. That also happens after `_REMEMBERED_S`, so that scripts
do not stay in a line which they no longer need.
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
from kvstore.redis.gateway.scripts.runs import More, Part

# To forget a key that is still contested costs one batch. An intent that is not needed costs one round trip.
_QUIET_S, _REMEMBERED_S = 2.0, 30.0
# Keys that lead to a line. With the longest names, they take 4 MiB.
_KEYS_MAX = 1024
# With more lines, the batches would be small, and would wait for sandboxes during their intents.
_LINES_MAX = 8
# The other half of an intent is for the keys that the runs declare.
_LINE_KEYS_MAX = INTENT_KEYS_MAX // 2
# Scripts in one batch. More would make the first of them wait long for the last.
_TOGETHER_MAX = 64
_TOGETHER_BYTES_MAX = 8 * 1024 * 1024
# Scripts join a batch for this long after its start. They use its time, which must not be too old.
_GROWS_S = 0.05


class Pipeline(Protocol):
    """The scripts that a client has sent behind the one that runs. Libraries send those of many jobs on one connection.

    `parts` are the ones that run with it. The reply has their replies as well.
    """

    parts: list[Part]

    def join(self, most: int) -> None:
        """Add up to `most` scripts that have come by now."""

    def unbatch(self) -> None:
        """Remove all parts. They run later, one by one."""


class ScriptRun(Struct):
    """Commands of one client that run with nothing in between.

    Some of the `commands` may be EVAL with the text of its script. `keys` are the keys that they will probably read.
    `until` is when the client has to get its reply. `watched` are keys that must not have changed before.
    `runs_alone` is true if it has failed together with others. If it has lost an attempt, `lost_s` is how long that
    took.
    """

    database: int
    protocol: int
    commands: Sequence[Command]
    keys: Sequence[bytes]
    on_reply: OnReply
    until: float
    watched: tuple[WatchedKey, ...] = ()
    runs_alone: bool = False
    lost_s: float | None = None
    pipeline: Pipeline | None = None

    @property
    def parts(self) -> list[Part]:
        """Its commands, and the scripts that have joined them."""
        first = Part(self.database, self.protocol, self.commands, self.keys)
        return [first] if self.pipeline is None else [first, *self.pipeline.parts]

    @property
    def size_bytes(self) -> int:
        return sum([sum(map(len, command)) for command in self.commands])

    @property
    def script(self) -> int:
        """A hash of the first commands with their first arguments. For EVAL, that is the text of the script."""
        return hash(tuple([word for command in self.commands[:4] for word in command[:2]]))


class Line:
    """Runs that go in batches, one batch after the other. `worker` is the task that takes the next batch."""

    def __init__(self) -> None:
        self.waiting: deque[ScriptRun] = deque()
        self.contested: dict[bytes, None] = {}  # keys of records; the newest one is last
        self.last_intent: frozenset[bytes] = frozenset()  # its keys
        self.worker: asyncio.Task[None] | None = None

    def take(self) -> list[ScriptRun]:
        """Remove and return the next runs that may go together."""
        runs = list[ScriptRun]()
        self.add_to(runs, lambda _: True)
        return runs

    def add_to(self, runs: list[ScriptRun], may_join: Callable[[ScriptRun], bool]) -> None:
        """Move waiting runs to `runs`, as many as may go together. Then add the scripts of their pipelines."""
        waiting, size_bytes = self.waiting, sum([run.size_bytes for run in runs[1:]])
        room = _TOGETHER_MAX - sum([len(run.parts) for run in runs])
        while waiting and room > 0 and may_join(waiting[0]):
            if runs:
                size_bytes += waiting[0].size_bytes
                if size_bytes > _TOGETHER_BYTES_MAX or runs[0].runs_alone or waiting[0].runs_alone:
                    break
                # The store checks WATCH before the batch, so it would miss what the runs before this one write.
                if waiting[0].watched:
                    break
            runs.append(waiting.popleft())
            room -= len(runs[-1].parts)
        # The pipelines share the room that is left. So a long one keeps no other client waiting.
        for place, run in enumerate(runs):
            if run.pipeline is not None and not run.runs_alone:
                room += len(run.pipeline.parts)
                run.pipeline.join((room - len(run.pipeline.parts)) // (len(runs) - place))
                room -= len(run.pipeline.parts)


class Batch:
    """Runs of a line that go together. While a sandbox runs them, those that come meanwhile may join.

    So the sandbox works on the first scripts while the others are still on their way.
    """

    def __init__(self, line: Line, runs: list[ScriptRun]) -> None:
        """Runs that join are appended to `runs`."""
        self._line, self._runs = line, runs
        self._began = asyncio.get_running_loop().time()
        self._places = [place for place, run in enumerate(runs) for _ in run.parts]  # for each part, its run

    def grow(self, left_min_s: float) -> More:
        """Let the next scripts join, if they have this much time left and have not lost before. Return them."""
        now, runs = asyncio.get_running_loop().time(), self._runs
        if now > self._began + _GROWS_S:
            return More([])
        known, parts = Counter(self._places), list[Part]()
        self._line.add_to(runs, lambda run: run.lost_s is None and run.until >= now + left_min_s)
        for place, run in enumerate(runs):
            new = run.parts[known[place] :]
            parts += new
            self._places += [place] * len(new)
        return More(parts, ceil(1000 * (now - self._began)))

    def by_run(self, replies: list[bytes]) -> list[bytes]:
        """Take the replies in the order in which their parts have run. Return them in the order of the runs."""
        return [reply for _, reply in sorted(zip(self._places, replies, strict=True), key=itemgetter(0))]


class Lines:
    """The lines of one access key. Contested keys are named by their records, which begin with `root`."""

    def __init__(self, root: bytes) -> None:
        self._root = root
        self.common = Line()
        self._lines: list[Line] = []
        self._by_key: dict[bytes, Line] = {}
        self._by_script: dict[int, Line] = {}
        self._was_needed = False
        self._forgetting: asyncio.TimerHandle | None = None

    def record(self, database: int, key: bytes) -> bytes:
        return self._root + b"%d/%b" % (database, key)

    def of(self, run: ScriptRun) -> Line:
        """Return the line in which a run has to wait."""
        if not self._lines:
            return self.common
        for key in self._declared(run):
            if key in self._by_key:
                return self._by_key[key]
        return self._by_script.get(run.script, self.common)

    def wanted(self, line: Line) -> list[bytes]:
        """Return the keys for the next intent of a line. The most important ones are first."""
        declared = chain.from_iterable(map(self._declared, islice(line.waiting, _TOGETHER_MAX)))
        keys = list(dict.fromkeys(chain(line.contested, islice(declared, 4 * INTENT_KEYS_MAX))))
        line.last_intent = frozenset(keys[:INTENT_KEYS_MAX])
        for other in self._lines if line in self._lines else ():
            if other is not line and not line.last_intent.isdisjoint(other.last_intent):
                self._merge(other, line)
                break
        return keys

    def _merge(self, old: Line, line: Line) -> None:
        """Let the next runs of one line join another one. Runs in the old one still use write intents."""
        self._lines.remove(old)
        self._learn(line, list(old.contested))
        self._by_key = {key: line if one is old else one for key, one in self._by_key.items()}
        self._by_script = {script: line if one is old else one for script, one in self._by_script.items()}

    def note_loss(self, line: Line, runs: Sequence[ScriptRun], keys: Sequence[bytes]) -> None:
        """Note that a batch of this line could not commit because of these keys. They may be unknown."""
        if len(self._by_key) + len(self._by_script) > _KEYS_MAX - INTENT_KEYS_MAX:
            self._forget()
        undeclared = dict.fromkeys(keys[:INTENT_KEYS_MAX])
        contested = frozenset(undeclared)
        for run in runs:
            own = [key for key in self._declared(run) if key in contested]
            if own:
                joined = self._line_for(run)
                self._learn(joined, own)
                for key in own:
                    self._by_key.setdefault(key, joined)
                    undeclared.pop(key, None)
        if keys and not undeclared:
            return
        is_certain = line is not self.common or len({run.script for run in runs}) == 1
        for joined in {self._line_of_script(run): None for run in runs}:
            if is_certain:
                self._learn(joined, list(undeclared))

    def note_need(self) -> None:
        """Note that an intent has held back other writers."""
        self._was_needed = True

    def _declared(self, run: ScriptRun) -> Iterator[bytes]:
        """Yield the records of the first keys that a run declares. Further ones count as undeclared."""
        prefix = self.record(run.database, b"")
        keys = chain.from_iterable([part.keys for part in run.parts])
        return (prefix + key for key in islice(keys, INTENT_KEYS_MAX))

    def _line_for(self, run: ScriptRun) -> Line:
        """Return the line of a run. In the place of the common line, return a new one if there is room."""
        line = self.of(run)
        if line is not self.common:
            return line
        if len(self._lines) >= _LINES_MAX:
            self._lines.append(self._lines.pop(0))
        else:
            if not self._lines:
                self._remember(_REMEMBERED_S)
            self._lines.append(Line())
        return self._lines[-1]

    def _line_of_script(self, run: ScriptRun) -> Line:
        """Return the line of a run like `_line_for`. If it has none yet, all runs of its script will join this one."""
        if self.of(run) is self.common:
            self._by_script[run.script] = self._line_for(run)
        return self.of(run)

    def _learn(self, line: Line, keys: Sequence[bytes]) -> None:
        line.contested = dict.fromkeys(list({**line.contested, **dict.fromkeys(keys)})[-_LINE_KEYS_MAX:])

    def _remember(self, left_s: float) -> None:
        """Keep the lines for `_QUIET_S`. If they are needed meanwhile, keep them longer, but at most for `left_s`."""

        def decide() -> None:
            if self._was_needed and left_s > _QUIET_S:
                self._remember(left_s - _QUIET_S)
            else:
                self._forget()

        self._was_needed = False
        self._forgetting = asyncio.get_running_loop().call_later(_QUIET_S, decide)

    def _forget(self) -> None:
        """Let new runs join the common line. Runs that wait in another line still use write intents."""
        if self._forgetting is not None:
            self._forgetting.cancel()
        self._lines, self._by_key, self._by_script = [], {}, {}
