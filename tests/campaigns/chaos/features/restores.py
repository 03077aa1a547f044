"""Runs an encrypted `kvstore backup --follow` (the follower) alongside compactions, and restores from its directory.

Each restored directory is started as a node, whose records must match what the observer saw at that revision.
`rights.py` checks its access keys and leases. The backup must contain exactly one chain per generation (see `Feature`):
a compaction must not leave a gap, and a chain must not continue across a disk rollback.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import re
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import kvstore
from bench.rig.cluster import free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore import Put
from kvstore.backup.authentication import WriteKey
from kvstore.backup.directory import DirectoryReader, Span
from kvstore.backup.times import format_time
from kvstore.protocol.model import RESTORED_AHEAD
from tests.campaigns.chaos.features.base import Feature, FeatureContext, Program
from tests.campaigns.chaos.features.observer import Observer, fingerprint, latest_revision
from tests.campaigns.chaos.features.rights import SECRET, RestoreTimes, Rights, check_grants, check_leases, read_grants
from tests.campaigns.runner import Violation, checking

# The follower tolerates drift in log time of up to 1 s, plus 1% of its downtime (docs/operate/backups.md).
_TIME_SLACK_S = 1.2
# Longer than an election, and much longer than the follower's poll interval.
_DOWNTIME_MAX_S = 3.0
_EXIT_UNAVAILABLE = 3
_POLL_INTERVAL_S = 0.05


class TimedRevision(NamedTuple):
    """A revision that was committed or backed up between two Unix timestamps."""

    generation: int
    revision: int
    started_at: float
    ended_at: float


class Restores(Feature):
    events = ("kill the backup", "pause the backup", "compact", "write a large transaction", "restore to a time",
              "restore to a revision", "restore the newest state")  # fmt: skip
    pause_s = 1.5

    def __init__(self, context: FeatureContext, rights: Rights, losses_s: list[float]) -> None:
        import pyrage  # optional dependency

        super().__init__(context)
        self.follower = self.create_program("backup")
        self.follower_lock = asyncio.Lock()
        """Held by any task that stops the follower or needs it running."""
        self._losses_s = losses_s
        self._rights = rights
        self._directory, self._identity = str(context.path / "followed"), context.path / "age.key"
        key = pyrage.x25519.Identity.generate()
        self._write_key = WriteKey.derive(str(key.to_public()), str(key))
        self._identity.touch(0o600)
        self._identity.write_text(f"{key}\n")
        self._observers: list[Observer] = []  # one per generation
        self._observer_task: asyncio.Task[None] | None = None
        self._written_revisions: list[TimedRevision] = []
        self._backed_up_revisions: list[TimedRevision] = []
        self._restore_counter = itertools.count(1)

    @property
    def _generation(self) -> int:
        return len(self._observers) - 1

    async def start(self) -> None:
        self._observers.append(Observer())
        self._observer_task = asyncio.create_task(self._observers[-1].run(self.kv))
        if not self._generation:
            self.resume_follower()
            await self.wait_until_caught_up()

    async def step(self) -> None:
        started_at = time.time()
        put = await self.kv.put(b"stamp/%d" % self.rng.randrange(50), b"", ttl=self.rng.uniform(1, 5))
        self._written_revisions.append(TimedRevision(self._generation, put.revision, started_at, time.time()))

    async def finish(self) -> None:
        self._check_chains(await self.wait_until_caught_up())
        code, _, err = await self._command("backup", "--check", self._directory, "--identity", str(self._identity))
        if code and not (self._generation and "backup_incomplete" in err):
            raise Violation("the backup passes --check", err)
        await self._stop_observing()

    async def close(self) -> None:
        await super().close()
        await self._stop_observing()

    async def _stop_observing(self) -> None:
        if self._observer_task is not None:
            self._observer_task.cancel()
            await asyncio.gather(self._observer_task, return_exceptions=True)

    async def _command(self, *arguments: str) -> tuple[int, str, str]:
        environment = {**self.context.environment, "KVSTORE_URL": self.context.endpoints()}
        return await run_command(*arguments, "-ojson", main=self.context.main, environment=environment)

    def resume_follower(self) -> None:
        if self.follower.process is not None:
            self.follower.signal(signal.SIGCONT)
            return
        options = ("--write-key", f"{self._write_key.recipient}:{self._write_key.secret}", "--base-every", "30s")
        self.follower.launch("backup", "--follow", self._directory, *options, key=f"backup:{SECRET}@")

    def _spans(self) -> list[Span]:
        return DirectoryReader(self._directory, None, ()).spans if Path(self._directory, "MANIFEST").exists() else []

    async def wait_until_caught_up(self) -> list[Span]:
        """Wait until the follower and the observer have seen every earlier write. Return the backup's chains."""
        started_at = time.time()
        revision = await latest_revision(self.kv)

        async def has_caught_up() -> bool:
            self.follower.check()
            return any(s.last_ms > 1000 * started_at and s.last_revision >= revision for s in self._spans()[-1:])

        with checking("the backup catches up"):
            await until(has_caught_up, PATIENCE_S, f"the backup to reach revision {revision}", _POLL_INTERVAL_S)
        spans = self._spans()
        self._backed_up_revisions.append(
            TimedRevision(self._generation, spans[-1].last_revision, started_at, time.time())
        )
        await self._wait_for_observer(revision)
        return spans

    async def _wait_for_observer(self, revision: int) -> None:
        async def has_caught_up() -> bool:
            if self._observer_task is not None and self._observer_task.done():
                self._observer_task.result()
            return self._observers[-1].revision >= revision

        await until(has_caught_up, PATIENCE_S, f"the observer to reach revision {revision}")

    def _check_chains(self, spans: list[Span]) -> None:
        if len(spans) != self._generation + 1:
            rule = "the backup has no gap" if len(spans) > self._generation + 1 else "each rollback starts a new chain"
            raise Violation(rule, f"chains after {self._generation} disk rollbacks: {list(map(str, spans))}")

    async def kill_backup(self) -> None:
        await self._interrupt(self.follower.kill)

    async def pause_backup(self) -> None:
        await self._interrupt(lambda: self.follower.signal(signal.SIGSTOP))

    async def _interrupt(self, stop: Callable[[], None]) -> None:
        async with self.follower_lock:
            stop()
            await asyncio.sleep(self.rng.uniform(0, _DOWNTIME_MAX_S) * self.context.pace)
            self.resume_follower()

    async def compact(self) -> bool:
        async with self.follower_lock:
            await self.wait_until_caught_up()
            code, _, err = await self._command("compact")
            assert code in (0, _EXIT_UNAVAILABLE), f"kvstore compact failed: {err}"
            self._check_chains(await self.wait_until_caught_up())
        return not code

    async def write_large_transaction(self) -> None:
        """Write a transaction that the follower cannot fetch in a single page."""
        await self.kv.txn(success=[Put(b"many/%d" % number, self.rng.randbytes(1000)) for number in range(1000)])
        await self.kv.delete_prefix(b"many/")

    async def start_paused_watcher(self) -> Program:
        watcher = self.create_program(f"watcher-{self._generation}")
        watcher.launch("watch", "stamp/", "--prefix", "--timeout", f"{PATIENCE_S:g}")

        async def has_printed_event() -> bool:
            return "  put" in watcher.log()

        await until(has_printed_event, PATIENCE_S, "the watcher to print an event")
        watcher.signal(signal.SIGSTOP)
        return watcher

    async def check_rollback_is_reported(self, watcher: Program) -> None:
        async def has_alarm() -> bool:
            return "backup_failed" in (await self.kv.status()).alarms

        with checking("a new chain raises the alarm"):
            await until(has_alarm, PATIENCE_S, "the backup_failed alarm")
        resume_revision = await latest_revision(self.kv)

        async def has_exited() -> bool:
            last_printed = max(map(int, re.findall(r"(\d+)  put", watcher.log())))
            assert last_printed <= resume_revision, (
                f"{watcher.name} should have exited, but printed revision {last_printed}"
            )
            return not watcher.running

        watcher.may_exit = True
        watcher.signal(signal.SIGCONT)
        with checking("no watch continues across a rollback"):
            await until(has_exited, PATIENCE_S, f"{watcher.name} to exit", _POLL_INTERVAL_S)
            assert "revision_compacted" in watcher.log(), watcher.log()[-2000:]

    async def _random_chain(self) -> tuple[int, Span]:
        self._check_chains(spans := await self.wait_until_caught_up())
        return self.rng.choice(list(enumerate(spans)))

    async def restore_to_revision(self) -> bool:
        generation, span = await self._random_chain()
        revision = self.rng.randint(span.first_revision, span.last_revision)
        chain_option = ["--chain", str(generation + 1)] if self._generation else []
        restored_revision = await self._restore(generation, "--revision", str(revision), *chain_option)
        assert restored_revision in (None, revision), (
            f"expected to restore revision {revision}, got {restored_revision}"
        )
        return restored_revision is not None

    async def restore_to_time(self) -> bool:
        generation, span = await self._random_chain()
        at_ms = self.rng.randint(span.first_ms, span.last_ms)
        revision = await self._restore(generation, "--at", format_time(at_ms))
        if revision is None:
            return False
        target_s = at_ms / 1000
        written = [stamp for stamp in self._written_revisions if stamp.generation == generation]
        earliest = target_s - _TIME_SLACK_S
        latest = target_s + _TIME_SLACK_S
        missing = [stamp for stamp in written if stamp.ended_at < earliest and stamp.revision > revision]
        too_new = [stamp for stamp in written if stamp.started_at > latest and stamp.revision <= revision]
        if missing or too_new:
            raise Violation(
                "a restore matches the requested time",
                f"at {target_s}, revision {revision} lacks {missing[:1]} and contains {too_new[-1:]}",
            )
        return True

    async def restore_newest_state(self) -> bool:
        spans = await self.wait_until_caught_up()
        revision = await self._restore(self._generation)
        assert revision is None or revision >= spans[-1].last_revision, f"restored {revision}, expected {spans[-1]}"
        self._check_chains(spans)
        return revision is not None

    async def measure_data_loss(self, lost_at: float) -> None:
        """Restore after the follower was killed at `lost_at`, and record how many seconds of writes are missing."""
        revision = self._spans()[-1].last_revision
        assert await self._restore(self._generation) in (None, revision), f"the restore is not at revision {revision}"
        lost_write_times = [
            stamp.ended_at
            for stamp in self._written_revisions
            if stamp.generation == self._generation and stamp.revision > revision
        ]
        self._losses_s.append(lost_at - min([lost_at, *lost_write_times]))

    async def _restore(self, generation: int, *target: str) -> int | None:
        """Restore to the point that the `target` options select, check the result, and return its revision.

        Returns None if the time is ambiguous or the observer skipped the revision. Raises `Violation` if a check fails.
        """
        saved_at = max(stamp.started_at for stamp in self._backed_up_revisions)
        node = Program(f"restored-{next(self._restore_counter)}", self.context)
        peer, client = (f"127.0.0.1:{port}" for port in free_ports(2))
        node_options = ("--name", "n1", "--data-dir", str(node.data_dir), "--peers", f"n1={peer}/{client}")
        code, out, err = await self._command(
            "restore", self._directory, *target, "--identity", str(self._identity), *node_options
        )
        if code and "backup_time_unclear" in err:
            return None
        assert not code, f"kvstore restore {target} failed: {err}"
        revision: int = json.loads(out)["revision"]
        node.launch("serve", *node_options, "--with-parent")
        try:
            async with kvstore.connect(client, timeout_s=PATIENCE_S) as kv:
                records = kv.scan(prefix=b"", revision=revision + RESTORED_AHEAD)  # before any lease has expired
                state, grants = sum([fingerprint(record) async for record in records]), await read_grants(kv)
            lease_count = await check_leases(client)
        finally:
            node.kill()
        await self._wait_for_observer(await latest_revision(self.kv))
        expected_state = self._observers[generation].states.get(revision)
        if expected_state not in (None, state):
            raise Violation("a restore matches the observed state", f"{node.name} {target}: {json.loads(out)}")

        def next_revision_at(stamps: list[TimedRevision]) -> float:
            return min(
                (stamp.ended_at for stamp in stamps if stamp.generation == generation and stamp.revision > revision),
                default=math.inf,
            )

        # Restoring the latest state uses the permissions from the follower's last poll, which may be later than its
        # last revision.
        times = RestoreTimes(
            past_restore_point_at=next_revision_at(self._written_revisions if target else self._backed_up_revisions),
            polled_at=next_revision_at(self._backed_up_revisions),
            saved_at=saved_at,
        )
        async with self._rights.lock:
            check_grants(grants, self._rights.changes, generation, revision, times)
        self.context.counts["restored leases renewed and revoked"] += lease_count
        shutil.rmtree(node.data_dir)
        return None if expected_state is None else revision
