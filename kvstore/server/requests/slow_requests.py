"""Records the slowest requests of the last hour for `Client.report`. Stores their first key, but never a value.

Reading the clock for every request would be too costly, so only these are timed:

- each log entry, from the arrival of its first write to the responses, reported as each client's largest write;
- each ReadIndex barrier, reported as the first of the linearizable reads that share it;
- each range read or other potentially long read, from its start to its response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.protocol import codec, model
from kvstore.protocol.indexes import source_range
from kvstore.state.access.keys import NOBODY, NODE, Access
from kvstore.system.env import Clock

# A healthy cluster responds in a few milliseconds.
SLOW_THRESHOLD_S = 0.01
# Requests are bucketed by minute, so that one slow minute cannot crowd out the others.
_RETENTION_MINUTES = 60
_SAMPLES_PER_MINUTE_MAX = 16
_REPORTED_SAMPLES_MAX = 50


class _Sample(NamedTuple):
    request: model.SlowRequest
    share_owner: int


class SlowRequests:
    def __init__(self, clock: Clock, access: Callable[[], Access]) -> None:
        self._clock = clock
        self._access = access
        self._buckets: deque[tuple[int, list[_Sample]]] = deque(maxlen=_RETENTION_MINUTES)  # slowest first in each list

    def record_write(self, seconds: float, items: Sequence[codec.RawBatchItem | codec.RawAuthenticatedItem]) -> None:
        """Record a log entry that took at least `SLOW_THRESHOLD_S`."""
        if not self._is_among_slowest(seconds):
            return
        by_size = sorted(items, key=lambda item: len(item.request))
        largest = {
            item.credential_id if isinstance(item, codec.RawAuthenticatedItem) else NOBODY: item.request
            for item in by_size
        }
        for credential_id, request in largest.items():
            if self._is_among_slowest(seconds):
                self._record(seconds, codec.decode_mutation(request), len(request), credential_id, len(items))

    def record_read(self, seconds: float, request: model.Read, credential_id: int, batch_size: int) -> None:
        """Record a read that took at least `SLOW_THRESHOLD_S`."""
        if self._is_among_slowest(seconds):
            self._record(seconds, request, len(codec.encode_request(request)), credential_id, batch_size)

    def visible_to(self, credential_id: int) -> tuple[model.SlowRequest, ...]:
        """Return the slowest requests of the client's own access key, or of all keys for an admin."""
        access = self._access()
        oldest = self._minute() - _RETENTION_MINUTES
        permissions = access.rights(credential_id)
        share_owner = access.share_owner(credential_id)
        assert permissions is not None, "the read should already have been rejected"
        recent = (sample for minute, slowest in self._buckets if minute > oldest for sample in slowest)
        visible = [sample.request for sample in recent if permissions.is_admin or sample.share_owner == share_owner]
        visible.sort(key=lambda request: -request.seconds)
        # Programs that share a write-only access key must not see which keys the others write.
        return tuple(
            request if permissions.reads.contains(request.key, None) else replace(request, key=b"")
            for request in visible[:_REPORTED_SAMPLES_MAX]
        )

    def _minute(self) -> int:
        return int(self._clock.monotonic() // 60)

    def _is_among_slowest(self, seconds: float) -> bool:
        minute = self._minute()
        if not self._buckets or self._buckets[-1][0] != minute:
            self._buckets.append((minute, []))
        slowest = self._buckets[-1][1]
        return len(slowest) < _SAMPLES_PER_MINUTE_MAX or seconds > slowest[-1].request.seconds

    def _record(self, seconds: float, request: object, size_bytes: int, credential_id: int, batch_size: int) -> None:
        access = self._access()
        permissions = access.rights(credential_id)
        if permissions is None:
            return
        names = (
            key.name for key in access.by_name.values() if key.number == permissions.number and credential_id != NODE
        )
        key = _first_key(request)[: model.ACCESS_PREFIX_BYTES_MAX]  # enough to check read permission
        kind = type(request).__name__
        now_ms = self._clock.wall_ms()
        slow_request = model.SlowRequest(now_ms, seconds, kind, key, size_bytes, next(names, ""), batch_size)
        slowest = self._buckets[-1][1]
        slowest.append(_Sample(slow_request, access.share_owner(credential_id)))
        slowest.sort(key=lambda sample: -sample.request.seconds)
        del slowest[_SAMPLES_PER_MINUTE_MAX:]


def _first_key(request: object) -> bytes:
    match request:
        case model.Txn(compare, success, failure):
            return _first_key(next(iter(success or failure or compare), None))
        case model.Put(key) | model.Add(key) | model.Compare(key) | model.Append(key) | model.RunCommands(key):
            return key
        case model.Range(start) | model.ReadPage(start) | model.Delete(start):
            return start
        case model.Digest(start) | model.CountSizes(start):
            return start
        case model.ReadIndex(start) | model.SetIndex(start):
            return source_range(start, None)[0]
    return b""
