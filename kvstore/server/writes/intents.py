"""Lets transactions and scripts that had a conflict take turns, so that each of them commits at its next attempt.

Without turns, one of 200 transactions on the same key wins, and 199 begin again. A slow one never wins. So after a
conflict, a client tells the leader what its transaction reads and writes (`IntentBegin`), and waits for the response.

Rules
- Two turns clash if one writes what the other reads. A turn begins when all earlier ones that clash with it have ended.
- A turn passes an earlier one that waits for another access key, unless it has to wait for those turns as well.
  Otherwise one access key could hold up keys outside its rights, through a transaction that uses both. When the passed
  turn is free, it waits only for those that have begun.
- The client is told when the writes that came before its turn are applied. So its reads see them. A client that
  has asked with `early` is told at once, and its reads wait for these writes.
- During a turn, a write of a key that the turn reads waits. It waits only for the turns that had begun when it came.
  The holder's own commit waits as well, until its `IntentEnd` names it. Then it goes first, unless it also writes
  what the turn of somebody else reads.
- A request with commands carries those of many clients. If it has `defers`, it never waits. The blocks that
  would have to wait are replaced by a note before the request enters the log. So the response that the session keeps
  says which blocks have run, even if the request was sent twice.
- A *guard* is a turn that writes nothing and cannot wait (`wait_ms` is 0). It begins at once, beside all others. With
  it, the holder of a turn protects further keys. If it waited, it could wait for a turn that waits for the holder.
- A turn also ends with its connection, and after `hold_ms`. In the second case its client may be dead, so the other
  turns of that client lose their places. A client that is alive asks again.
- A turn counts only the keys that its access key may read and write. So nobody can delay a write that they could not
  also undo. Each access key has a share of the turns and of the waiting writes (`kvstore/shares.py`).

Turns decide only *when* a write is proposed. Whether a transaction commits is still decided by its conditions, in the
log. So turns live in the leader's memory alone, and nothing is lost if they are. For the same reason some writes may
pass during a turn: deletes of ranges, ends of leases, commands without keys, and writes beyond the limits below.

While no turn has begun, a write costs one check of `WriteIntents.begun`.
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
from kvstore.server.access.authentication import ended
from kvstore.server.requests.replies import ClientConnection, Reply, refusal, share_used
from kvstore.server.writes.batcher import Batcher
from kvstore.shares import Usage
from kvstore.state.access.keys import NOBODY
from kvstore.state.access.rights import Rights
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown

# A turn counts as at least 1 KiB, so there are at most 1,024. More would not get their turn within the default timeout.
TURNS_BYTES_MAX, _TURN_BYTES_MIN = 1024 * 1024, 1024
# A write counts as at least 4 KiB, so at most 4,096 wait. All of them may go on in one turn of the loop.
HELD_BYTES_MAX, _HELD_BYTES_MIN = 16 * 1024 * 1024, 4096
# Each written key is compared with this many ranges at most, and waits for this many turns.
GUARDS_MAX = 32
# The leader cannot pause while it looks for the keys of commands. This many take about 20 ms.
_KEYS_MAX, _WORDS_MAX = 10_000, 50_000
# A gateway has one read for each of its lines, of which there are 8. Further reads do not wait, so they may be too old.
_EARLY_READS_MAX = 16

_Name = tuple[int, int, int]  # the actor, its session, and the number of a turn or of a write


class _Waiter:
    """A turn or a write. `go` is called when the turns before it have ended."""

    __slots__ = ("go", "is_turn", "strangers", "waits_for")

    def __init__(self, go: Callable[[], None], *, is_turn: bool) -> None:
        self.go = go
        self.is_turn = is_turn
        self.waits_for: set[_Intent] = set()
        self.strangers: set[_Intent] = set()  # those of `waits_for` that are of another access key; only for a turn

    def wait_for(self, turn: _Intent) -> None:
        self.waits_for.add(turn)
        turn.behind[self] = None

    def stop_waiting(self) -> None:
        for turn in self.waits_for:
            del turn.behind[self]
        self.waits_for.clear()
        self.strangers.clear()


class _Intent:
    def __init__(
        self, request: IntentBegin, rights: Rights, actor: int, begin: Callable[[_Intent], None], timer: Countdown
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
        self.place = _Waiter(partial(begin, self), is_turn=True)
        self.behind: dict[_Waiter, None] = {}  # in the order of their coming
        self.answer: Callable[[KvError | bool], None] | None = None  # until the client is told
        self.connection: ClientConnection | None = None
        self.share = (0, 0)  # the caller, and the bytes that it holds
        self.is_out_of_order = False  # it has passed a turn with which it clashes, or such a turn has passed it
        self.is_next = False  # it has begun, or waits only for turns that have begun, and none may pass it any more

    def includes(self, other: _Intent) -> bool:
        """Return True if the other turn is this one, or a guard of the same client."""
        return other is self or (other.is_guard and other.name[:2] == self.name[:2])

    def clashes(self, other: _Intent) -> bool:
        return self.disturbs(other) or other.disturbs(self)

    def disturbs(self, other: _Intent) -> bool:
        """Return True if this turn writes what the other one reads."""
        if not self.writes.isdisjoint(other.reads):
            return True
        keys = self._sorted_writes
        for start, end in other.ranges:
            at = bisect_left(keys, start)
            if at < len(keys) and (not end or keys[at] < end):
                return True
        return False


class WriteIntents:
    """Each node has one. Only that of the leader is used."""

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
        self._turns: dict[_Name, _Intent] = {}
        self._held: dict[_Name, _Waiter] = {}
        self._turns_usage, self._held_usage = Usage(), Usage()
        self._readers: dict[bytes, dict[_Intent, None]] = {}  # the turns that have begun, by the keys that they read
        self._range_readers: dict[_Intent, None] = {}
        # For each connection, the turn whose client was told early, and the reads that wait for the earlier writes.
        self._early: dict[ClientConnection | None, tuple[_Intent, list[Callable[[], None]]]] = {}
        self.begun: set[_Intent] = set()
        """If this is empty, no write has to wait."""

    def handle(self, frame: codec.Intent, reply: Reply, connection: ClientConnection | None) -> None:
        """Answer an `IntentBegin` or an `IntentEnd`."""
        actor = NOBODY if connection is None else connection.actor
        access = self._machine().access
        rights = access.rights(actor)
        try:
            request = decode_intent(frame.request)
            if rights is None:
                raise ended()
        except Refused as error:
            reply(refusal(frame.id, error))
            return

        def answer(outcome: KvError | bool) -> None:
            if isinstance(outcome, KvError):
                reply(self._failure(frame.id, outcome))
            else:
                reply(codec.Answer(frame.id, Raw(codec.encode_result(model.DoneResult(0, int(outcome))))))

        known = self._turns.get((actor, request.session, request.number))
        if isinstance(request, IntentEnd):
            was_needed = False
            if known is not None:
                commit = self._held.get((actor, request.session, request.seq))
                was_needed = known.has_deferred or any(waiter is not commit for waiter in known.behind)
                if commit is not None and known in self.begun and all(map(known.includes, commit.waits_for)):
                    commit.stop_waiting()
                    commit.go()
                self._end([known])
            answer(was_needed)
            return
        if known is not None:  # the client has lost its connection, and asks again
            self._end([known])
        caller, size_bytes = access.caller(actor), max(len(frame.request), _TURN_BYTES_MIN)
        if not self._turns_usage.allows(TURNS_BYTES_MAX, caller, size_bytes):
            answer(share_used("transactions that wait for their turn"))
            return
        self._turns_usage.add(caller, size_bytes)
        turn = _Intent(request, rights, actor, self._begin, Countdown(self._call_later))
        turn.answer, turn.connection, turn.share = answer, connection, (caller, size_bytes)
        clashing = set() if turn.is_guard else set(filter(turn.clashes, self._turns.values()))
        for earlier in clashing:
            if earlier.place.strangers <= clashing:
                turn.place.wait_for(earlier)
            else:
                turn.is_out_of_order = earlier.is_out_of_order = True
        turn.place.strangers = {earlier for earlier in turn.place.waits_for if earlier.name[0] != actor}
        self._turns[turn.name] = turn
        if not turn.place.waits_for:
            self._begin(turn)
        if turn.place.waits_for:
            turn.timer.start(request.wait_ms / 1000, self._end, [turn])

    def holds_back(self, write: codec.Write, mutation: model.Mutation, actor: int, go: Callable[[], None]) -> bool:
        """Return True if the write has to wait for a turn. Then `go` is called later, once."""
        before: dict[_Intent, None] = {}
        if type(mutation) is model.RunCommands:
            for _, key in self._guarded(mutation, actor):
                before.update(self._readers[key])
                if len(before) >= GUARDS_MAX:
                    break
        for key in written_keys(mutation):
            before.update(self._readers.get(key, ()))
            for turn in self._range_readers:
                if any(start <= key and (not end or key < end) for start, end in turn.ranges):
                    before[turn] = None
            if len(before) >= GUARDS_MAX:
                break
        if not before:
            return False
        machine, name = self._machine(), (actor, write.session, write.seq)
        caller, size_bytes = machine.access.caller(actor), max(len(write.request), _HELD_BYTES_MIN)
        if not self._held_usage.allows(HELD_BYTES_MAX, caller, size_bytes):
            return False
        if machine.refusal_of_write(mutation, actor) is not None:
            return False  # a delay would tell a client without the right that somebody uses this key

        def release() -> None:
            self._held_usage.add(caller, -size_bytes)
            self._held.pop(name, None)
            go()

        self._held_usage.add(caller, size_bytes)
        waiter = self._held[name] = _Waiter(release, is_turn=False)
        for turn in before:
            waiter.wait_for(turn)
        return True

    def delays_read(self, connection: ClientConnection | None, go: Callable[[], None]) -> bool:
        """Return True if a local read has to wait for the writes before a turn. Then `go` is called later, once."""
        if connection not in self._early or len(reads := self._early[connection][1]) >= _EARLY_READS_MAX:
            return False
        reads.append(go)
        return True

    def defer(self, request: model.RunCommands, actor: int) -> model.RunCommands:
        """Return the request with a note in the place of each block that would have to wait, or the request itself."""
        notes = {at: model.Block(0, model.DEFERRED_BLOCK, ((key,),)) for at, key in self._guarded(request, actor)}
        if not notes:
            return request
        for note in notes.values():
            for turn in self._readers[note.commands[0][0]]:
                turn.has_deferred = True
        return model.RunCommands(request.root, tuple([notes.get(at, one) for at, one in enumerate(request.blocks)]))

    def _guarded(self, request: model.RunCommands, actor: int) -> Iterator[tuple[int, bytes]]:
        """Yield the place of a block, and each key that it writes and a turn names. Ranges of turns do not count."""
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
        """End the turns of a connection that was closed."""
        self._end([turn for turn in self._turns.values() if turn.connection is connection])

    def end_all(self, error: KvError) -> None:
        """End all turns, because this node no longer leads. The waiting writes go on, and are refused."""
        self._end(list(self._turns.values()), error)

    def _begin(self, turn: _Intent) -> None:
        """Begin a turn that waits for no other. If it is out of order, it may have to wait again."""
        if not self._is_open(turn):
            return
        others = self._turns.values() if turn.is_out_of_order else ()
        rivals = [other for other in others if other.is_next and other is not turn and turn.clashes(other)]
        turn.is_next = self.begun.issuperset(rivals)
        for rival in rivals:
            turn.place.wait_for(rival)
        if rivals:
            return
        self.begun.add(turn)
        for key in turn.reads:
            readers = self._readers.setdefault(key, {})
            if len(readers) < GUARDS_MAX:
                readers[turn] = None
        if turn.ranges and sum(len(other.ranges) for other in self._range_readers) + len(turn.ranges) <= GUARDS_MAX:
            self._range_readers[turn] = None
        turn.timer.stop()
        is_early = turn.is_early and turn.connection not in self._early
        if is_early:
            self._early[turn.connection] = turn, []
        self._batcher.after_earlier_writes(partial(self._hand_over, turn))
        if is_early and self._is_open(turn):
            _tell(turn, True)

    def _hand_over(self, turn: _Intent) -> None:
        """Tell the client that its turn has begun. Its time counts from now: the earlier writes may have been slow."""
        if self._is_open(turn):
            turn.timer.start(turn.hold_s, self._overdue, turn)
            self._let_read(turn)
            _tell(turn, True)

    def _let_read(self, turn: _Intent) -> None:
        """Let the reads go on that wait for the writes before this turn."""
        if turn.connection in self._early and self._early[turn.connection][0] is turn:
            for go in self._early.pop(turn.connection)[1]:
                go()

    def _is_open(self, turn: _Intent) -> bool:
        """Return False if the turn has ended. Any response to a client may close its connection, and end its turns."""
        return self._turns.get(turn.name) is turn

    def _overdue(self, turn: _Intent) -> None:
        client = turn.name[:2]
        waiting = [other for other in self._turns.values() if other.name[:2] == client and other not in self.begun]
        self._end([turn, *waiting])

    def _end(self, turns: list[_Intent], outcome: KvError | bool = False) -> None:
        turns = list(filter(self._is_open, turns))
        for turn in turns:  # first, so that none of them begins
            turn.place.stop_waiting()
            turn.timer.stop()
            del self._turns[turn.name]
            self._turns_usage.add(turn.share[0], -turn.share[1])
        for turn in turns:
            self._let_read(turn)
        free: list[_Waiter] = []
        for turn in turns:
            self.begun.discard(turn)
            self._range_readers.pop(turn, None)
            for key in turn.reads:
                readers = self._readers.get(key)
                if readers is not None:
                    readers.pop(turn, None)
                    if not readers:
                        del self._readers[key]
            for waiter in turn.behind:
                waiter.waits_for.remove(turn)
                waiter.strangers.discard(turn)
                if not waiter.waits_for:
                    free.append(waiter)
            turn.behind.clear()
        # Writes go first. Then the turns that begin now wait until these are applied.
        for waiter in sorted(free, key=lambda waiter: waiter.is_turn):
            waiter.go()
        for turn in turns:
            _tell(turn, outcome)


def _tell(turn: _Intent, outcome: KvError | bool) -> None:
    """Answer the `IntentBegin`, unless it has its response."""
    response, turn.answer = turn.answer, None
    if response is not None:
        response(outcome)
