"""The attempts of one `run_transaction`, and the turns that it takes between them.

The first attempt asks nobody. After a conflict, the client tells the leader what the failed commit read and wrote, and
waits for its turn. During the turn, other writes of those keys wait, so the next attempt commits. `server/turns.py` has
the rules, and what a turn cannot prevent.

If the leader is too old to know turns, or if a turn did not help, the client also waits for a random time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import accumulate, islice
from typing import Protocol, cast

from kvstore.client.arguments import check_int
from kvstore.client.call import Call, ReadCall
from kvstore.client.loop_state import LoopState
from kvstore.client.pool import Route
from kvstore.client.session import WriteCall
from kvstore.client.transaction import Transaction
from kvstore.protocol import codec
from kvstore.protocol.errors import Conflict, KvError, Refused, Unavailable
from kvstore.protocol.model import (
    TXN_OPERATIONS_MAX,
    Compare,
    DoneResult,
    Mutation,
    Operation,
    Range,
    RangeResult,
    Txn,
    TxnResult,
)
from kvstore.protocol.turns import (
    HOLD_MS_MAX,
    TURN_BYTES_MAX,
    TURN_KEYS_MAX,
    TURN_RANGES_MAX,
    WAIT_MS_MAX,
    EndTurn,
    TakeTurn,
    TurnRequest,
    encode_turn,
    written_keys,
)

# A turn may last this long, plus twice the time of the last attempt. Others wait so long for a client that hangs.
HOLD_S_MIN = 0.5
# The leader answers a `TakeTurn` when its time is over. The client waits this much longer for that answer.
_ANSWER_S = 1.0
# The bytes of the keys in each of the three lists of a `TakeTurn`. The last quarter is for their lengths.
_LIST_BYTES_MAX = TURN_BYTES_MAX // 4


class TurnCalls(Protocol):
    """The calls of the client that the attempts use."""

    around_request: Callable[[object], AbstractContextManager[object]] | None

    async def txn(self, *, success: Sequence[Operation], timeout: float | None = None) -> TxnResult: ...
    async def wait_for_others(self, attempt: int) -> None: ...
    async def _transaction_read(self, request: Range, timeout: float | None) -> RangeResult: ...
    async def _transaction_commit(self, request: Txn, timeout: float | None) -> TxnResult: ...
    async def _answer(self, call: Call, request: object = None) -> object: ...
    def _begin_write(self, request: Mutation, timeout: float | None) -> WriteCall: ...
    def _loop_state(self) -> LoopState: ...
    def _timeout(self, timeout: float | None) -> float: ...


class Attempts:
    """Call `begin` for each attempt, and `wait_for_turn` after each conflict. At the end, call `end_turn` if
    `has_turn`. Only `begin` may be called outside the client's event loop."""

    __slots__ = ("_began", "_client", "_failed", "_left", "_made", "_timeout", "_took_s", "_turn", "_wait_s")

    def __init__(self, client: TurnCalls, attempts: int, timeout: float | None) -> None:
        check_int("attempts", attempts)
        if attempts < 1:
            raise ValueError("attempts must be at least 1")
        self._client = client
        self._timeout = timeout
        self._wait_s = client._timeout(timeout)  # what is left of it
        self._left, self._made = attempts, 0
        self._began: float | None = None  # when this attempt first read
        self._took_s = 0.0
        self._failed: Txn | None = None  # the last commit whose conditions did not hold
        self._turn: TakeTurn | None = None

    @property
    def has_turn(self) -> bool:
        """True while the leader may think that this transaction has a turn, or waits for one."""
        return self._turn is not None

    def begin(self) -> Transaction:
        """Return the next attempt."""
        self._left -= 1
        self._made += 1
        self._began = None
        return Transaction(self._read, self._commit, self._timeout)

    async def wait_for_turn(self, refusal: Refused) -> None:
        """Return when the next attempt may begin. `refusal` is what the last one raised.

        Raises `Conflict` if no attempt or no time is left, and `Unavailable` if the leader cannot be reached.
        """
        self.end_turn()
        if not self._left:
            if not isinstance(refusal, Conflict):
                raise refusal
            raise await self._gave_up(f"other writers were faster in each of {self._made} attempts")
        loop = self._client._loop_state().loop
        until = loop.time() + self._wait_s
        if self._made > 1 or self._failed is None:
            await self._client.wait_for_others(self._made)
        while self._failed is not None and not await self._take_turn(self._failed, until - loop.time()):
            if loop.time() >= until:
                raise await self._gave_up(f"it got no turn within {self._client._timeout(self._timeout):g} s")
        self._wait_s = until - loop.time()

    def end_turn(self, commit: WriteCall | None = None) -> None:
        """Tell the leader that the turn is over, and let `commit` go first. Does not wait for the answer."""
        turn, self._turn = self._turn, None
        if turn is None:
            return
        seq = commit.seq if commit and commit.session and commit.session.id == turn.session else 0
        # If this fails, the turn ends when its time is over.
        with suppress(Unavailable):
            call = self._send(EndTurn(turn.session, turn.number, seq), HOLD_MS_MAX / 1000)
            call.future.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _read(self, request: Range, timeout: float | None) -> Awaitable[RangeResult]:
        if self._began is None:
            self._began = self._client._loop_state().loop.time()
        return self._client._transaction_read(request, timeout)

    async def _commit(self, request: Txn, timeout: float | None) -> TxnResult:
        client = self._client
        if self._began is not None:
            self._took_s = client._loop_state().loop.time() - self._began
        if self._turn is None:
            result = await client._transaction_commit(request, timeout)
        else:
            with client.around_request(request) if client.around_request else nullcontext():
                call = client._begin_write(request, timeout)
                self.end_turn(call)
                result = cast(TxnResult, await client._answer(call, request))
        if not result.succeeded:
            self._failed = request
        return result

    async def _take_turn(self, failed: Txn, wait_s: float) -> bool:
        """Wait for a turn. Returns False if the time is over, or if the leader has dropped the request."""
        if wait_s <= 0:
            return False
        state = self._client._loop_state()
        ranges = {each.key: each.end for each in failed.compare if each.end is not None}
        starts = _first(ranges, TURN_RANGES_MAX, lambda start: len(start) + len(ranges[start]))
        self._turn = TakeTurn(
            state.sessions.id,
            state.pool.next_id(),
            _first((each.key for each in failed.compare if each.end is None), TURN_KEYS_MAX),
            tuple((start, ranges[start]) for start in starts),
            _first(written_keys(failed), TURN_KEYS_MAX),
            min(int(wait_s * 1000) + 1, WAIT_MS_MAX),
            min(round((HOLD_S_MIN + 2 * self._took_s) * 1000), HOLD_MS_MAX),
        )
        try:
            answer = await self._client._answer(self._send(self._turn, wait_s + _ANSWER_S))
        except Refused as refusal:
            self._turn = None
            if refusal.code != "invalid_request":
                raise
            if self._made == 1:  # this leader does not know turns
                await self._client.wait_for_others(self._made)
            return True
        if not cast(DoneResult, answer).count:
            self._turn = None
        return self.has_turn

    def _send(self, request: TurnRequest, timeout_s: float) -> ReadCall:
        state = self._client._loop_state()
        deadline, level = state.loop.time() + timeout_s, codec.ReadLevel.LINEARIZABLE
        call = ReadCall(state.dispatcher, state.loop, deadline, encode_turn(request), level, 0, Route.LEADER)
        state.dispatcher.submit_read(call)
        return call

    async def _gave_up(self, why: str) -> Conflict:
        assert self._failed is not None
        return Conflict(
            f"this transaction wrote nothing, because {why}: try again later, allow more time or attempts, or change "
            "the key with `add`, which has no conflicts",
            key=await changed_key(self._client, self._failed.compare, self._timeout),
        )


async def changed_key(client: TurnCalls, compares: Sequence[Compare], timeout: float | None) -> bytes | None:
    """Return the key of a condition that does not hold, or the start of its range. None if it cannot be found."""
    if len({compare.key for compare in compares}) == 1:
        return compares[0].key
    size = TXN_OPERATIONS_MAX // 2  # each condition stands in a transaction of its own
    with suppress(KvError):  # the caller has to get the conflict, not this error
        for at in range(0, len(compares), size):
            asked = compares[at : at + size]
            answer = await client.txn(success=[Txn((compare,)) for compare in asked], timeout=timeout)
            for compare, result in zip(asked, answer.results, strict=True):
                if not cast(TxnResult, result).succeeded:
                    return compare.key
    return None


def _first(keys: Iterable[bytes], count: int, size: Callable[[bytes], int] = len) -> tuple[bytes, ...]:
    """Return as many of the first keys as fit into one list of a `TakeTurn`."""
    some = list(islice(keys, count))
    return tuple(key for key, total in zip(some, accumulate(map(size, some)), strict=True) if total <= _LIST_BYTES_MAX)
