"""Write intents: short locks on the leader, so that a transaction that had a conflict commits at its next attempt.

Transactions are optimistic. If 200 of them use the same key, one commits and 199 retry, and a slow one starves. So
after a conflict, a client tells the leader which keys its transaction reads and writes (`IntentBegin`). When the leader
has granted the intent, the client reads again, sends its commit, and releases the intent (`IntentEnd`).

Intents decide only *when* a write is proposed. Whether a transaction commits is still decided by its conditions, in
the log. Intents therefore live only in the leader's memory, and no data is lost with them. For the same reason some
writes may ignore them: range deletes, the expiry of leases, commands without keys, and writes beyond the limits below.
While no intent is granted, a write costs one check of `WriteIntents.granted`.

**Granting an intent**
- Two intents conflict if one writes what the other reads. Conflicting intents are granted in the order of arrival.
- The exception keeps one access key from delaying records outside its rights. Example: A holds an intent on `a`. B, of
  another access key, waits for one on `a` and `b`. C wants only `b`: it overtakes B, because otherwise A would delay
  `b`. If C also wanted `a`, it would queue behind B. When A is done, B waits only for intents that are granted by then.
- The response comes when all earlier writes are applied, so that the client's reads see them. With `early`, the
  response comes at once, and the reads wait instead.
- A *guard* is an intent that writes nothing and cannot wait (`wait_ms` is 0). It is granted at once. With it, the
  holder of an intent protects further keys without a deadlock.

**While an intent is held**
- A write waits if an intent reads its key, but only for the intents that were granted when the write arrived.
- The holder's own commit waits as well, until `IntentEnd` names it. Then it goes first, unless it also writes a key
  that another client's intent reads.
- A `RunCommands` carries the blocks of many clients. With `defers` it never waits: the leader replaces each block that
  would wait by a marker, before the request enters the log. The response in the session then says which blocks have
  run, even if the request is retried.

**Limits**
- An intent is released when its connection closes, and expires after `hold_ms`. After an expiry the client may be
  dead, so its waiting intents are dropped too. A client that is alive asks again.
- An intent covers only keys that its access key may read and write: nobody can delay a write that they could not also
  undo. Each access key has a fair share of the intents and of the waiting writes (`kvstore/shares.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.intents import IntentBegin, IntentEnd, decode_intent, written_keys
from kvstore.server.access.authentication import key_revoked
from kvstore.server.requests.replies import ClientConnection, Reply, error_response, fair_share_error
from kvstore.server.writes.batcher import Batcher
from kvstore.shares import Usage
from kvstore.state.access.keys import NOBODY
from kvstore.state.access.rights import Rights
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown

# An intent counts as at least 1 KiB, so there are at most 1,024. More would not be granted within the default timeout.
ALL_INTENTS_BYTES_MAX, _INTENT_BYTES_MIN = 1024 * 1024, 1024
# A write counts as at least 4 KiB, so at most 4,096 wait. All of them may go on in one loop iteration.
HELD_BYTES_MAX, _HELD_BYTES_MIN = 16 * 1024 * 1024, 4096
# Each written key is compared with this many ranges at most, and waits for this many intents.
GUARDS_MAX = 32
# The leader cannot pause while it looks for the keys of commands. This many take about 20 ms.
_KEYS_MAX, _WORDS_MAX = 10_000, 50_000
# A gateway has one read for each of its 8 queues of scripts. Further reads do not wait, so they may be stale.
_EARLY_READS_MAX = 16

_Name = tuple[int, int, int]  # the actor, its session, and the number of an intent or of a write


class _Waiter:
    """An intent or a write. `go` is called when the intents before it are released."""

    __slots__ = ("foreign", "go", "is_intent", "waits_for")

    def __init__(self, go: Callable[[], None], *, is_intent: bool) -> None:
        self.go = go
        self.is_intent = is_intent
        self.waits_for: set[_Intent] = set()
        self.foreign: set[_Intent] = set()  # those of `waits_for` that are of another access key; only for an intent

    def wait_for(self, intent: _Intent) -> None:
        self.waits_for.add(intent)
        intent.behind[self] = None

    def stop_waiting(self) -> None:
        for intent in self.waits_for:
            del intent.behind[self]
        self.waits_for.clear()
        self.foreign.clear()


class _Intent:
    def __init__(
        self, request: IntentBegin, rights: Rights, actor: int, grant: Callable[[_Intent], None], timer: Countdown
    ) -> None:
        def is_own(start: bytes, end: bytes | None = None) -> bool:
            may_write = rights.writes.hold(start, end) and not rights.appends.overlap(start, end)
            return may_write and rights.reads.hold(start, end)

        self.name = (actor, request.session, request.number)
        self.hold_s = request.hold_ms / 1000
        self.reads = set(filter(is_own, request.reads))
        self.ranges = [(start, end) for start, end in request.ranges if is_own(start, end)]
        self.writes = self.reads if request.writes == request.reads else set(filter(is_own, request.writes))
        self._sorted_writes = sorted(self.writes)
        self.is_guard = not (request.wait_ms or request.writes)
        self.is_early = request.early
        self.has_deferred = False
        self.timer = timer
        self.place = _Waiter(partial(grant, self), is_intent=True)
        self.behind: dict[_Waiter, None] = {}  # in the order of arrival
        self.respond: Callable[[KvError | bool], None] | None = None  # until the client has its response
        self.connection: ClientConnection | None = None
        self.share = (0, 0)  # the caller, and the bytes that it holds
        self.is_out_of_order = False  # it has overtaken a conflicting intent, or was overtaken by one
        self.is_next = False  # it is granted, or waits only for granted intents: none may overtake it

    def includes(self, other: _Intent) -> bool:
        """Return True if the other intent is this one, or a guard of the same client."""
        return other is self or (other.is_guard and other.name[:2] == self.name[:2])

    def conflicts_with(self, other: _Intent) -> bool:
        return self.invalidates(other) or other.invalidates(self)

    def invalidates(self, other: _Intent) -> bool:
        """Return True if this intent writes what the other one reads."""
        if not self.writes.isdisjoint(other.reads):
            return True
        keys = self._sorted_writes
        for start, end in other.ranges:
            at = bisect_left(keys, start)
            if at < len(keys) and (not end or keys[at] < end):
                return True
        return False


class WriteIntents:
    """The intents and the writes that wait for them. Each node has one, but only the leader uses it."""

    def __init__(
        self,
        env: Environment,
        machine: Callable[[], Machine],
        batcher: Batcher,
        failure: Callable[[int, KvError], codec.Failure],
    ) -> None:
        self._call_later = env.scheduler.call_later
        self._machine = machine
        self._batcher = batcher
        self._failure = failure
        self._intents: dict[_Name, _Intent] = {}
        self._held: dict[_Name, _Waiter] = {}
        self._intents_usage, self._held_usage = Usage(), Usage()
        self._readers: dict[bytes, dict[_Intent, None]] = {}  # the granted intents, by the keys that they read
        self._range_readers: dict[_Intent, None] = {}
        # For each connection, the intent that was granted early, and the reads that wait for the earlier writes.
        self._early: dict[ClientConnection | None, tuple[_Intent, list[Callable[[], None]]]] = {}
        self.granted: set[_Intent] = set()
        """If this is empty, no write has to wait."""

    def handle(self, frame: codec.Intent, reply: Reply, connection: ClientConnection | None) -> None:
        """Respond to an `IntentBegin` or an `IntentEnd`."""
        actor = NOBODY if connection is None else connection.actor
        access = self._machine().access
        rights = access.rights(actor)
        try:
            request = decode_intent(frame.request)
            if rights is None:
                raise key_revoked()
        except Refused as error:
            reply(error_response(frame.id, error))
            return

        def respond(outcome: KvError | bool) -> None:
            if isinstance(outcome, KvError):
                reply(self._failure(frame.id, outcome))
            else:
                reply(codec.Answer(frame.id, Raw(codec.encode_result(model.DoneResult(0, int(outcome))))))

        known = self._intents.get((actor, request.session, request.number))
        if isinstance(request, IntentEnd):
            was_needed = False
            if known is not None:
                commit = self._held.get((actor, request.session, request.seq))
                was_needed = known.has_deferred or any(waiter is not commit for waiter in known.behind)
                if commit is not None and known in self.granted and all(map(known.includes, commit.waits_for)):
                    commit.stop_waiting()
                    commit.go()
                self._release([known])
            respond(was_needed)
            return
        if known is not None:  # the client has lost its connection, and asks again
            self._release([known])
        caller, size_bytes = access.caller(actor), max(len(frame.request), _INTENT_BYTES_MIN)
        if not self._intents_usage.allows(ALL_INTENTS_BYTES_MAX, caller, size_bytes):
            respond(fair_share_error("write intents"))
            return
        self._intents_usage.add(caller, size_bytes)
        intent = _Intent(request, rights, actor, self._grant, Countdown(self._call_later))
        intent.respond, intent.connection, intent.share = respond, connection, (caller, size_bytes)
        conflicting = set() if intent.is_guard else set(filter(intent.conflicts_with, self._intents.values()))
        for earlier in conflicting:
            if earlier.place.foreign <= conflicting:
                intent.place.wait_for(earlier)
            else:
                intent.is_out_of_order = earlier.is_out_of_order = True
        intent.place.foreign = {earlier for earlier in intent.place.waits_for if earlier.name[0] != actor}
        self._intents[intent.name] = intent
        if not intent.place.waits_for:
            self._grant(intent)
        if intent.place.waits_for:
            intent.timer.start(request.wait_ms / 1000, self._release, [intent])

    def holds_back(self, write: codec.Write, mutation: model.Mutation, actor: int, go: Callable[[], None]) -> bool:
        """Return True if the write has to wait for an intent. Then `go` is called later, once."""
        before: dict[_Intent, None] = {}
        if type(mutation) is model.RunCommands:
            for _, key in self._guarded(mutation, actor):
                before.update(self._readers[key])
                if len(before) >= GUARDS_MAX:
                    break
        for key in written_keys(mutation):
            before.update(self._readers.get(key, ()))
            for intent in self._range_readers:
                if any(start <= key and (not end or key < end) for start, end in intent.ranges):
                    before[intent] = None
            if len(before) >= GUARDS_MAX:
                break
        if not before:
            return False
        machine, name = self._machine(), (actor, write.session, write.seq)
        caller, size_bytes = machine.access.caller(actor), max(len(write.request), _HELD_BYTES_MIN)
        if not self._held_usage.allows(HELD_BYTES_MAX, caller, size_bytes):
            return False
        if machine.authorize_write(mutation, actor) is not None:
            return False  # a delay would tell a client without the right that somebody uses this key

        def release() -> None:
            self._held_usage.add(caller, -size_bytes)
            self._held.pop(name, None)
            go()

        self._held_usage.add(caller, size_bytes)
        waiter = self._held[name] = _Waiter(release, is_intent=False)
        for intent in before:
            waiter.wait_for(intent)
        return True

    def delays_read(self, connection: ClientConnection | None, go: Callable[[], None]) -> bool:
        """Return True if a local read has to wait for the writes before an intent. Then `go` is called later, once."""
        if connection not in self._early or len(reads := self._early[connection][1]) >= _EARLY_READS_MAX:
            return False
        reads.append(go)
        return True

    def defer(self, request: model.RunCommands, actor: int) -> model.RunCommands:
        """Return the request with a marker in place of each block that would wait, or the request itself."""
        markers = {at: model.Block(0, model.DEFERRED_BLOCK, ((key,),)) for at, key in self._guarded(request, actor)}
        if not markers:
            return request
        for marker in markers.values():
            for intent in self._readers[marker.commands[0][0]]:
                intent.has_deferred = True
        return model.RunCommands(request.root, tuple([markers.get(at, one) for at, one in enumerate(request.blocks)]))

    def _guarded(self, request: model.RunCommands, actor: int) -> Iterator[tuple[int, bytes]]:
        """Yield a block's index with each key that it writes and an intent reads. Ranges do not count."""
        rights, words, keys = self._machine().access.rights(actor), 0, 0
        for at, block in enumerate(request.blocks):
            words += sum(map(len, block.commands))
            if rights is None or words > _WORDS_MAX:
                return
            written = list(islice(self._machine().extension.written_keys(request.root, block), _KEYS_MAX - keys))
            keys += len(written)
            for key in dict.fromkeys(written):
                if key in self._readers and rights.writes.hold(key, None):
                    yield at, key

    def gone(self, connection: ClientConnection) -> None:
        """Release the intents of a connection that was closed."""
        self._release([intent for intent in self._intents.values() if intent.connection is connection])

    def release_all(self, error: KvError) -> None:
        """Release all intents, because this node no longer leads. The waiting writes go on, and are refused."""
        self._release(list(self._intents.values()), error)

    def _grant(self, intent: _Intent) -> None:
        """Grant an intent that waits for no other. If it is out of order, it may have to wait again."""
        if not self._is_open(intent):
            return
        others = self._intents.values() if intent.is_out_of_order else ()
        rivals = [other for other in others if other.is_next and other is not intent and intent.conflicts_with(other)]
        intent.is_next = self.granted.issuperset(rivals)
        for rival in rivals:
            intent.place.wait_for(rival)
        if rivals:
            return
        self.granted.add(intent)
        for key in intent.reads:
            readers = self._readers.setdefault(key, {})
            if len(readers) < GUARDS_MAX:
                readers[intent] = None
        if intent.ranges and sum(len(other.ranges) for other in self._range_readers) + len(intent.ranges) <= GUARDS_MAX:
            self._range_readers[intent] = None
        intent.timer.stop()
        is_early = intent.is_early and intent.connection not in self._early
        if is_early:
            self._early[intent.connection] = intent, []
        self._batcher.after_earlier_writes(partial(self._start_holding, intent))
        if is_early and self._is_open(intent):
            _respond(intent, True)

    def _start_holding(self, intent: _Intent) -> None:
        """Respond that the intent is granted. `hold_ms` counts from now: the earlier writes may have been slow."""
        if self._is_open(intent):
            intent.timer.start(intent.hold_s, self._expire, intent)
            self._let_read(intent)
            _respond(intent, True)

    def _let_read(self, intent: _Intent) -> None:
        """Let the reads go on that wait for the writes before this intent."""
        if intent.connection in self._early and self._early[intent.connection][0] is intent:
            for go in self._early.pop(intent.connection)[1]:
                go()

    def _is_open(self, intent: _Intent) -> bool:
        """Return False if the intent is released. Any response may close its connection, which releases its intents."""
        return self._intents.get(intent.name) is intent

    def _expire(self, intent: _Intent) -> None:
        client = intent.name[:2]
        waiting = [other for other in self._intents.values() if other.name[:2] == client and other not in self.granted]
        self._release([intent, *waiting])

    def _release(self, intents: list[_Intent], outcome: KvError | bool = False) -> None:
        intents = list(filter(self._is_open, intents))
        for intent in intents:  # first, so that none of them is granted
            intent.place.stop_waiting()
            intent.timer.stop()
            del self._intents[intent.name]
            self._intents_usage.add(intent.share[0], -intent.share[1])
        for intent in intents:
            self._let_read(intent)
        free: list[_Waiter] = []
        for intent in intents:
            self.granted.discard(intent)
            self._range_readers.pop(intent, None)
            for key in intent.reads:
                readers = self._readers.get(key)
                if readers is not None:
                    readers.pop(intent, None)
                    if not readers:
                        del self._readers[key]
            for waiter in intent.behind:
                waiter.waits_for.remove(intent)
                waiter.foreign.discard(intent)
                if not waiter.waits_for:
                    free.append(waiter)
            intent.behind.clear()
        # Writes go first. Then the intents that are granted now wait until these are applied.
        for waiter in sorted(free, key=lambda waiter: waiter.is_intent):
            waiter.go()
        for intent in intents:
            _respond(intent, outcome)


def _respond(intent: _Intent, outcome: KvError | bool) -> None:
    """Respond to the `IntentBegin`, unless that was done before."""
    respond, intent.respond = intent.respond, None
    if respond is not None:
        respond(outcome)
