"""A lock that joins the queue and waits with the same requests as a 3.6.0 client."""

from __future__ import annotations

from kvstore import Put, Range
from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import Lock, _lock_lost_error, _Waiter
from kvstore.protocol.model import SortBy, prefix_end


class OldLock(Lock):
    async def _acquire(self, lease: Lease, lane: bytes) -> None:
        kv = self._client
        waiter = _Waiter(lease, self._wait_s)
        self.key = self._prefix + b"%016x" % lease.id
        result = await kv.txn(success=[self._contenders(8, newest_first=True), Put(self.key, self._value, lease.id)])
        token = result.revision
        predecessors = [record.key for record in result.ranges[0].records]
        while predecessors:
            await waiter.wait_for_change(kv.watch(predecessors[0], from_revision=result.revision + 1, puts=False))
            reads = [Range(self.key), self._contenders(1), *(Range(key, keys_only=True) for key in predecessors)]
            result = await waiter.read(lambda timeout_s, reads=reads: kv.txn(success=reads, timeout=timeout_s))
            own, holders, *tracked = (page.records for page in result.ranges)
            if not own:
                raise _lock_lost_error()
            if holders[0].key == self.key:
                break
            remaining = [record.key for records in tracked for record in records if record.create_revision < token]
            predecessors = remaining or [holders[0].key]
        if lease.lost:
            raise _lock_lost_error()
        self.token = token

    def _contenders(self, limit: int, *, newest_first: bool = False) -> Range:
        end = prefix_end(self._prefix)
        return Range(self._prefix, end, limit, keys_only=True, reverse=newest_first, sort=SortBy.CREATE_REVISION)
