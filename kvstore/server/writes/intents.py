"""Write intents: short-lived locks on the leader that let a conflicting transaction commit on its next attempt.

Transactions are optimistic: if 200 contend for one key, one commits, 199 retry, and slow ones starve. After a conflict,
a client therefore declares the keys that its transaction reads and writes (`IntentBegin`). Once the intent is granted,
the client reads again, commits and releases the intent (`IntentEnd`).

Intents only affect *when* a write is proposed. Whether a transaction commits still depends on its conditions, evaluated
in log order. It is therefore safe to keep intents only in the leader's memory, and for some writes to bypass them:
range deletes, lease expiry, commands without keys, and writes beyond the limits below. While no intent is granted, the
cost per write is one check of `WriteIntents.granted`.

**Granting an intent**
- Two intents conflict if one writes a key that the other reads. Conflicting intents are granted in arrival order.
- One exception prevents an access key from delaying records outside its permissions. Suppose A holds an intent on `a`,
  and B, with a different access key, is waiting for `a` and `b`. If C wants only `b`, it overtakes B, because A would
  otherwise be delaying `b`. If C also wanted `a`, it would queue behind B. When A finishes, B waits only for the
  intents granted by then.
- The response is sent once all earlier writes are applied, so that the client's reads see them. With `early`, it is
  sent immediately and the reads wait instead.
- A *guard* is an intent that writes nothing and cannot wait (`wait_ms` is 0). It is granted immediately, which lets the
  holder of an intent protect more keys without risking a deadlock.

**While an intent is held**
- A write waits for the intents that read its keys, but only for those already granted when it arrived.
- A lookup in an index delays only the writes of records that it finds, before or after the write. It still conflicts
  with every intent that writes to its collection, because an intent does not say which values it will write.
- The holder's own commit also waits, until `IntentEnd` identifies it. It then goes first, unless it also writes a key
  that another client's intent reads.
- A `RunCommands` carries command blocks from many gateway clients. With `defers` it never waits: the leader replaces
  each conflicting block with a marker. The session's cached response then shows which blocks ran, even after a retry.

**Limits**
- An intent is released when its connection closes, and expires after `hold_ms`. Expiry suggests that the client is
  dead, so its queued intents are dropped too; a live client requests them again.
- An intent covers only keys that its access key can both read and write, so a client can only delay writes that it
  could undo anyway. Each access key gets a fair share of intents and delayed writes (`kvstore/shares.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import islice

from msgspec import Raw

from kvstore.protocol import codec, indexes, model
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.intents import IntentBegin, IntentEnd, decode_intent, written_keys, written_values
from kvstore.server.access.authentication import key_revoked_error
from kvstore.server.requests.replies import ClientConnection, Reply, error_response, fair_share_error
from kvstore.server.writes.batcher import Batcher
from kvstore.shares import Usage
from kvstore.state.access.keys import NOBODY
from kvstore.state.access.rights import Rights
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown

# An intent counts as at least 1 KiB, so there are at most 1,024. More would not be granted within the default timeout.
ALL_INTENTS_BYTES_MAX = 1024 * 1024
_INTENT_BYTES_MIN = 1024
# A write counts as at least 4 KiB, so at most 4,096 are delayed. All of them may resume in one loop iteration.
DELAYED_BYTES_MAX = 16 * 1024 * 1024
_DELAYED_WRITE_BYTES_MIN = 4096
# Limits both the ranges that a written key is compared with, and the intents that it waits for.
GUARDS_MAX = 32
# Extracting keys from commands cannot yield to the event loop. These limits keep it to about 20 ms.
_KEYS_MAX = 10_000
_ARGUMENTS_MAX = 50_000
# Nor can computing index entries, so a write with more records or bytes waits for every lookup in its collections.
_INDEXED_RECORDS_MAX = 64
_INDEXED_BYTES_MAX = 256 * 1024
# A gateway sends one read for each of its 8 script queues. Reads beyond this limit do not wait, and may be stale.
_EARLY_READS_MAX = 16

_RequestId = tuple[int, int, int]  # (credential_id, session, intent number or write sequence number)


class _Waiter:
    """A blocked intent or write. `resume` is called once the intents that block it are released."""

    __slots__ = ("blockers", "foreign_blockers", "is_intent", "resume")

    def __init__(self, resume: Callable[[], None], *, is_intent: bool) -> None:
        self.resume = resume
        self.is_intent = is_intent
        self.blockers: set[_Intent] = set()
        self.foreign_blockers: set[_Intent] = set()  # for an intent, the blockers that belong to other access keys

    def wait_for(self, intent: _Intent) -> None:
        self.blockers.add(intent)
        intent.blocked[self] = None

    def stop_waiting(self) -> None:
        for intent in self.blockers:
            del intent.blocked[self]
        self.blockers.clear()
        self.foreign_blockers.clear()


class _Intent:
    def __init__(
        self,
        request: IntentBegin,
        permissions: Rights,
        credential_id: int,
        grant: Callable[[_Intent], None],
        timer: Countdown,
    ) -> None:
        def is_permitted(start: bytes, end: bytes | None = None) -> bool:
            may_write = permissions.writes.contains(start, end) and not permissions.appends.overlaps(start, end)
            return may_write and permissions.reads.contains(start, end)

        self.id = (credential_id, request.session, request.number)
        self.hold_s = request.hold_ms / 1000
        self.reads = set(filter(is_permitted, request.reads))
        lookups = [span for span in request.ranges if span[0].startswith(indexes.ENTRIES)]
        self.ranges = {
            span: [lookup for lookup in lookups if indexes.source_range(*lookup) == span]
            for span in request.ranges
            if span not in lookups and is_permitted(*span)
        }
        """Each range of records, with the ranges of index entries that narrow it down."""
        self.writes = self.reads if request.writes == request.reads else set(filter(is_permitted, request.writes))
        self._sorted_writes = sorted(self.writes)
        self.is_guard = not (request.wait_ms or request.writes)
        self.is_early = request.early
        self.has_deferred = False
        self.timer = timer
        self.waiter = _Waiter(partial(grant, self), is_intent=True)
        self.blocked: dict[_Waiter, None] = {}  # in arrival order
        self.respond: Callable[[KvError | bool], None] | None = None  # None once the response is sent
        self.connection: ClientConnection | None = None
        self.share = (0, 0)  # (share owner, reserved bytes)
        self.is_out_of_order = False  # overtook a conflicting intent, or was overtaken by one
        self.is_next = False  # granted or blocked only by granted intents, so it cannot be overtaken

    def includes(self, other: _Intent) -> bool:
        """Return whether `other` is this intent or a guard of the same client."""
        return other is self or (other.is_guard and other.id[:2] == self.id[:2])

    def has_range_over(self, key: bytes, changed_entries: Callable[[], list[bytes] | None]) -> bool:
        """Return whether a write of `key` changes one of the ranges. See `WriteIntents._changed_entries`."""
        for span, lookups in self.ranges.items():
            if model.in_range(key, *span):
                entries = changed_entries() if lookups else None
                if entries is None or any(model.in_range(entry, *lookup) for entry in entries for lookup in lookups):
                    return True
        return False

    def conflicts_with(self, other: _Intent) -> bool:
        return self.invalidates(other) or other.invalidates(self)

    def invalidates(self, other: _Intent) -> bool:
        """Return whether this intent writes a key that `other` reads."""
        if not self.writes.isdisjoint(other.reads):
            return True
        keys = self._sorted_writes
        for start, end in other.ranges:
            index = bisect_left(keys, start)
            if index < len(keys) and (not end or keys[index] < end):
                return True
        return False


class WriteIntents:
    """Tracks intents and the writes that they block. Only used on the leader."""

    def __init__(
        self,
        env: Environment,
        machine: Machine,
        batcher: Batcher,
        failure: Callable[[int, KvError], codec.Failure],
    ) -> None:
        self._call_later = env.scheduler.call_later
        self._machine = machine
        self._batcher = batcher
        self._failure = failure
        self._intents: dict[_RequestId, _Intent] = {}
        self._held: dict[_RequestId, _Waiter] = {}
        self._intents_usage = Usage()
        self._delayed_usage = Usage()
        self._readers: dict[bytes, dict[_Intent, None]] = {}  # key -> granted intents that read it
        self._range_readers: dict[_Intent, None] = {}
        # Maps a connection to its early intent and the reads that are waiting for earlier writes.
        self._early_intents: dict[ClientConnection | None, tuple[_Intent, list[Callable[[], None]]]] = {}
        self.granted: set[_Intent] = set()
        """If this is empty, no write has to wait."""

    def handle(self, frame: codec.Intent, reply: Reply, connection: ClientConnection | None) -> None:
        credential_id = NOBODY if connection is None else connection.credential_id
        access = self._machine.access
        permissions = access.rights(credential_id)
        try:
            request = decode_intent(frame.request)
            if permissions is None:
                raise key_revoked_error()
        except Refused as error:
            reply(error_response(frame.id, error))
            return

        def respond(outcome: KvError | bool) -> None:
            if isinstance(outcome, KvError):
                reply(self._failure(frame.id, outcome))
            else:
                reply(codec.Answer(frame.id, Raw(codec.encode_result(model.DoneResult(0, int(outcome))))))

        existing = self._intents.get((credential_id, request.session, request.number))
        if isinstance(request, IntentEnd):
            was_needed = False
            if existing is not None:
                commit = self._held.get((credential_id, request.session, request.seq))
                was_needed = existing.has_deferred or any(waiter is not commit for waiter in existing.blocked)
                if commit is not None and existing in self.granted and all(map(existing.includes, commit.blockers)):
                    commit.stop_waiting()
                    commit.resume()
                self._release([existing])
            respond(was_needed)
            return
        if existing is not None:  # the client is retrying after a lost connection
            self._release([existing])
        share_owner = access.share_owner(credential_id)
        size_bytes = max(len(frame.request), _INTENT_BYTES_MIN)
        if not self._intents_usage.allows(ALL_INTENTS_BYTES_MAX, share_owner, size_bytes):
            respond(fair_share_error("write intents"))
            return
        self._intents_usage.add(share_owner, size_bytes)
        intent = _Intent(request, permissions, credential_id, self._grant, Countdown(self._call_later))
        intent.respond = respond
        intent.connection = connection
        intent.share = (share_owner, size_bytes)
        conflicting = set() if intent.is_guard else set(filter(intent.conflicts_with, self._intents.values()))
        for earlier in conflicting:
            if earlier.waiter.foreign_blockers <= conflicting:
                intent.waiter.wait_for(earlier)
            else:
                intent.is_out_of_order = earlier.is_out_of_order = True
        intent.waiter.foreign_blockers = {
            earlier for earlier in intent.waiter.blockers if earlier.id[0] != credential_id
        }
        self._intents[intent.id] = intent
        if not intent.waiter.blockers:
            self._grant(intent)
        if intent.waiter.blockers:
            intent.timer.start(request.wait_ms / 1000, self._release, [intent])

    def delays_write(
        self, write: codec.Write, mutation: model.Mutation, credential_id: int, resume: Callable[[], None]
    ) -> bool:
        """Return whether the write must wait for an intent. If so, `resume` is called once, later."""
        blockers: dict[_Intent, None] = {}
        if type(mutation) is model.RunCommands:
            for _, key in self._conflicting_keys(mutation, credential_id):
                blockers.update(self._readers[key])
                if len(blockers) >= GUARDS_MAX:
                    break
        changed_entries = cache(partial(self._changed_entries, mutation))
        for key in written_keys(mutation):
            blockers.update(self._readers.get(key, ()))
            for intent in self._range_readers:
                if intent not in blockers and intent.has_range_over(key, changed_entries):
                    blockers[intent] = None
            if len(blockers) >= GUARDS_MAX:
                break
        if not blockers:
            return False
        machine = self._machine
        write_id = (credential_id, write.session, write.seq)
        share_owner = machine.access.share_owner(credential_id)
        size_bytes = max(len(write.request), _DELAYED_WRITE_BYTES_MIN)
        if not self._delayed_usage.allows(DELAYED_BYTES_MAX, share_owner, size_bytes):
            return False
        if machine.reader.authorize_write(mutation, credential_id) is not None:
            return False  # a delay would reveal to an unauthorised client that the key is in use

        def release() -> None:
            self._delayed_usage.add(share_owner, -size_bytes)
            self._held.pop(write_id, None)
            resume()

        self._delayed_usage.add(share_owner, size_bytes)
        waiter = self._held[write_id] = _Waiter(release, is_intent=False)
        for intent in blockers:
            waiter.wait_for(intent)
        return True

    def _changed_entries(self, mutation: model.Mutation) -> list[bytes] | None:
        """Return the index entries of the written records, before and after the write, or None if they are unknown."""
        catalog = self._machine.state.records.indexes
        keys = list(islice(written_keys(mutation), _INDEXED_RECORDS_MAX + 1))
        if len(keys) > _INDEXED_RECORDS_MAX:
            return None
        records = list(written_values(mutation))
        for key in keys:
            stored = self._machine.peek(key, True)
            if stored is None:
                return None
            records += [(key, record.value) for record in stored.records]
            if sum(len(value) for _, value in records) > _INDEXED_BYTES_MAX:
                return None
        entries: list[bytes] = []
        for key, value in records:
            if covering := catalog.covering(key):
                try:
                    fields = indexes.parse(key, value)
                    entries += [index.entry(key, fields) for index in covering]
                except Refused:  # the record does not fit an index
                    return None
        return entries

    def delays_read(self, connection: ClientConnection | None, resume: Callable[[], None]) -> bool:
        """Return whether a local read must wait for the writes before an early intent. If so, call `resume` later."""
        if (
            connection not in self._early_intents
            or len(reads := self._early_intents[connection][1]) >= _EARLY_READS_MAX
        ):
            return False
        reads.append(resume)
        return True

    def defer(self, request: model.RunCommands, credential_id: int) -> model.RunCommands:
        """Replace each block that would have to wait with a marker. Return `request` itself if there are none."""
        markers = {
            index: model.Block(0, model.DEFERRED_BLOCK, ((key,),))
            for index, key in self._conflicting_keys(request, credential_id)
        }
        if not markers:
            return request
        for marker in markers.values():
            for intent in self._readers[marker.commands[0][0]]:
                intent.has_deferred = True
        return model.RunCommands(
            request.root, tuple([markers.get(index, block) for index, block in enumerate(request.blocks)])
        )

    def _conflicting_keys(self, request: model.RunCommands, credential_id: int) -> Iterator[tuple[int, bytes]]:
        """Yield (block index, key) for each written key that a granted intent reads. Ranges are ignored."""
        permissions = self._machine.access.rights(credential_id)
        argument_count = 0
        key_count = 0
        for index, block in enumerate(request.blocks):
            argument_count += sum(map(len, block.commands))
            if permissions is None or argument_count > _ARGUMENTS_MAX:
                return
            written = list(islice(self._machine.extension.written_keys(request.root, block), _KEYS_MAX - key_count))
            key_count += len(written)
            for key in dict.fromkeys(written):
                if key in self._readers and permissions.writes.contains(key, None):
                    yield index, key

    def connection_closed(self, connection: ClientConnection) -> None:
        self._release([intent for intent in self._intents.values() if intent.connection is connection])

    def release_all(self, error: KvError) -> None:
        """Release all intents on shutdown or loss of leadership. Delayed writes resume and are then rejected."""
        self._release(list(self._intents.values()), error)

    def _grant(self, intent: _Intent) -> None:
        """Grant an unblocked intent. One that is out of order may have to wait again."""
        if not self._is_active(intent):
            return
        others = self._intents.values() if intent.is_out_of_order else ()
        conflicts = [
            other for other in others if other.is_next and other is not intent and intent.conflicts_with(other)
        ]
        intent.is_next = self.granted.issuperset(conflicts)
        for conflict in conflicts:
            intent.waiter.wait_for(conflict)
        if conflicts:
            return
        self.granted.add(intent)
        for key in intent.reads:
            readers = self._readers.setdefault(key, {})
            if len(readers) < GUARDS_MAX:
                readers[intent] = None
        if intent.ranges and sum(len(other.ranges) for other in self._range_readers) + len(intent.ranges) <= GUARDS_MAX:
            self._range_readers[intent] = None
        intent.timer.stop()
        is_early = intent.is_early and intent.connection not in self._early_intents
        if is_early:
            self._early_intents[intent.connection] = intent, []
        self._batcher.after_earlier_writes(partial(self._start_holding, intent))
        if is_early and self._is_active(intent):
            _respond(intent, True)

    def _start_holding(self, intent: _Intent) -> None:
        """Confirm the grant and start the hold timer, which must not include the wait for earlier writes."""
        if self._is_active(intent):
            intent.timer.start(intent.hold_s, self._expire, intent)
            self._resume_reads(intent)
            _respond(intent, True)

    def _resume_reads(self, intent: _Intent) -> None:
        if intent.connection in self._early_intents and self._early_intents[intent.connection][0] is intent:
            for resume in self._early_intents.pop(intent.connection)[1]:
                resume()

    def _is_active(self, intent: _Intent) -> bool:
        """Return whether the intent still exists. Any response may close a connection, releasing its intents."""
        return self._intents.get(intent.id) is intent

    def _expire(self, intent: _Intent) -> None:
        client = intent.id[:2]
        waiting = [other for other in self._intents.values() if other.id[:2] == client and other not in self.granted]
        self._release([intent, *waiting])

    def _release(self, intents: list[_Intent], outcome: KvError | bool = False) -> None:
        intents = list(filter(self._is_active, intents))
        for intent in intents:  # remove them all first, so that none is granted below
            intent.waiter.stop_waiting()
            intent.timer.stop()
            del self._intents[intent.id]
            self._intents_usage.add(intent.share[0], -intent.share[1])
        for intent in intents:
            self._resume_reads(intent)
        unblocked: list[_Waiter] = []
        for intent in intents:
            self.granted.discard(intent)
            self._range_readers.pop(intent, None)
            for key in intent.reads:
                readers = self._readers.get(key)
                if readers is not None:
                    readers.pop(intent, None)
                    if not readers:
                        del self._readers[key]
            for waiter in intent.blocked:
                waiter.blockers.remove(intent)
                waiter.foreign_blockers.discard(intent)
                if not waiter.blockers:
                    unblocked.append(waiter)
            intent.blocked.clear()
        # Resume writes first, so that newly granted intents wait for them to be applied.
        for waiter in sorted(unblocked, key=lambda waiter: waiter.is_intent):
            waiter.resume()
        for intent in intents:
            _respond(intent, outcome)


def _respond(intent: _Intent, outcome: KvError | bool) -> None:
    respond, intent.respond = intent.respond, None
    if respond is not None:
        respond(outcome)
