"""Continuous backup (`kvstore backup --follow`), which saves a cluster's changes alongside base backups.

Polling continues while a base is taken, so a large base does not delay the saving of changes.

A revision alone does not identify a history, because a cluster whose disks are rolled back reuses the lost revisions.
To detect this, each poll asks the cluster to verify the previous poll's fingerprint. Each base's fingerprint is
verified too.

A commit's time is its log time plus the lag of log time behind the wall clock. The lag grows while the whole cluster is
down, and then shrinks slowly. If it has changed since the follower last caught up, the commits in between are given an
earliest and a latest possible time.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, Protocol, TypeVar

from msgspec.structs import replace

from kvstore.backup.access import SavedAccess
from kvstore.backup.changes import Step, TimedCommit, show_time
from kvstore.backup.directory import Base, DirectoryWriter
from kvstore.backup.take import Listener, Source, back_up_to
from kvstore.protocol.digests import access_digest
from kvstore.protocol.errors import KvError, Refused, StartupError, Unavailable
from kvstore.protocol.model import INT64_MAX, BackupResult, ChangesPage, ReadChanges, Renewal
from kvstore.system.env import Log, SystemClock

T = TypeVar("T")

# The recovery point objective is 2 s, most of which is headroom for a slow disk or a busy machine.
POLL_S = 0.2
# How often to update the manifest's time while the cluster is idle.
_IDLE_MS = 1_000
# How often to prune old files and report to the cluster, which raises an alarm after two minutes without a report.
_NOTE_S = 10.0
# Short, so that an unresponsive cluster does not hold up the next poll.
_NOTE_TIMEOUT_S = 0.5
# Back off after a failed base, because each attempt puts load on a node.
_BASE_RETRY_S = 5.0
# A rolling restart may interrupt a few bases. More consecutive failures raise the alarm, because nothing can be pruned
# without a new base.
_BASE_FAILURES_MAX = 5
# Log time loses a few milliseconds at each leader change, so small changes in lag are ignored.
_SAME_LAG_MS = 1_000
# A larger backward jump cannot be skew between nodes, and means that the chain's times were wrong.
_CLOCK_BACK_MS = 60_000
# Requests only the revision, the time, and when each access key last changed.
_NOTHING = ReadChanges(renewed_ms=INT64_MAX)
_ROLLED_BACK = (
    "the cluster has lost changes, because its disks were rolled back to an earlier copy. The backup still contains "
    "them, up to revision {}. Recently removed access keys may be valid again"
)


class _Making(NamedTuple):
    """A base that is being written. The task returns its summary and its hash."""

    task: asyncio.Task[tuple[BackupResult, bytes]]
    segment: int
    link: bytes


class Followed(Source, Listener, Protocol):
    """The client methods that a follower needs."""

    async def changes(self, request: ReadChanges) -> tuple[str, ChangesPage]: ...
    async def note_backup_failure(self, problem: str, *, timeout: float | None = None) -> None: ...


class Follower:
    def __init__(
        self, client: Followed, writer: DirectoryWriter, log: Log, *, keep_s: float, base_every_s: float
    ) -> None:
        self._client, self._writer, self._log = client, writer, log
        self._keep_ms, self._base_every_ms = int(keep_s * 1000), int(base_every_s * 1000)
        self._number = secrets.randbits(62)
        self._making: _Making | None = None
        self._is_checked = False
        self._needs_chain = not writer.manifest.chains or not writer.chain.bases or writer.chain.is_lost
        self._needs_chain = self._needs_chain or writer.chain.fingerprint is None  # 1.0.0 chains cannot be verified
        self._renewals: tuple[Renewal, ...] = ()
        self._committed_ms = self._base_failures = 0
        self._note_at = self._base_at = self._tidy_at = 0.0

    async def run(self) -> None:
        """Poll until cancelled, retrying while the cluster is unavailable.

        Raises `OSError` if the disk fails, `StartupError` if the directory belongs to another cluster, and `Refused` if
        the cluster rejects the access key.
        """
        is_unavailable = False
        try:
            while True:
                try:
                    has_all = await self.poll()
                except Unavailable as error:
                    if not is_unavailable:
                        self._log.warning("waiting for the cluster", error=str(error))
                    is_unavailable = has_all = True
                else:
                    if is_unavailable:
                        self._log.info("the cluster is available again")
                    is_unavailable = False
                if has_all:
                    await asyncio.sleep(POLL_S)
        except OSError as error:
            self._writer.manifest.problem = f"cannot write to the backup directory: {error.strerror}"
            await self._note(is_fresh=False)
            raise
        finally:
            await self.stop_base()

    async def poll(self) -> bool:
        """Save one page of changes, run any maintenance that is due, and return whether the backup has caught up.

        Raises `Unavailable` in addition to the errors of `run`.
        """
        writer, now = self._writer, asyncio.get_running_loop().time
        if not writer.is_trusted:
            await self._set_aside()
        if not self._is_checked:
            await self._check_cluster()
            await self._drop_old()  # before writing, because the disk may be full
            if not writer.manifest.chains:  # a directory with files but no manifest is rejected on restart
                await _in_thread(writer.commit)
        is_due = now() >= self._tidy_at
        if is_due and not self._needs_chain and (lost := await _in_thread(writer.lost_file)):
            self._break(f"{lost} is missing or truncated")
        if self._needs_chain:
            await self.stop_base()
            page, asked_ms = await self._page(_NOTHING)
            writer.begin_chain((page.revision, page.checksum), asked_ms, page.lag_ms)
            self._needs_chain, self._base_at = False, 0.0
        if self._making is None and now() >= self._base_at and self._is_base_due():
            self._begin_base()
        try:
            has_all = await self._save_page()
            if has_all and self._making is not None and self._making.task.done():
                await self._end_base(self._making)
        except Refused as error:
            if error.code not in ("revision_compacted", "revision_in_future", "history_diverged"):
                raise
            await self._check_cluster()
            if error.code == "revision_compacted":
                self._break(f"the cluster no longer has the changes after revision {writer.chain.revision}")
            else:
                writer.chain.is_lost = True
                self._break(_ROLLED_BACK.format(writer.chain.revision))
                await self._commit()
            return False
        is_whole = bool(writer.chain.bases) and not self._needs_chain
        if is_whole and now() >= self._tidy_at:
            self._tidy_at = now() + _NOTE_S
            await self._drop_old()
        # Under load, the first poll after a sleep rarely catches up, so defer the report until one does.
        is_fresh = is_whole and has_all
        if now() >= self._note_at and (is_fresh or writer.manifest.problem):
            self._note_at = now() + _NOTE_S
            await self._note(is_fresh=is_fresh)
        return has_all

    # --- the cluster --------------------------------------------------------------------------------------------------

    async def _check_cluster(self) -> None:
        await self._page(_NOTHING)
        status, manifest = await self._client.status(), self._writer.manifest
        manifest.ancestors = manifest.ancestors or (status.cluster_id, *status.ancestors)
        self._check_id(status.cluster_id)
        self._is_checked = True

    async def _set_aside(self) -> None:
        """Quarantine backups that are not signed with our keys, unless they belong to another cluster."""
        await self._page(_NOTHING)
        previous = await _in_thread(self._writer.set_aside)
        why = f"the earlier backups are not signed with the follower's keys, and were moved to {previous}"
        self._log.error("starting a new base", why=why)
        self._writer.manifest.problem, self._needs_chain = why, True

    def _check_id(self, cluster_id: str) -> None:
        for own in self._writer.manifest.ancestors[:1]:
            if cluster_id != own:
                raise StartupError(
                    f"{self._writer.path} contains backups of cluster {own}, but this is cluster {cluster_id}. Note "
                    "that a restored cluster gets a new id. Check the endpoints, or use a new directory",
                    code="wrong_cluster",
                )

    async def _page(self, request: ReadChanges) -> tuple[ChangesPage, int]:
        """Return a page, and a lower bound on when the request was sent according to the node's clock."""
        now = asyncio.get_running_loop().time
        sent = now()
        cluster_id, page = await self._client.changes(replace(request, follower=self._number))
        self._check_id(cluster_id)
        return page, page.clock_ms - int((now() - sent) * 1000) - 1

    async def _note(self, *, is_fresh: bool) -> None:
        """Report the backup's status. Errors are only logged, because the cluster raises an alarm if reports stop."""
        manifest = self._writer.manifest
        try:
            if manifest.problem:
                await self._client.note_backup_failure(manifest.problem, timeout=_NOTE_TIMEOUT_S)
                manifest.problem = ""
            if is_fresh:
                await self._client.note_backup(self._writer.chain.revision, following=True, timeout=_NOTE_TIMEOUT_S)
        except KvError as error:
            self._log.warning("failed to report the backup status to the cluster", error=str(error))

    def _break(self, why: str) -> None:
        self._log.error(
            "the backup has a gap; starting a new base", why=why, after=show_time(self._writer.chain.time_ms)
        )
        self._writer.manifest.problem, self._needs_chain, self._note_at = f"the backup has a gap: {why}", True, 0.0

    # --- changes ------------------------------------------------------------------------------------------------------

    async def _save_page(self) -> bool:
        chain = self._writer.chain
        request = ReadChanges(
            chain.revision + 1, chain.skip, chain.renewed_ms, 0, chain.fingerprint, chain.access_fingerprint
        )
        page, asked_ms = await self._page(request)
        renewals, renewed_ms = list(page.renewals), page.log_time_ms
        while page.more_renewals:  # terminates, because pages are read faster than leases can be renewed
            last = renewals[-1]
            page, asked_ms = await self._page(replace(request, renewed_ms=last.log_time_ms, after_lease=last.lease))
            renewals += page.renewals
        if page.clock_ms < chain.time_ms - _CLOCK_BACK_MS:
            self._break("the cluster's clock went backwards")
            return False
        access, fingerprint, access_fingerprint = None, (page.revision, page.checksum), page.access_fingerprint
        if page.access_digest != chain.access_digest:
            keys, revoked = await self._client.access_list(), await self._client.certificates_revoked()
            # Read the change times after the keys, so that a concurrently changed key looks too new, never too old.
            later, _ = await self._page(replace(_NOTHING, fingerprint=fingerprint))
            access, access_fingerprint = SavedAccess(keys, revoked, later.access_changes), later.access_fingerprint
        leapt_ms = (await self._client.status()).leapt_ms if page.commits or access else None
        commits = self._timed(page)
        has_all = page.next_revision > page.revision
        until_ms = max(chain.time_ms, asked_ms, *(timed.latest_ms for timed in commits[-1:]))
        if not has_all:
            until_ms = commits[-1].earliest_ms - 1  # further commits may have the same time
        revision = page.next_revision - 1
        step = Step(
            revision, chain.time_ms, until_ms, page.clock_ms, page.lag_ms, commits, tuple(renewals), access, leapt_ms
        )
        # Every poll repeats the last millisecond's renewals until another log entry is written.
        has_news = bool(commits or access or not set(renewals) <= set(self._renewals))
        has_news = has_news or abs(page.lag_ms - chain.lag_ms) > _SAME_LAG_MS
        self._renewals = step.renewals
        if has_all and page.lag_ms - chain.lag_ms > _CLOCK_BACK_MS:
            chain.leaps += ((chain.time_ms, until_ms),)
        chain.revision, chain.skip, chain.time_ms, chain.renewed_ms = (
            step.revision,
            page.next_skip,
            until_ms,
            renewed_ms,
        )
        chain.fingerprint, chain.access_fingerprint = fingerprint, access_fingerprint
        if has_all:
            chain.lag_ms = page.lag_ms
        if access is not None:
            chain.access_digest = access_digest(access.keys, access.revoked)
        if has_news:
            await _in_thread(lambda: self._writer.append(step))
        if has_news or until_ms - self._committed_ms >= _IDLE_MS:
            await self._commit()
        return has_all

    def _timed(self, page: ChangesPage) -> tuple[TimedCommit, ...]:
        chain = self._writer.chain
        lags = sorted((chain.lag_ms, page.lag_ms))
        if lags[1] - lags[0] <= _SAME_LAG_MS:
            lags = [page.lag_ms] * 2
        timed = []
        for commit in page.commits:
            # A commit missing from the last poll happened after it, even if its log time is earlier.
            earliest, latest = (max(chain.time_ms + 1, min(commit.log_time_ms + lag, page.clock_ms)) for lag in lags)
            if chain.skip and commit.revision == chain.revision + 1:
                earliest = chain.time_ms + 1  # match the part that is already saved
            timed.append(TimedCommit(earliest, latest, commit))
        return tuple(timed)

    async def _commit(self) -> None:
        await _in_thread(self._writer.commit)
        self._committed_ms = self._writer.chain.time_ms

    # --- bases --------------------------------------------------------------------------------------------------------

    def _is_base_due(self) -> bool:
        writer, chain = self._writer, self._writer.chain
        if not chain.bases or writer.recipients != writer.manifest.recipients:
            return True
        return chain.time_ms - chain.bases[-1].time_ms >= self._base_every_ms

    def _begin_base(self) -> None:
        writer, chain = self._writer, self._writer.chain
        segment, name = writer.begin_base()
        chain.renewed_ms, chain.access_digest = 0, b""  # include all leases and access keys in the next step

        async def write() -> tuple[BackupResult, bytes]:
            sha = hashlib.sha256()  # hash while writing, because the file could be tampered with on disk
            made = await back_up_to(
                self._client, name, dir_fd=writer.dir_fd, overwrite=True, progress=lambda *_: None, keys=writer.keys,
                on_encrypted=sha.update,
            )  # fmt: skip
            await self._check_cluster()
            return made, sha.digest() if writer.keys else await asyncio.to_thread(writer.sha256, name)

        self._making = _Making(asyncio.create_task(write()), segment, chain.link)

    async def _end_base(self, making: _Making) -> None:
        """Add a finished base to the chain, provided that the chain has reached its revision.

        Raises `Refused` (`history_diverged`) if they belong to different histories.
        """
        writer, chain = self._writer, self._writer.chain
        try:
            made, sha256 = making.task.result()
        except (Refused, Unavailable) as error:
            self._log.warning("base backup failed; retrying", error=str(error))
            self._making, self._base_at = None, asyncio.get_running_loop().time() + _BASE_RETRY_S
            self._base_failures += 1
            if self._base_failures > _BASE_FAILURES_MAX:
                writer.manifest.problem = f"{self._base_failures} consecutive base backups failed: {error}"
            return
        if chain.revision < made.revision or self._needs_chain:
            return
        for fingerprint in ((made.revision, made.checksum), chain.fingerprint):
            await self._page(replace(_NOTHING, fingerprint=fingerprint))
        chain.bases.append(Base(making.segment, making.link, made.revision, chain.time_ms, sha256, made.digest))
        writer.manifest.recipients, self._base_failures = writer.recipients, 0
        self._making, self._note_at, self._tidy_at = None, 0.0, 0.0
        await self._commit()
        await _in_thread(writer.remove_unused)
        self._log.info("base backup complete", revision=made.revision, time=show_time(chain.time_ms))

    async def stop_base(self) -> None:
        """Cancel the base backup in progress, if any."""
        if self._making is not None:
            task, self._making = self._making.task, None
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _drop_old(self) -> None:
        writer = self._writer
        if self._making is not None or not writer.manifest.chains:
            return
        # Use the earlier of two clocks, so that one clock jumping ahead cannot expire backups.
        oldest_ms = min(writer.chain.time_ms, SystemClock.wall_ms()) - self._keep_ms
        if writer.drop_before(oldest_ms):
            await self._commit()
            await _in_thread(writer.remove_unused)
        await _in_thread(lambda: writer.remove_previous(oldest_ms))


async def _in_thread(work: Callable[[], T]) -> T:
    """Run `func` in a thread and wait for it even if cancelled, so that it cannot write after the lock is released."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        with suppress(OSError):
            await working
        raise
