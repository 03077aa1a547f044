"""Passes scripts from gateways to the one that executes them (`gateway/delegation.py`). The node itself runs no Lua.

Rules
- Each access key has at most one *executor*: the gateway that has sent `Execute` first. It stays the executor while it
  asks again within `_ASKS_AGAIN_S`, and while its connection is open.
- Scripts go only to the executor of their own access key. That key must be allowed to read and write all Redis keys.
- A `Delegate` is answered with its receipt, as the state has it. So the answer is true whatever the executor does.
  That is a local read (`reads.py`): a new leader may answer with an older receipt.
- Each access key has a share of the memory for these requests (`kvstore/shares.py`).

All of this lives in the leader's memory alone. If it is lost, the gateways settle their receipts through the log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from msgspec import Raw

from kvstore.protocol import codec, model, versions
from kvstore.protocol.delegation import SCRIPTS_BYTES_MAX, Delegate, Execute, decode_delegation
from kvstore.protocol.errors import KvError, Refused
from kvstore.redis.database import REDIS_ROOT
from kvstore.server.admission import ended
from kvstore.server.reads import Reads, Waiting
from kvstore.server.replies import ClientConnection, Reply, refusal, share_used
from kvstore.shares import Usage
from kvstore.state.access import NOBODY
from kvstore.state.machine import Machine
from kvstore.system.countdown import Countdown
from kvstore.system.env import Environment

# A request counts as at least 64 KiB, so at most 512 wait. A gateway has four at a time.
WAITING_BYTES_MAX, _REQUEST_BYTES_MIN = 32 * 1024 * 1024, 64 * 1024
# An executor asks again as soon as it has its answer. If it hangs, the other gateways wait this long for it.
_ASKS_AGAIN_S = 0.5
# If an entry has changed more records, it is cheaper to look at each receipt.
_CHANGED_MAX = 4096


class _Delegated:
    """A `Delegate` that waits for its answer. `encoded` is empty as soon as the executor has it."""

    def __init__(self, frame: codec.Read, request: Delegate, read: Waiting, actor: int, timer: Countdown) -> None:
        self.read, self.actor, self.timer = read, actor, timer
        self.receipt, self.revision = request.receipt, request.revision
        self.encoded = bytes(frame.request)
        self.size_bytes = max(len(self.encoded), _REQUEST_BYTES_MIN)


class _Executor:
    """`asking` is its `Execute` that waits. `timer` ends the executor, which has got nothing or has not asked again."""

    def __init__(self, number: int, timer: Countdown) -> None:
        self.number, self.timer = number, timer
        self.connection: ClientConnection | None = None
        self.asking: tuple[int, Reply] | None = None
        self.queue: deque[_Delegated] = deque()


class Delegations:
    """Each node has one. Only that of the leader is used."""

    def __init__(
        self,
        env: Environment,
        machine: Callable[[], Machine],
        reads: Reads,
        failure: Callable[[int, KvError], codec.Failure],
    ) -> None:
        self._scheduler = env.scheduler
        self._machine = machine
        self._reads = reads
        self._failure = failure
        self._executors: dict[int, _Executor] = {}  # by actor
        self._waiting: dict[bytes, _Delegated] = {}  # by receipt
        self._usage = Usage()
        self._seen_revision = 0

    def handle(self, frame: codec.Read, reply: Reply, connection: ClientConnection | None) -> None:
        """Answer a `Delegate` or an `Execute`, now or later."""
        actor, machine = NOBODY if connection is None else connection.actor, self._machine()
        rights = machine.access.rights(actor)
        try:
            request = decode_delegation(frame.request)
            if rights is None:
                raise ended()
            if not rights.has_all_redis_keys:
                raise Refused(f"{rights.name} may not read and write all Redis keys", code="access_denied")
            if machine.version < versions.WITH_EFFECTS:
                raise Refused(f"scripts are delegated only when all members have version {versions.WITH_EFFECTS}")
            if isinstance(request, Delegate) and not request.receipt.startswith(REDIS_ROOT):
                raise Refused(f"the key of a receipt begins with {REDIS_ROOT.decode()}")
        except Refused as error:
            reply(refusal(frame.id, error))
            return
        if isinstance(request, Execute):
            self._execute(frame.id, request, reply, actor, connection)
        else:
            read = Waiting(frame.id, model.Range(request.receipt), reply, connection, machine.access.caller(actor))
            self._delegate(_Delegated(frame, request, read, actor, Countdown(self._scheduler.call_later)), request)

    def applied(self) -> None:
        """Answer the requests whose receipts have changed."""
        machine = self._machine()
        first, self._seen_revision = self._seen_revision + 1, machine.revision
        if self._waiting and first <= machine.revision:
            changed = machine.fresh_keys(first, _CHANGED_MAX)
            for receipt in [key for key in (self._waiting if changed is None else changed) if key in self._waiting]:
                if receipt in self._waiting and self._has_changed(self._waiting[receipt]):
                    self._answer(self._waiting[receipt])

    def gone(self, connection: ClientConnection) -> None:
        """End the executors of a connection that was closed."""
        for actor in [actor for actor, executor in self._executors.items() if executor.connection is connection]:
            self._end(actor)

    def end_all(self) -> None:
        """End all executors, and answer all requests, because this node no longer leads."""
        for actor in list(self._executors):
            self._end(actor)

    def _execute(
        self, request_id: int, request: Execute, reply: Reply, actor: int, connection: ClientConnection | None
    ) -> None:
        executor = self._executors.setdefault(actor, _Executor(request.number, Countdown(self._scheduler.call_later)))
        if executor.number != request.number:
            reply(_executes(request_id, None))
            return
        before, executor.asking, executor.connection = executor.asking, (request_id, reply), connection
        executor.timer.start(request.wait_ms / 1000, self._end, actor)
        if executor.queue:
            self._pass_on(actor)
        if before is not None:  # the gateway has lost that connection
            before[1](_executes(before[0], ()))

    def _delegate(self, new: _Delegated, request: Delegate) -> None:
        read, executor = new.read, self._executors.get(new.actor)
        if executor is None or new.receipt in self._waiting or self._has_changed(new):
            self._reads.local(read, 0)
        elif not self._usage.allows(WAITING_BYTES_MAX, read.caller, new.size_bytes):
            read.reply(self._failure(read.id, share_used("scripts that wait for another gateway")))
        else:
            self._usage.add(read.caller, new.size_bytes)
            self._waiting[new.receipt] = new
            new.timer.start(request.wait_ms / 1000, self._answer, new)
            executor.queue.append(new)
            self._pass_on(new.actor)

    def _pass_on(self, actor: int) -> None:
        """Answer the `Execute` that waits, if there is one, with the first scripts."""
        executor = self._executors[actor]
        asking, executor.asking = executor.asking, None
        if asking is None:
            return
        taken, size_bytes = list[bytes](), 0
        while executor.queue and size_bytes <= SCRIPTS_BYTES_MAX:
            delegated = executor.queue.popleft()
            taken.append(delegated.encoded)
            size_bytes += len(delegated.encoded)
            delegated.encoded = b""
        executor.timer.start(_ASKS_AGAIN_S, self._end, actor)
        asking[1](_executes(asking[0], tuple(taken)))

    def _end(self, actor: int) -> None:
        executor = self._executors.pop(actor, None)
        if executor is None:  # an answer to another client has closed its connection
            return
        executor.timer.stop()
        for delegated in [one for one in self._waiting.values() if one.actor == actor]:
            self._answer(delegated)
        if executor.asking is not None:
            executor.asking[1](_executes(executor.asking[0], ()))

    def _has_changed(self, delegated: _Delegated) -> bool:
        try:
            return self._machine().mod_revision(delegated.receipt) != delegated.revision
        except OSError:  # the disk has failed, and the read says so
            return True

    def _answer(self, delegated: _Delegated) -> None:
        if self._waiting.get(delegated.receipt) is not delegated:
            return
        del self._waiting[delegated.receipt]
        delegated.timer.stop()
        self._usage.add(delegated.read.caller, -delegated.size_bytes)
        if delegated.encoded:
            with suppress(KeyError):  # its executor has ended
                self._executors[delegated.actor].queue.remove(delegated)
        self._reads.local(delegated.read, 0)


def _executes(request_id: int, scripts: tuple[bytes, ...] | None) -> codec.Answer:
    """Return the answer to an `Execute`. Without `scripts`, it says that another gateway is the executor."""
    result = model.CommandsResult(int(scripts is not None), scripts or ())
    return codec.Answer(request_id, Raw(codec.encode_result(result)))
