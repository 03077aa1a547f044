"""Runs an encrypted `kvstore backup --follow` alongside compactions, and restores from its directory.

Each restored directory is started as a node, whose records must match what the observer saw at that revision.
`rights.py` checks its access keys and leases. The backup must contain exactly one chain per era: a compaction must not
leave a gap, and a chain must not continue across a disk rollback.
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
from kvstore import Put
from kvstore.backup.authentication import WriteKey
from kvstore.backup.changes import format_time
from kvstore.backup.directory import DirectoryReader, Span
from kvstore.protocol.model import RESTORED_AHEAD
from tests.campaigns.chaos.features.base import Feature, Program, Site
from tests.campaigns.chaos.features.observer import Observer, fingerprint, newest_revision
from tests.campaigns.chaos.features.rights import SECRET, Known, Rights, check_grants, check_leases, grants_of
from tests.campaigns.runner import Violation, checking
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import free_ports, run_command, until

# The follower tolerates drift in log time of up to 1 s, plus 1% of its downtime (docs/operate/backups.md).
_TIME_SLACK_S = 1.2
# Longer than an election, and much longer than the follower's poll interval.
_AWAY_MAX_S = 3.0
_UNAVAILABLE = 3
_POLL_S = 0.05


class Stamp(NamedTuple):
    """A revision that was committed or backed up between two Unix timestamps."""

    era: int
    revision: int
    began: float
    ended: float


class Restores(Feature):
    events = ("kill the backup", "pause the backup", "compact", "write a large transaction", "restore to a time",
              "restore to a revision", "restore the newest state")  # fmt: skip
    pause_s = 1.5

    def __init__(self, site: Site, rights: Rights, losses_s: list[float]) -> None:
        """Create the feature. `measure_data_loss` appends its results to `losses_s`."""
        import pyrage  # optional dependency

        super().__init__(site)
        self.follower = self.program("backup")
        self.steering = asyncio.Lock()
        """Held by any task that stops the follower or needs it running."""
        self._losses_s = losses_s
        self._rights = rights
        self._directory, self._identity = str(site.path / "followed"), site.path / "age.key"
        key = pyrage.x25519.Identity.generate()
        self._write_key = WriteKey.derive(str(key.to_public()), str(key))
        self._identity.touch(0o600)
        self._identity.write_text(f"{key}\n")
        self._observers: list[Observer] = []  # one for each era
        self._observing: asyncio.Task[None] | None = None
        self._written: list[Stamp] = []
        self._saved: list[Stamp] = []
        self._numbers = itertools.count(1)

    @property
    def _era(self) -> int:
        return len(self._observers) - 1

    async def start(self) -> None:
        self._observers.append(Observer())
        self._observing = asyncio.create_task(self._observers[-1].run(self.kv))
        if not self._era:
            self.follow()
            await self.caught_up()

    async def step(self) -> None:
        began = time.time()
        put = await self.kv.put(b"stamp/%d" % self.chance.randrange(50), b"", ttl=self.chance.uniform(1, 5))
        self._written.append(Stamp(self._era, put.revision, began, time.time()))

    async def finish(self) -> None:
        self._check_chains(await self.caught_up())
        code, _, err = await self._command("backup", "--check", self._directory, "--identity", str(self._identity))
        if code and not (self._era and "backup_incomplete" in err):
            raise Violation("the backup passes --check", err)
        await self._stop_observing()

    async def close(self) -> None:
        await super().close()
        await self._stop_observing()

    async def _stop_observing(self) -> None:
        if self._observing is not None:
            self._observing.cancel()
            await asyncio.gather(self._observing, return_exceptions=True)

    async def _command(self, *arguments: str) -> tuple[int, str, str]:
        environment = {**self.site.environment, "KVSTORE_URL": self.site.endpoints()}
        return await run_command(*arguments, "-ojson", main=self.site.main, environment=environment)

    # --- the follower -------------------------------------------------------------------------------------------------

    def follow(self) -> None:
        """Start the follower, or resume it if it is paused."""
        if self.follower.process is not None:
            self.follower.signal(signal.SIGCONT)
            return
        options = ("--write-key", f"{self._write_key.recipient}:{self._write_key.secret}", "--base-every", "30s")
        self.follower.launch("backup", "--follow", self._directory, *options, key=f"backup:{SECRET}@")

    def _spans(self) -> list[Span]:
        return DirectoryReader(self._directory, None, ()).spans if Path(self._directory, "MANIFEST").exists() else []

    async def caught_up(self) -> list[Span]:
        """Wait until the follower and the observer have seen every earlier write. Return the backup's chains."""
        began, revision = time.time(), await newest_revision(self.kv)

        async def has_all() -> bool:
            self.follower.check()
            return any(s.last_ms > 1000 * began and s.last_revision >= revision for s in self._spans()[-1:])

        with checking("the backup catches up"):
            await until(has_all, PATIENCE_S, f"the follower reaches revision {revision}", _POLL_S)
        spans = self._spans()
        self._saved.append(Stamp(self._era, spans[-1].last_revision, began, time.time()))
        await self._observed(revision)
        return spans

    async def _observed(self, revision: int) -> None:
        async def has_all() -> bool:
            if self._observing is not None and self._observing.done():
                self._observing.result()
            return self._observers[-1].revision >= revision

        await until(has_all, PATIENCE_S, f"the observer reaches revision {revision}")

    def _check_chains(self, spans: list[Span]) -> None:
        if len(spans) != self._era + 1:
            rule = "the backup has no gap" if len(spans) > self._era + 1 else "each rollback starts a new chain"
            raise Violation(rule, f"chains after {self._era} disk rollbacks: {list(map(str, spans))}")

    async def kill_the_backup(self) -> None:
        await self._interrupt(self.follower.kill)

    async def pause_the_backup(self) -> None:
        await self._interrupt(lambda: self.follower.signal(signal.SIGSTOP))

    async def _interrupt(self, stop: Callable[[], None]) -> None:
        async with self.steering:
            stop()
            await asyncio.sleep(self.chance.uniform(0, _AWAY_MAX_S) * self.site.pace)
            self.follow()

    async def compact(self) -> bool:
        async with self.steering:
            await self.caught_up()
            code, _, err = await self._command("compact")
            assert code in (0, _UNAVAILABLE), f"kvstore compact: {err}"
            self._check_chains(await self.caught_up())
        return not code

    async def write_a_large_transaction(self) -> None:
        """Write a transaction that the follower cannot fetch in a single page."""
        await self.kv.txn(success=[Put(b"many/%d" % number, self.chance.randbytes(1000)) for number in range(1000)])
        await self.kv.delete_prefix(b"many/")

    # --- disk rollbacks -----------------------------------------------------------------------------------------------

    async def paused_watcher(self) -> Program:
        """Start a `kvstore watch`, and pause it once it has printed an event."""
        watcher = self.program(f"watcher-{self._era}")
        watcher.launch("watch", "stamp/", "--prefix", "--timeout", f"{PATIENCE_S:g}")

        async def has_seen() -> bool:
            return "  put" in watcher.log()

        await until(has_seen, PATIENCE_S, "the watcher prints an event")
        watcher.signal(signal.SIGSTOP)
        return watcher

    async def check_who_is_told(self, watcher: Program) -> None:
        async def has_alarm() -> bool:
            return "backup_failed" in (await self.kv.status()).alarms

        with checking("a new chain raises the alarm"):
            await until(has_alarm, PATIENCE_S, "backup_failed")
        woken = await newest_revision(self.kv)

        async def has_ended() -> bool:
            shown = max(map(int, re.findall(r"(\d+)  put", watcher.log())))
            assert shown <= woken, f"{watcher.name} printed revision {shown}"
            return not watcher.running

        watcher.may_end = True
        watcher.signal(signal.SIGCONT)
        with checking("no watch continues across a rollback"):
            await until(has_ended, PATIENCE_S, f"{watcher.name} exits", _POLL_S)
            assert "revision_compacted" in watcher.log(), watcher.log()[-2000:]

    # --- restores -----------------------------------------------------------------------------------------------------

    async def _some_chain(self) -> tuple[int, Span]:
        self._check_chains(spans := await self.caught_up())
        return self.chance.choice(list(enumerate(spans)))

    async def restore_to_a_revision(self) -> bool:
        era, span = await self._some_chain()
        revision = self.chance.randint(span.first_revision, span.last_revision)
        restored = await self._restore(era, "--revision", str(revision), *(["--chain", str(era + 1)] * bool(self._era)))
        assert restored in (None, revision), f"--revision {revision} restored revision {restored}"
        return restored is not None

    async def restore_to_a_time(self) -> bool:
        era, span = await self._some_chain()
        at_ms = self.chance.randint(span.first_ms, span.last_ms)
        revision = await self._restore(era, "--at", format_time(at_ms))
        if revision is None:
            return False
        at, written = at_ms / 1000, [stamp for stamp in self._written if stamp.era == era]
        lacks = [stamp for stamp in written if stamp.ended < at - _TIME_SLACK_S and stamp.revision > revision]
        early = [stamp for stamp in written if stamp.began > at + _TIME_SLACK_S and stamp.revision <= revision]
        if lacks or early:
            raise Violation(
                "a restore matches the requested time",
                f"at {at}, revision {revision} lacks {lacks[:1]} and contains {early[-1:]}",
            )
        return True

    async def restore_the_newest_state(self) -> bool:
        spans = await self.caught_up()
        revision = await self._restore(self._era)
        assert revision is None or revision >= spans[-1].last_revision, f"restored {revision}, expected {spans[-1]}"
        self._check_chains(spans)
        return revision is not None

    async def restore_after_a_loss(self, lost_at: float) -> None:
        """Restore after the follower was killed at `lost_at`, and record how many seconds of writes are missing."""
        revision = self._spans()[-1].last_revision
        assert await self._restore(self._era) in (None, revision), f"the restore is not at revision {revision}"
        lacks = [stamp.ended for stamp in self._written if stamp.era == self._era and stamp.revision > revision]
        self._losses_s.append(lost_at - min([lost_at, *lacks]))

    async def _restore(self, era: int, *moment: str) -> int | None:
        """Restore to the point that the `target` options select, check the result, and return its revision.

        Returns None if the time is ambiguous or the observer skipped the revision. Raises `Violation` if a check fails.
        """
        saved = max(stamp.began for stamp in self._saved)
        node = Program(f"restored-{next(self._numbers)}", self.site)
        peer, client = (f"127.0.0.1:{port}" for port in free_ports(2))
        where = ("--name", "n1", "--data-dir", str(node.data_dir), "--peers", f"n1={peer}/{client}")
        code, out, err = await self._command(
            "restore", self._directory, *moment, "--identity", str(self._identity), *where
        )
        if code and "backup_time_unclear" in err:
            return None
        assert not code, f"kvstore restore {moment}: {err}"
        revision: int = json.loads(out)["revision"]
        node.launch("serve", *where, "--with-parent")
        try:
            async with kvstore.connect(client, timeout_s=PATIENCE_S) as kv:
                records = kv.scan(prefix=b"", revision=revision + RESTORED_AHEAD)  # before any lease has expired
                state, grants = sum([fingerprint(record) async for record in records]), await grants_of(kv)
            leases = await check_leases(client)
        finally:
            node.kill()
        await self._observed(await newest_revision(self.kv))
        seen = self._observers[era].states.get(revision)
        if seen not in (None, state):
            raise Violation("a restore matches the observed state", f"{node.name} {moment}: {json.loads(out)}")

        def after(stamps: list[Stamp]) -> float:
            return min((one.ended for one in stamps if one.era == era and one.revision > revision), default=math.inf)

        # Restoring the latest state uses the permissions from the follower's last poll, which may be later than its
        # last revision.
        known = Known(passed=after(self._written if moment else self._saved), polled=after(self._saved), saved=saved)
        async with self._rights.changing:
            check_grants(grants, self._rights.changes, era, revision, known)
        self.site.happened["restored leases renewed and revoked"] += leases
        shutil.rmtree(node.data_dir)
        return None if seen is None else revision
