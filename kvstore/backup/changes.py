"""The changes that `kvstore backup --follow` saves, and how a point-in-time restore replays them.

The follower polls the cluster. If anything has changed, the poll becomes a `Step`: commits, the leases that were
renewed, and the access keys if they differ. The first step after the beginning of a base has all leases and all access
keys. So a restore takes only the records from the base.

Records are exact, because the cluster keeps their MVCC versions. Leases have no versions. A restore takes them from the
first poll at or after its moment, so no lease expires too early. `access.py` has the rules for access keys.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial

from msgspec import Raw, Struct

from kvstore.backup.access import RestoredAccess, SavedAccess
from kvstore.backup.format import SavedLease
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import LEASE_TTL_MS_MIN, Commit, Renewal

# The leader expires leases once a second. If records outlive their lease by much more, the lease was renewed.
_EXPIRY_LATE_MS = 5_000


class TimedCommit(Struct, array_like=True, frozen=True, gc=False):
    """A commit, and when it happened, in milliseconds since 1970. The two times differ if only so much is known."""

    earliest_ms: int
    latest_ms: int
    commit: Commit


class Step(Struct, array_like=True, frozen=True):
    """One poll.

    - `revision`: this step and those before it have all changes up to this revision. A part of the next may follow.
    - `since_ms`, `until_ms`: earlier steps have all commits up to the first time. With this step, that holds up to the
      second.
    - `seen_ms`: when the cluster responded. `lag_ms`: how far its log time was behind then.
    - `leapt_ms`: that of `NodeStatus`. Only steps with commits or access keys have it.
    """

    revision: int
    since_ms: int
    until_ms: int
    seen_ms: int
    lag_ms: int
    commits: tuple[TimedCommit, ...]
    renewals: tuple[Renewal, ...]
    access: SavedAccess | None
    leapt_ms: int | None = None


class AccessStep(Struct, array_like=True, frozen=True):
    """A `Step` whose commits and renewals are not decoded."""

    revision: int
    since_ms: int
    until_ms: int
    seen_ms: int
    lag_ms: int
    commits: Raw
    renewals: Raw
    access: SavedAccess | None


def show_time(time_ms: int) -> str:
    """Return a time in milliseconds since 1970 as `kvstore restore --at` takes it."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class Replay:
    """A base and the steps after it, up to one moment. The attributes describe that moment when `read` has ended."""

    def __init__(
        self,
        ancestors: tuple[str, ...],
        base_revision: int,
        base: Generator[Commit, None, None],
        steps: Generator[Step, None, None],
        to_the_end: Callable[[Callable[[str], None]], Iterable[tuple[AccessStep, bool]]],
        *,
        revision: int | None,
        at_ms: int | None,
    ) -> None:
        """With `revision` alone, the moment is its commit. With `at_ms` alone, it is that time. With both, it is the
        end of the steps, which has this revision and time. The base and the steps must cover the moment.

        `to_the_end(warn)` yields all steps of the backup from the base on, each with whether it is of the base's chain.
        """
        self.ancestors = ancestors
        self._base, self._steps, self._to_the_end = base, steps, to_the_end
        self._wanted, self._at_ms = revision, at_ms
        self.revision = base_revision
        self.time_ms = 0
        self.log_time_ms = 0
        self.leapt_ms: int | None = None
        self.warnings: list[str] = []
        """Each warning names a part that may differ from the state at that moment."""
        self.as_at_end: Sequence[str] = ()
        self.as_at_moment: Sequence[str] = ()
        """Set these two before `access` is called. They are the arguments of `RestoredAccess.choose`."""
        self._seen_ms = 0

    def read(self) -> Generator[Commit | tuple[Renewal, ...], None, None]:
        """Yield the records of the base, and then all changes and renewals, in order. Only whole transactions come.

        Raises `Refused`: `backup_damaged`, `backup_time_unclear`.
        """
        wanted, at_ms, base_revision = self._wanted, self._at_ms, self.revision
        yield from self._base
        last: Step | None = None
        with closing(self._steps):
            for step in self._steps:
                if last is not None and wanted is None and at_ms is not None and step.since_ms >= at_ms:
                    break
                for timed in step.commits:
                    commit = timed.commit
                    if commit.revision > self.revision and not self._takes(timed):
                        break
                    if commit.revision >= base_revision:
                        self.revision = commit.revision
                        self.time_ms, self.log_time_ms = timed.latest_ms, commit.log_time_ms
                    if commit.revision > base_revision:
                        yield commit
                yield step.renewals
                if step.leapt_ms is not None:
                    self.leapt_ms = step.leapt_ms
                last, self._seen_ms = step, step.seen_ms
                if step.revision >= wanted if at_ms is None and wanted is not None else self._ends(step):
                    break
            assert last is not None, "a base is only used with the step that began it"
        if at_ms is not None or not self.time_ms:
            self.time_ms = last.until_ms if at_ms is None else at_ms
            self.log_time_ms = max(self.log_time_ms, self.time_ms - last.lag_ms)
        if wanted is not None and self.revision != wanted:
            raise _gap(self.revision)

    def access(self, progress: Callable[[int], object] = lambda steps: None) -> RestoredAccess:
        """Return the access keys and revocations for the moment. Call it after `read`. It reads the backup to its end.

        Raises `Refused`: `backup_damaged`, `access_key_unknown`.
        """
        access, is_first = RestoredAccess(), True
        for count, (step, is_same_chain) in enumerate(self._to_the_end(self.warnings.append)):
            if step.access is not None:
                is_early = partial(self._is_early, step, is_first) if is_same_chain else lambda name: False
                access.see(step.access, step.seen_ms - step.lag_ms, is_early)
                is_first = False
            if not count % 1000:
                progress(count)
        access.choose(self.as_at_end, self.as_at_moment)
        return access

    def _is_early(self, step: AccessStep, is_first: bool, name: str | None) -> bool:
        """Return whether a step's state of an access key was surely there at the moment. None means the whole state."""
        assert step.access is not None
        if self._wanted is not None and self._at_ms is not None:
            return True
        if name not in step.access.changed_at:
            return is_first or step.seen_ms <= self.time_ms
        revision, log_time_ms = step.access.changed_at[name]
        if revision != self.revision or self._at_ms is None:
            return revision < self.revision
        return log_time_ms + step.lag_ms <= self._at_ms

    def _ends(self, step: Step) -> bool:
        return self._wanted is None and self._at_ms is not None and step.until_ms >= self._at_ms

    def _takes(self, timed: TimedCommit) -> bool:
        """Return whether the first part of a commit is not after the moment."""
        if timed.commit.revision != self.revision + 1:
            raise _gap(self.revision)
        if self._wanted is not None:
            return timed.commit.revision <= self._wanted
        assert self._at_ms is not None
        if timed.earliest_ms <= self._at_ms < timed.latest_ms:
            raise Refused(
                f"revision {timed.commit.revision} was committed between {show_time(timed.earliest_ms)} and "
                f"{show_time(timed.latest_ms)}. More is not known, because an outage or a change of a clock was near. "
                f"Use --revision {self.revision} for the state before it, or name another time",
                code="backup_time_unclear",
            )
        return timed.latest_ms <= self._at_ms

    def leases(self, renewals: Mapping[int, Renewal | None]) -> tuple[SavedLease, ...]:
        """Return the leases with these last renewals, in order."""
        leases, unseen = [], 0
        for lease, renewal in sorted(renewals.items()):
            left_ms = 0 if renewal is None else renewal.log_time_ms + renewal.ttl_ms - self.log_time_ms
            if renewal is None or left_ms < -_EXPIRY_LATE_MS:
                # It was granted or renewed after one poll, and had ended before the next.
                left_ms = max(0, self._seen_ms - self.time_ms)
                unseen += 1
            ttl_ms = max(LEASE_TTL_MS_MIN, left_ms) if renewal is None else renewal.ttl_ms
            leases.append(SavedLease(lease, ttl_ms, max(0, min(ttl_ms, left_ms)), renewal.owner if renewal else 0))
        if unseen:
            self.warnings.append(
                f"{unseen} leases were gone before the follower of backups saw how long they last. Their records are "
                f"restored, but expire within {max(0, self._seen_ms - self.time_ms) // 1000 + 1} s after the start"
            )
        return tuple(leases)


def _gap(revision: int) -> Refused:
    return Refused(f"the changes after revision {revision} are missing; restore an earlier one", code="backup_damaged")
