"""Continuous backup (`kvstore backup --follow`): saves a cluster's changes beside base backups (`directory.py`).

A base is read while the polls go on. So a large base does not delay the changes.

A revision does not prove one history: if the disks of a cluster are rolled back to an earlier copy, it uses the lost
revisions again. To detect this, each poll has the cluster check the fingerprint of the previous poll. The fingerprint
of each base is checked too.

The time of a commit is its log time, plus how far log time is behind the clock. That lag grows when the whole cluster
is down, and then shrinks slowly. If it has changed since the follower last had everything, the commits in between get
two times: the earliest and the latest that is possible.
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

# At most 2 s may be lost. Most of that is left for a slow disk and a busy machine.
POLL_S = 0.2
# How often the manifest of an idle cluster gets a new time.
_IDLE_MS = 1_000
# How often old files are dropped, and the cluster hears that the backup is fresh. Its alarm comes after two minutes.
_NOTE_S = 10.0
# A note must not delay the next poll by much, also if the cluster cannot take it.
_NOTE_TIMEOUT_S = 0.5
# A base that failed has kept a node busy. Do not repeat it at once.
_BASE_RETRY_S = 5.0
# A rolling restart may interrupt a few bases. If more fail in a row, the alarm comes: without a new base,
# nothing old is dropped.
_BASE_FAILURES_MAX = 5
# Log time loses a few milliseconds at each change of leader. A lag that differs by less than this is the same.
_SAME_LAG_MS = 1_000
# Clocks of nodes differ by less. If the time goes back by more, the times in the chain were wrong.
_CLOCK_BACK_MS = 60_000
# Asks only for the revision, the time, and when each access key was changed.
_NOTHING = ReadChanges(renewed_ms=INT64_MAX)
_ROLLED_BACK = (
    "the cluster has lost changes, because its disks were rolled back to an earlier copy. The backup still has them, "
    "up to revision {}. Access keys that you removed lately may be valid again"
)


class _Making(NamedTuple):
    """A base that is being written. The task returns its summary and its hash."""

    task: asyncio.Task[tuple[BackupResult, bytes]]
    segment: int
    link: bytes


class Followed(Source, Listener, Protocol):
    """The calls of the client that a follower uses."""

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
        self._needs_chain = self._needs_chain or writer.chain.fingerprint is None  # one of 1.0.0 cannot be proved
        self._renewals: tuple[Renewal, ...] = ()  # of the last poll
        self._committed_ms = self._base_failures = 0
        self._note_at = self._base_at = self._tidy_at = 0.0

    async def run(self) -> None:
        """Follow until the task is cancelled. While the cluster cannot be reached, wait for it.

        Raises OSError if the disk fails, `StartupError` if the directory belongs to another cluster, and `Refused` if
        the cluster refuses the access key.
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
            self._writer.manifest.problem = f"the directory of backups cannot be written: {error.strerror}"
            await self._note(is_fresh=False)
            raise
        finally:
            await self.stop_base()

    async def poll(self) -> bool:
        """Save one page of changes, and do what is due. Returns whether nothing was left. Raises as `run` does, and
        `Unavailable`."""
        writer, now = self._writer, asyncio.get_running_loop().time
        if not writer.is_trusted:
            await self._set_aside()
        if not self._is_checked:
            await self._check_cluster()
            await self._drop_old()  # first, because the disk may be full
            if not writer.manifest.chains:  # the next start would refuse other files without a manifest
                await _in_thread(writer.commit)
        is_due = now() >= self._tidy_at
        if is_due and not self._needs_chain and (lost := await _in_thread(writer.lost_file)):
            self._break(f"{lost} is missing or cut")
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
        # Under load, the first poll after a pause seldom has all. So a note waits for one that has.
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
        """Start afresh in a directory that our keys have not signed, unless it belongs to another cluster."""
        await self._page(_NOTHING)
        previous = await _in_thread(self._writer.set_aside)
        why = f"the earlier backups are not signed with the follower's keys, and were moved to {previous}"
        self._log.error("a new base begins", why=why)
        self._writer.manifest.problem, self._needs_chain = why, True

    def _check_id(self, cluster_id: str) -> None:
        for own in self._writer.manifest.ancestors[:1]:
            if cluster_id != own:
                raise StartupError(
                    f"{self._writer.path} has the backups of cluster {own}, and this is cluster {cluster_id}. "
                    "A restored cluster also is another one. Check the endpoints, or follow into a new directory",
                    code="wrong_cluster",
                )

    async def _page(self, request: ReadChanges) -> tuple[ChangesPage, int]:
        """Return a page, and a time by the node's clock at which the request was not sent yet."""
        now = asyncio.get_running_loop().time
        sent = now()
        cluster_id, page = await self._client.changes(replace(request, follower=self._number))
        self._check_id(cluster_id)
        return page, page.clock_ms - int((now() - sent) * 1000) - 1

    async def _note(self, *, is_fresh: bool) -> None:
        """Tell the cluster how the backup is. If that fails, its alarm comes by itself."""
        manifest = self._writer.manifest
        try:
            if manifest.problem:
                await self._client.note_backup_failure(manifest.problem, timeout=_NOTE_TIMEOUT_S)
                manifest.problem = ""
            if is_fresh:
                await self._client.note_backup(self._writer.chain.revision, following=True, timeout=_NOTE_TIMEOUT_S)
        except KvError as error:
            self._log.warning("the cluster was not told of the backup", error=str(error))

    def _break(self, why: str) -> None:
        self._log.error("the backup has a gap; a new base begins", why=why, after=show_time(self._writer.chain.time_ms))
        self._writer.manifest.problem, self._needs_chain, self._note_at = f"the backup has a gap: {why}", True, 0.0

    # --- changes ------------------------------------------------------------------------------------------------------

    async def _save_page(self) -> bool:
        chain = self._writer.chain
        request = ReadChanges(
            chain.revision + 1, chain.skip, chain.renewed_ms, 0, chain.fingerprint, chain.access_fingerprint
        )
        page, asked_ms = await self._page(request)
        renewals, renewed_ms = list(page.renewals), page.log_time_ms
        while page.more_renewals:  # this ends, because a page has more leases than a cluster renews meanwhile
            last = renewals[-1]
            page, asked_ms = await self._page(replace(request, renewed_ms=last.log_time_ms, after_lease=last.lease))
            renewals += page.renewals
        if page.clock_ms < chain.time_ms - _CLOCK_BACK_MS:
            self._break("the clock of the cluster went back")
            return False
        access, fingerprint, access_fingerprint = None, (page.revision, page.checksum), page.access_fingerprint
        if page.access_digest != chain.access_digest:
            keys, revoked = await self._client.access_list(), await self._client.certificates_revoked()
            # The times are read after the keys. So a key that changes in between seems newer than it is, never older.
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
        # The leases of the last millisecond come with each poll, until another entry is written.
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
            # A commit that was stamped before the last poll, and that the poll lacked, was committed after it.
            earliest, latest = (max(chain.time_ms + 1, min(commit.log_time_ms + lag, page.clock_ms)) for lag in lags)
            if chain.skip and commit.revision == chain.revision + 1:
                earliest = chain.time_ms + 1  # as its first part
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
        chain.renewed_ms, chain.access_digest = 0, b""  # so the next step has all leases and all access keys

        async def write() -> tuple[BackupResult, bytes]:
            sha = hashlib.sha256()  # a hash that will be signed must not come from the disk, where others may write
            made = await back_up_to(
                self._client, name, dir_fd=writer.dir_fd, overwrite=True, progress=lambda *_: None, keys=writer.keys,
                on_encrypted=sha.update,
            )  # fmt: skip
            await self._check_cluster()
            return made, sha.digest() if writer.keys else await asyncio.to_thread(writer.sha256, name)

        self._making = _Making(asyncio.create_task(write()), segment, chain.link)

    async def _end_base(self, making: _Making) -> None:
        """Add a base to the chain, as soon as the chain has reached its revision. Raises `Refused`
        (`history_diverged`) if the two are not of one history."""
        writer, chain = self._writer, self._writer.chain
        try:
            made, sha256 = making.task.result()
        except (Refused, Unavailable) as error:
            self._log.warning("a base failed, and begins again", error=str(error))
            self._making, self._base_at = None, asyncio.get_running_loop().time() + _BASE_RETRY_S
            self._base_failures += 1
            if self._base_failures > _BASE_FAILURES_MAX:
                writer.manifest.problem = f"{self._base_failures} bases in a row have failed: {error}"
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
        self._log.info("a base is complete", revision=made.revision, time=show_time(chain.time_ms))

    async def stop_base(self) -> None:
        """Give up the base that is being written, if there is one."""
        if self._making is not None:
            task, self._making = self._making.task, None
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _drop_old(self) -> None:
        writer = self._writer
        if self._making is not None or not writer.manifest.chains:
            return
        # With the earlier of two clocks, one that jumps ahead drops nothing.
        oldest_ms = min(writer.chain.time_ms, SystemClock.wall_ms()) - self._keep_ms
        if writer.drop_before(oldest_ms):
            await self._commit()
            await _in_thread(writer.remove_unused)
        await _in_thread(lambda: writer.remove_previous(oldest_ms))


async def _in_thread(work: Callable[[], T]) -> T:
    """Run `work` in a thread, to its end also if the caller is cancelled. Otherwise it could write without the lock."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        with suppress(OSError):
            await working
        raise
