"""Admission control for non-admin writes, since anything that reaches the log uses disk space on every node.

- Each access key gets a fair share of the batcher's queues (`kvstore/shares.py`). Excess writes fail with `overloaded`,
  so that one key cannot trigger backpressure for all clients.
- Unauthorised writes are rejected before they reach the log. The local state may be stale, so the node first waits for
  a `read_index` barrier and checks again.
- If an earlier attempt at such a write has completed, its response is replayed. If that attempt is still in flight,
  only the client knows about it, and it reports an unknown outcome (`client/transport/session.py`).
- A read-only key still needs the log for its sessions, and is limited to `_READER_BYTES_PER_S`.

The permissions at the write's position in the log are authoritative. If they are unchanged since this check, the
leader's state machine does not repeat it (`state/entries.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError
from kvstore.raft.node import RaftNode
from kvstore.server.requests.replies import Reply, fair_share_error, reserve_until_reply
from kvstore.server.writes.batcher import Batcher
from kvstore.shares import Usage
from kvstore.state.machine import Machine
from kvstore.system.env import Environment

# One key's fair share is 10.5 MiB: more than a connection's in-flight limit, and less than the batcher's backpressure
# threshold. The minimum request size matches the ratio of the batcher's byte and request thresholds.
PENDING_BYTES_MAX = 24 * 1024 * 1024
_REQUEST_BYTES_MIN = 512
# A few hundred small requests per second. The burst allowance admits even the largest request after an idle period.
_READER_BYTES_PER_S = 32 * 1024
_READER_BURST_S = 64.0
_ENTRY_OVERHEAD_BYTES = 64
# Checking 1,024 small writes takes about 10 ms.
_SLICE_BYTES = 512 * 1024

_DeniedWrite = tuple[codec.Write, Reply, int]


class AdmissionControl:
    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        machine: Machine,
        batcher: Batcher,
        failure: Callable[[int, KvError], codec.Failure],
    ) -> None:
        self._now = env.clock.monotonic
        self._call_soon = env.scheduler.call_soon
        self._raft = raft
        self._machine = machine
        self._batcher = batcher
        self._failure = failure
        self._usage = Usage()
        self._denied: deque[_DeniedWrite] = deque()  # denied writes that are waiting for the next barrier
        self._barrier_in_flight = False
        self._refilled_at: dict[int, float] = {}  # read-only key -> time at which its allowance is fully restored

    def submit(self, write: codec.Write, mutation: model.Mutation, reply: Reply, credential_id: int) -> None:
        machine = self._machine
        share_owner = machine.access.share_owner(credential_id)
        size_bytes = max(len(write.request), _REQUEST_BYTES_MIN)
        if not self._usage.allows(PENDING_BYTES_MAX, share_owner, size_bytes):
            reply(self._failure(write.id, fair_share_error("pending writes")))
            return
        reply = reserve_until_reply(self._usage, share_owner, size_bytes, reply)
        if machine.reader.authorize_write(mutation, credential_id) is None:
            self._admit(write, mutation, reply, credential_id)
        else:
            self._denied.append((write, reply, credential_id))
            self._start_barrier()

    def _admit(self, write: codec.Write, mutation: model.Mutation, reply: Reply, credential_id: int) -> None:
        """Submit a write that has just been authorised, subject to the rate limit for read-only keys."""
        access = self._machine.access
        permissions = access.rights(credential_id)
        if permissions is not None and not permissions.puts:
            now = self._now()
            cost_s = (len(write.request) + _ENTRY_OVERHEAD_BYTES) / _READER_BYTES_PER_S
            refilled_at = max(now, self._refilled_at.get(permissions.number, now)) + cost_s
            if refilled_at > now + _READER_BURST_S:
                reply(self._failure(write.id, fair_share_error("the log space for read-only keys")))
                return
            self._refilled_at[permissions.number] = refilled_at
        self._batcher.submit(write, mutation, reply, credential_id, access.cpu_account(credential_id), permissions)

    def _start_barrier(self) -> None:
        if self._barrier_in_flight or not self._denied:
            return
        self._barrier_in_flight = True
        denied, self._denied = self._denied, deque()
        self._raft.read_index(partial(self._on_barrier, denied))

    def _on_barrier(self, denied: deque[_DeniedWrite], error: KvError | None) -> None:
        """Recheck one slice of the writes that waited for a barrier, and reschedule the rest."""
        size_bytes = 0
        while denied and (error is not None or size_bytes < _SLICE_BYTES):
            write, reply, credential_id = denied.popleft()
            size_bytes += max(len(write.request), _REQUEST_BYTES_MIN)
            if error is None:
                self._recheck(write, reply, credential_id)
            else:
                reply(self._failure(write.id, error))
        if denied:  # use a new barrier for the rest, which also detects a shutdown in the meantime
            self._call_soon(lambda: self._raft.read_index(partial(self._on_barrier, denied)))
        else:
            self._barrier_in_flight = False
            self._start_barrier()

    def _recheck(self, write: codec.Write, reply: Reply, credential_id: int) -> None:
        machine = self._machine
        mutation = codec.decode_mutation(write.request)
        rejection = machine.reader.authorize_write(mutation, credential_id)
        if rejection is None:
            self._admit(write, mutation, reply, credential_id)
        else:
            reply(codec.Answer(write.id, Raw(machine.reader.stored_response(write, credential_id) or rejection)))
