"""Work queue checker: every job is done exactly once, and in order.

A take atomically reads the first (or last) waiting job in a range, deletes it and records the taker. This exposes
phantoms: records that enter or leave a transaction's range unnoticed. Rules:

- `taken_twice`: a job is handed to only one taker, and its record names that taker.
- `lost_job`: in every later read, an acknowledged job is waiting or done, and a taken job is done.
- `waiting_and_done`: no job is both.
- `failed_job`: a put or take that is known to have failed, or has not started, has no visible effect.
- `out_of_order`: a take never skips a job that was definitely waiting throughout, that is, a job acknowledged before
  the take started and not taken until after it ended.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


class PutJob(Struct, frozen=True, gc=False):
    """Enqueue a job. Jobs are ordered by name."""

    queue: str
    job: str

    def __str__(self) -> str:
        return f"{self.queue}: put job {self.job}"


class Take(Struct, frozen=True, gc=False):
    """Take a job. The result is the job, or None if none was waiting."""

    queue: str
    taker: str
    newest: bool = False

    def __str__(self) -> str:
        return f"{self.queue}: {self.taker} takes the {'last' if self.newest else 'first'} job"


class ReadQueue(Struct, frozen=True, gc=False):
    queue: str
    is_local: bool = False

    def __str__(self) -> str:
        return f"{self.queue}: read all{' at a replica' if self.is_local else ''}"


class QueueState(Struct, frozen=True):
    """The result of a `ReadQueue`: the waiting jobs, and the taker of each finished job."""

    waiting: frozenset[str]
    done: Mapping[str, str]

    def __str__(self) -> str:
        taken = ", ".join(f"{job} by {taker}" for job, taker in sorted(self.done.items())[-10:])
        return f"waiting {', '.join(sorted(self.waiting)) or 'none'}; {len(self.done)} done, ending with {taken}"


def check_queue(entries: Sequence[Entry]) -> None:
    puts = {entry.operation.job: entry for entry in entries if isinstance(entry.operation, PutJob)}
    takes = {entry.operation.taker: entry for entry in entries if isinstance(entry.operation, Take)}
    reads = [entry for entry in entries if isinstance(entry.operation, ReadQueue) and entry.is_ok]
    takers: dict[str, Entry] = {}
    for take in takes.values():
        if not take.is_ok or take.result is None:
            continue
        other = takers.setdefault(take.result, take)
        if other is not take:
            raise Inconsistent("taken_twice", f"{take.result} was dequeued twice:\n{format_entries([other, take])}")
        put = puts.get(take.result)
        if put is None or put.is_failed or put.called > take.returned:
            evidence = [take, *([put] if put else [])]
            raise Inconsistent("failed_job", f"{take.result} was never enqueued:\n{format_entries(evidence)}")
    for read in reads:
        _check_read(read, puts, takes, takers)
    _check_order(puts, takes, takers, reads)


def _check_read(read: Entry, puts: Mapping[str, Entry], takes: Mapping[str, Entry], takers: dict[str, Entry]) -> None:
    state: QueueState = read.result
    for job in sorted(state.waiting & state.done.keys()):
        raise Inconsistent("waiting_and_done", f"{job} is both waiting and done:\n{format_entries([read])}")
    for job in sorted(state.waiting | state.done.keys()):
        put = puts.get(job)
        if put is None or put.is_failed or put.called > read.returned:
            raise Inconsistent(
                "failed_job", f"{job} should not exist:\n{format_entries([read, *([put] if put else [])])}"
            )
    for job, taker in sorted(state.done.items()):
        take = takes.get(taker)
        if take is None or take.is_failed or take.called > read.returned:
            evidence = [read, *([take] if take else [])]
            raise Inconsistent("failed_job", f"{taker} cannot have taken {job}:\n{format_entries(evidence)}")
        # The read shows that a take of unknown outcome took effect.
        other = takers.setdefault(job, take)
        if other is not take or (take.is_ok and take.result != job):
            evidence = [other, take, read] if other is not take else [take, read]
            raise Inconsistent("taken_twice", f"{job} is recorded as taken by {taker}:\n{format_entries(evidence)}")
    if read.operation.is_local:
        return
    for job, put in puts.items():
        if put.is_ok and put.returned < read.called and job not in state.waiting and job not in state.done:
            raise Inconsistent("lost_job", f"{job} was acknowledged, but is missing:\n{format_entries([put, read])}")
    for job, take in takers.items():
        if take.returned < read.called and job not in state.done:
            raise Inconsistent("lost_job", f"{job} was taken, but is not done:\n{format_entries([take, read])}")


def _check_order(
    puts: Mapping[str, Entry], takes: Mapping[str, Entry], takers: Mapping[str, Entry], reads: Sequence[Entry]
) -> None:
    """Check that no take skipped a waiting job, in O(takes × jobs) time. The last read supplies unknown takers."""
    last = max((read for read in reads if not read.operation.is_local), key=lambda read: read.called, default=None)
    if last is None:
        return
    waiting_intervals: list[tuple[str, int, int]] = []
    for job, put in puts.items():
        taker = takers.get(job)
        if put.is_ok and (taker is not None or job in last.result.waiting):
            waiting_intervals.append((job, put.returned, taker.called if taker is not None else last.called))
    for take in takes.values():
        if not take.is_ok:
            continue
        taken_job: str | None = take.result
        for job, since, until in waiting_intervals:
            if not since < take.called <= take.returned < until or taken_job == job:
                continue
            if taken_job is None or (job > taken_job if take.operation.newest else job < taken_job):
                raise Inconsistent(
                    "out_of_order",
                    f"{job} was waiting but was skipped:\n{format_entries([puts[job], take, takers.get(job, last)])}",
                )
