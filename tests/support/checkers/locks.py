"""Lock checker: mutual exclusion, FIFO order and fencing.

A lock is a queue of keys, so a single read shows its holder and waiters at one revision. Every fenced write includes
such a read in its transaction. For each lock:

- `lock_fence_open`: a fenced write takes effect only while the writer's key is at the head of the queue;
- `lock_fence_shut`: a fenced write is rejected only if that key no longer exists;
- `lock_fence_order`: the tokens of fenced writes never decrease in revision order;
- `lock_writes`: a read returns the latest fenced write, and never one that is known to have failed;
- `lock_token`: tokens are unique, and a request made after another client acquired the lock gets a higher one;
- `lock_out_of_order`: when a client acquires the lock, no earlier request remains in the queue;
- `lock_held_twice`: no client acquires the lock while another is guaranteed to hold it;
- `lock_lost_early`: a client that is guaranteed to hold the lock is at the head of the queue;
- `lock_entered_lost`: no client acquires the lock with a lease that has already expired.

The last three rules depend on time. A client that reads `valid_for_s` is guaranteed the lock for that long, unless it
releases the lock or another client revokes its lease. The history uses one clock for all clients, so the checker
makes no allowance for clock drift. The client must do that.

The check takes O(n log n) time, apart from comparing each holder with all other holders and reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


class Waiter(NamedTuple):
    key: bytes
    create_revision: int


class Write(NamedTuple):
    """A write to the fenced register."""

    number: int  # unique
    token: int
    revision: int

    def __str__(self) -> str:
        return f"write {self.number} with token {self.token} at revision {self.revision}"


class Acquire(Struct, frozen=True, gc=False):
    """Acquire the lock. The result is `Held`."""

    lock: str
    ttl_s: float

    def __str__(self) -> str:
        return f"{self.lock}: acquire with a TTL of {self.ttl_s:g} s"


class Held(Struct, frozen=True, gc=False):
    key: bytes
    token: int
    valid_for_s: float
    was_expired: bool = False  # when the store's last response arrived

    def __str__(self) -> str:
        return f"token {self.token}, valid for at least {self.valid_for_s:.3f} s"


class FencedWrite(Struct, frozen=True, gc=False):
    """Read the register, then write to it if the lock is still held. The result is an `Observation`."""

    lock: str
    key: bytes
    token: int
    number: int

    def __str__(self) -> str:
        return f"{self.lock}: write {self.number}, fenced by token {self.token}"


class ReadLock(Struct, frozen=True, gc=False):
    """Read the queue and the register. The result is an `Observation`."""

    lock: str

    def __str__(self) -> str:
        return f"{self.lock}: read"


class Observation(Struct, frozen=True):
    """The queue and the register, as they were before any write by the same operation."""

    queue: tuple[Waiter, ...]
    register: Write | None
    written: bool = False
    valid_for_s: float = 0.0
    """The holder's `valid_for_s` on receiving the response, or 0 for other clients' reads."""

    def __str__(self) -> str:
        queue = " ".join(str(waiter.create_revision) for waiter in self.queue)
        return f"{'written; ' if self.written else ''}queue [{queue}], before: {self.register}"


class Release(Struct, frozen=True, gc=False):
    lock: str
    token: int
    valid_for_s: float
    """The holder's `valid_for_s` at the start of the release."""

    def __str__(self) -> str:
        return f"{self.lock}: release token {self.token}"


class Evict(Struct, frozen=True, gc=False):
    """Revoke the lease of a holder or waiter without notifying it."""

    lock: str
    key: bytes

    def __str__(self) -> str:
        return f"{self.lock}: revoke the lease of {self.key!r}"


class Abandon(Struct, frozen=True, gc=False):
    """Request the lock, then crash."""

    lock: str

    def __str__(self) -> str:
        return f"{self.lock}: request, then crash"


def check_lock(entries: Sequence[Entry]) -> None:
    """Check the history of one lock, given in call order. Raise `Inconsistent` on a violation."""
    observations = [entry for entry in entries if isinstance(entry.operation, (FencedWrite, ReadLock)) and entry.is_ok]
    holders = [entry for entry in entries if isinstance(entry.operation, Acquire) and entry.is_ok]
    _check_fences(observations)
    _check_writes(entries, observations)
    _check_tokens(holders)
    _check_order(holders, observations)
    _check_exclusion(holders, observations, _guaranteed_until(entries, holders))


def _check_fences(observations: Sequence[Entry]) -> None:
    for entry in observations:
        if not isinstance(entry.operation, FencedWrite):
            continue
        writer = Waiter(entry.operation.key, entry.operation.token)
        queue = entry.result.queue
        if entry.result.written and queue[:1] != (writer,):
            raise Inconsistent(
                "lock_fence_open", f"a client wrote without holding the lock:\n{format_entries([entry])}"
            )
        if not entry.result.written and writer in queue:
            raise Inconsistent(
                "lock_fence_shut",
                f"the write was rejected although the holder's key existed:\n{format_entries([entry])}",
            )


def _check_writes(entries: Sequence[Entry], observations: Sequence[Entry]) -> None:
    attempts = {entry.operation.number: entry for entry in entries if isinstance(entry.operation, FencedWrite)}
    known_writes: dict[int, tuple[Write, Entry]] = {}  # by revision
    for entry in observations:
        if isinstance(entry.operation, FencedWrite) and entry.result.written:
            known_writes[entry.revision] = Write(entry.operation.number, entry.operation.token, entry.revision), entry
    for entry in observations:
        seen = entry.result.register
        if seen is None:
            continue
        writer = attempts.get(seen.number)
        is_valid = (
            writer is not None
            and not writer.is_failed
            and seen.token == writer.operation.token
            and not (writer.is_ok and (not writer.result.written or writer.revision != seen.revision))
        )
        if not is_valid:
            evidence = [entry] if writer is None else [writer, entry]
            raise Inconsistent("lock_writes", f"{seen} should not exist:\n{format_entries(evidence)}")
        known_writes.setdefault(seen.revision, (seen, entry))
    latest_write: tuple[Write, Entry] | None = None
    revisions = sorted(known_writes)
    for revision in revisions:
        write, entry = known_writes[revision]
        if latest_write is not None and write.token < latest_write[0].token:
            raise Inconsistent(
                "lock_fence_order",
                f"stale {write} was accepted after {latest_write[0]}:\n{format_entries([latest_write[1], entry])}",
            )
        latest_write = write, entry
    index = 0
    for entry in sorted(observations, key=_read_revision):
        while index < len(revisions) and revisions[index] <= _read_revision(entry):
            index += 1
        expected = known_writes[revisions[index - 1]] if index else None
        if entry.result.register != (expected[0] if expected else None):
            evidence = [entry, *([expected[1]] if expected else [])]
            raise Inconsistent(
                "lock_writes", f"expected to read {expected and expected[0]}:\n{format_entries(evidence)}"
            )


def _read_revision(entry: Entry) -> int:
    """Return the revision at which the register was read, which for a successful write is the one before its own."""
    seen: Observation = entry.result
    return entry.revision - seen.written


def _check_tokens(holders: Sequence[Entry]) -> None:
    by_token: dict[int, Entry] = {}
    latest_holder: Entry | None = None  # the highest token among the acquisitions that have returned
    events = [(entry.called, entry) for entry in holders] + [(entry.returned, entry) for entry in holders]
    for event, entry in sorted(events, key=lambda event: event[0]):
        token = entry.result.token
        if event == entry.called:
            other = by_token.setdefault(token, entry)
            if other is not entry:
                raise Inconsistent("lock_token", f"two holders share a token:\n{format_entries([other, entry])}")
            if latest_holder is not None and token < latest_holder.result.token:
                raise Inconsistent(
                    "lock_token", f"the later request got a lower token:\n{format_entries([latest_holder, entry])}"
                )
        elif latest_holder is None or token > latest_holder.result.token:
            latest_holder = entry


def _check_order(holders: Sequence[Entry], observations: Sequence[Entry]) -> None:
    """Check that no holder overtook an earlier request.

    Create revisions are immutable and unique, so a waiter that is seen later must have been queued all along.
    """
    latest_holder: Entry | None = None
    events = [(entry.returned, entry) for entry in holders] + [(entry.called, entry) for entry in observations]
    for _, entry in sorted(events, key=lambda event: event[0]):
        if isinstance(entry.operation, Acquire):
            if latest_holder is None or entry.result.token > latest_holder.result.token:
                latest_holder = entry
        elif latest_holder is not None:
            for waiter in entry.result.queue:
                if waiter.create_revision < latest_holder.result.token:
                    message = f"the earlier request at revision {waiter.create_revision} is still queued"
                    raise Inconsistent("lock_out_of_order", f"{message}:\n{format_entries([latest_holder, entry])}")


def _guaranteed_until(entries: Sequence[Entry], holders: Sequence[Entry]) -> dict[int, float]:
    """Map each token to the time until which its holder was guaranteed the lock."""
    valid_until: dict[int, float] = {}
    released_at: dict[int, float] = {}
    token_by_key = {entry.result.key: entry.result.token for entry in holders}
    for entry in holders:
        token = entry.result.token
        valid_until[token] = entry.returned_at_s + entry.result.valid_for_s if entry.result.valid_for_s else 0.0
    for entry in entries:
        match entry.operation:
            case FencedWrite(token=token) if entry.is_ok and entry.result.valid_for_s:
                valid_until[token] = max(valid_until[token], entry.returned_at_s + entry.result.valid_for_s)
            case Release(token=token, valid_for_s=valid_for_s):
                if valid_for_s:
                    valid_until[token] = max(valid_until[token], entry.called_at_s + valid_for_s)
                released_at[token] = min(released_at.get(token, entry.called_at_s), entry.called_at_s)
            case Evict(key=key) if not entry.is_failed and key in token_by_key:
                released_at[token_by_key[key]] = min(
                    released_at.get(token_by_key[key], entry.called_at_s), entry.called_at_s
                )
    return {token: min(until, released_at.get(token, until)) for token, until in valid_until.items()}


def _check_exclusion(holders: Sequence[Entry], observations: Sequence[Entry], valid_until: dict[int, float]) -> None:
    for entry in holders:
        if entry.result.was_expired:
            raise Inconsistent(
                "lock_entered_lost", f"the lock was acquired with an expired lease:\n{format_entries([entry])}"
            )
    for holder in holders:
        until = valid_until[holder.result.token]
        for other in holders:
            if other.result.token > holder.result.token and other.returned_at_s < until:
                message = f"the lock was acquired while another holder's lease was valid until {until:.4f} s"
                raise Inconsistent("lock_held_twice", f"{message}:\n{format_entries([holder, other])}")
        for entry in observations:
            if holder.returned < entry.called and entry.returned_at_s < until:
                queue = entry.result.queue
                if not queue or queue[0].create_revision != holder.result.token:
                    message = (
                        f"token {holder.result.token} lost the lock although its lease was valid until {until:.4f} s"
                    )
                    raise Inconsistent("lock_lost_early", f"{message}:\n{format_entries([holder, entry])}")
