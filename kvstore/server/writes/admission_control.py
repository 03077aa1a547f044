"""Admission control for the writes of clients without an admin key: what reaches the log costs disk space on all nodes.

- Each access key has a fair share of the batcher's queues (`kvstore/shares.py`). Further writes are refused
  (`overloaded`), so that one key cannot make the node stop reading from other clients.
- An unauthorized write is refused here already. This node's state may be stale, so it first waits until it has applied
  everything that was acknowledged before (`read_index`), and then checks again.
- If an earlier attempt of that write has completed, the client gets its response. If the earlier attempt is still in
  flight, only the client knows of it, and tells its program that the outcome is unknown
  (`client/transport/session.py`).
- A key that may write nothing still needs the log: for its sessions. It gets `_READER_BYTES_PER_S`.

The rights at the write's position in the log decide. If they are still those that have allowed it here, the leader's
state machine does not repeat the check (`state/entries.py`).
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

# The fair share of one key is 10.5 MiB. This is more than a connection may have in flight, and less than the size at
# which the batcher makes the node stop reading. A small request counts as much as it does there.
UNANSWERED_BYTES_MAX = 24 * 1024 * 1024
_REQUEST_BYTES_MIN = 512
# Some hundred small requests a second. After a pause, the largest request passes at once.
_READER_BYTES_PER_S = 32 * 1024
_READER_BURST_S = 64.0
_ENTRY_OVERHEAD_BYTES = 64
# To check 1,024 small writes takes about 10 ms.
_SLICE_BYTES = 512 * 1024

_Suspected = tuple[codec.Write, Reply, int]


class AdmissionControl:
    """Each node has one."""

    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        machine: Callable[[], Machine],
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
        self._suspected: deque[_Suspected] = deque()  # these wait for the next barrier
        self._barrier_in_flight = False
        self._paid_until: dict[int, float] = {}  # by key that may write nothing: when its rate has covered its requests

    def submit(self, write: codec.Write, mutation: model.Mutation, reply: Reply, actor: int) -> None:
        """Pass a checked write on to the batcher, or refuse it."""
        machine = self._machine()
        caller, size_bytes = machine.access.caller(actor), max(len(write.request), _REQUEST_BYTES_MIN)
        if not self._usage.allows(UNANSWERED_BYTES_MAX, caller, size_bytes):
            reply(self._failure(write.id, fair_share_error("pending writes")))
            return
        reply = reserve_until_reply(self._usage, caller, size_bytes, reply)
        if machine.authorize_write(mutation, actor) is None:
            self._pass_on(write, mutation, reply, actor)
        else:
            self._suspected.append((write, reply, actor))
            self._start_barrier()

    def _pass_on(self, write: codec.Write, mutation: model.Mutation, reply: Reply, actor: int) -> None:
        """Give the batcher a write that the present rights of its client have just allowed."""
        access = self._machine().access
        rights = access.rights(actor)
        if rights is not None and not rights.puts:
            now = self._now()
            cost_s = (len(write.request) + _ENTRY_OVERHEAD_BYTES) / _READER_BYTES_PER_S
            until = max(now, self._paid_until.get(rights.number, now)) + cost_s
            if until > now + _READER_BURST_S:
                reply(self._failure(write.id, fair_share_error("the log, as a key that may write nothing")))
                return
            self._paid_until[rights.number] = until
        self._batcher.submit(write, mutation, reply, actor, access.account(actor), rights)

    def _start_barrier(self) -> None:
        if self._barrier_in_flight or not self._suspected:
            return
        self._barrier_in_flight = True
        suspected, self._suspected = self._suspected, deque()
        self._raft.read_index(partial(self._passed, suspected))

    def _passed(self, suspected: deque[_Suspected], error: KvError | None) -> None:
        """Decide a slice of the writes that have waited for a barrier, and come back for the rest."""
        size_bytes = 0
        while suspected and (error is not None or size_bytes < _SLICE_BYTES):
            write, reply, actor = suspected.popleft()
            size_bytes += max(len(write.request), _REQUEST_BYTES_MIN)
            if error is None:
                self._decide(write, reply, actor)
            else:
                reply(self._failure(write.id, error))
        if suspected:  # they get a barrier of their own, which also notices if the node has stopped by then
            self._call_soon(lambda: self._raft.read_index(partial(self._passed, suspected)))
        else:
            self._barrier_in_flight = False
            self._start_barrier()

    def _decide(self, write: codec.Write, reply: Reply, actor: int) -> None:
        machine, mutation = self._machine(), codec.decode_mutation(write.request)
        refused = machine.authorize_write(mutation, actor)
        if refused is None:
            self._pass_on(write, mutation, reply, actor)
        else:
            reply(codec.Answer(write.id, Raw(machine.stored_response(write, actor) or refused)))
