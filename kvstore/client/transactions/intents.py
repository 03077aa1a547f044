"""Retries conflicting transactions under a write intent. Gateways also use write intents for scripts.

The first attempt is purely optimistic. After a conflict, the client sends the leader the failed commit's read and write
sets, and waits for a *write intent* on them. Other writes to those keys block while the intent is held, so the next
attempt commits. See `server/writes/intents.py` for the rules, and for the conflicts that an intent cannot prevent.

If an attempt fails despite an intent, the client also backs off for a random time. If it took longer than an intent can
be held, the client only backs off, because an intent would block other writers to no effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import accumulate, islice
from math import ceil
from random import Random
from typing import Protocol, cast

from kvstore.client.checks.arguments import check_int
from kvstore.client.transactions.transaction import Transaction
from kvstore.client.transport.call import Call, IntentCall, ReadCall
from kvstore.client.transport.loop_state import LoopState
from kvstore.client.transport.pool import Route
from kvstore.client.transport.session import WriteCall
from kvstore.protocol import codec
from kvstore.protocol.errors import Conflict, KvError, Refused, Unavailable
from kvstore.protocol.intents import (
    HOLD_MS_MAX,
    INTENT_BYTES_MAX,
    INTENT_KEYS_MAX,
    INTENT_RANGES_MAX,
    WAIT_MS_MAX,
    IntentBegin,
    IntentEnd,
    IntentRequest,
    encode_intent,
    written_keys,
)
from kvstore.protocol.model import (
    TXN_OPERATIONS_MAX,
    CommandsResult,
    Compare,
    DoneResult,
    Mutation,
    Operation,
    Range,
    RangeResult,
    Read,
    RunCommands,
    Txn,
    TxnResult,
)

# An intent expires after this time plus twice the last attempt's duration, which bounds how long a hung client can
# block others.
HOLD_S_MIN = 0.5
# Extra time for the response to an `IntentBegin` to arrive after the leader's own wait has ended.
_RESPONSE_S = 1.0
# Each of the three key lists in an `IntentBegin` gets a quarter of its size. The rest is for length prefixes.
_LIST_BYTES_MAX = INTENT_BYTES_MAX // 4
# Requests per `WriteIntent`. This is enough for 10,000 short keys, and uses about half of an access key's allowance.
_PARTS_MAX = 40


class IntentCalls(Protocol):
    """The subset of `Client` that this module uses."""

    around_request: Callable[[object], AbstractContextManager[object]] | None

    async def txn(self, *, success: Sequence[Operation], timeout: float | None = None) -> TxnResult: ...
    async def wait_for_others(self, attempt: int) -> None: ...
    async def _transaction_read(self, request: Range, timeout: float | None) -> RangeResult: ...
    async def _transaction_commit(self, request: Txn, timeout: float | None) -> TxnResult: ...
    async def _await_result(self, call: Call, request: object = None) -> object: ...
    def _submit_read(self, request: Read, level: int, revision: int, timeout: float, route: Route) -> ReadCall: ...
    def _submit_write(self, request: Mutation, timeout: float | None) -> WriteCall: ...
    def _loop_state(self) -> LoopState: ...
    def _timeout(self, timeout: float | None) -> float: ...


class Attempts:
    """The retry state of one `run_transaction` call.

    Call `start_attempt` for each attempt, `wait_for_retry` after each conflict, and finally `release_intent` if
    `has_intent`. Only `start_attempt` may be called outside the client's event loop.
    """

    __slots__ = ("_began", "_client", "_failed", "_intent", "_left", "_made", "_timeout", "_took_s", "_wait_s")

    def __init__(self, client: IntentCalls, attempts: int, timeout: float | None) -> None:
        check_int("attempts", attempts)
        if attempts < 1:
            raise ValueError("attempts must be at least 1")
        self._client = client
        self._timeout = timeout
        self._wait_s = client._timeout(timeout)
        self._left, self._made = attempts, 0
        self._began: float | None = None
        self._took_s = 0.0
        self._failed: Txn | None = None  # the last commit whose conditions failed
        self._intent: IntentBegin | None = None

    @property
    def has_intent(self) -> bool:
        """True while the leader may consider this transaction to be holding or waiting for an intent."""
        return self._intent is not None

    def begin(self) -> Transaction:
        """Return the transaction for the next attempt."""
        self._left -= 1
        self._made += 1
        self._began = None
        return Transaction(self._read, self._commit, self._timeout)

    async def wait_for_retry(self, refusal: Refused) -> None:
        """Wait until the next attempt may start, after the previous one raised `error`.

        Raises `Conflict` if attempts or time have run out, and `Unavailable` if the leader is unreachable.
        """
        self.release_intent()
        if not self._left:
            if not isinstance(refusal, Conflict):
                raise refusal
            raise await self._gave_up(f"all {self._made} attempts conflicted with other writers")
        loop = self._client._loop_state().loop
        until = loop.time() + self._wait_s
        is_too_slow = self._took_s * 1000 > HOLD_MS_MAX
        if self._made > 1 or self._failed is None or is_too_slow:
            await self._client.wait_for_others(self._made)
        if is_too_slow:
            return
        while self._failed is not None and not await self._acquire_intent(self._failed, until - loop.time()):
            if loop.time() >= until:
                raise await self._gave_up(
                    f"no write intent was granted within {self._client._timeout(self._timeout):g} s"
                )
        self._wait_s = until - loop.time()

    def release_intent(self, commit: WriteCall | None = None) -> None:
        """Release the intent, letting `commit` go ahead of the blocked writes. Does not wait for the response."""
        intent, self._intent = self._intent, None
        if intent is not None:
            _end(self._client, intent, commit)

    def _read(self, request: Range, timeout: float | None) -> Awaitable[RangeResult]:
        if self._began is None:
            self._began = self._client._loop_state().loop.time()
        return self._client._transaction_read(request, timeout)

    async def _commit(self, request: Txn, timeout: float | None) -> TxnResult:
        client = self._client
        if self._began is not None:
            self._took_s = client._loop_state().loop.time() - self._began
        if self._intent is None:
            result = await client._transaction_commit(request, timeout)
        else:
            with client.around_request(request) if client.around_request else nullcontext():
                call = client._submit_write(request, timeout)
                self.release_intent(call)
                result = cast(TxnResult, await client._await_result(call, request))
        if not result.succeeded:
            self._failed = request
        return result

    async def _acquire_intent(self, failed: Txn, wait_s: float) -> bool:
        """Wait for an intent. Returns False on timeout, or if the leader dropped the request."""
        if wait_s <= 0:
            return False
        state = self._client._loop_state()
        ranges = {each.key: each.end for each in failed.compare if each.end is not None}
        starts = _first(ranges, INTENT_RANGES_MAX, lambda start: len(start) + len(ranges[start]))
        self._intent = IntentBegin(
            state.sessions.id,
            state.pool.next_id(),
            _first((each.key for each in failed.compare if each.end is None), INTENT_KEYS_MAX),
            tuple((start, ranges[start]) for start in starts),
            _first(written_keys(failed), INTENT_KEYS_MAX),
            min(int(wait_s * 1000) + 1, WAIT_MS_MAX),
            _hold_ms(self._took_s),
        )
        try:
            response = await self._client._await_result(_send(self._client, self._intent, wait_s + _RESPONSE_S))
        except Refused:
            self._intent = None
            raise
        if not cast(DoneResult, response).count:
            self._intent = None
        return self.has_intent

    async def _gave_up(self, why: str) -> Conflict:
        assert self._failed is not None
        return Conflict(
            f"this transaction wrote nothing, because {why}: try again later, allow more time or attempts, or change "
            "the key with `add`, which never conflicts",
            key=await changed_key(self._client, self._failed.compare, self._timeout),
        )


class WriteIntent:
    """A gateway's write intent on the records that its scripts use. Always finish with `commit` or `release`.

    An intent is only an optimisation, so failing to acquire one never raises. The caller continues without it, and its
    next request surfaces any underlying error. `duration_s` is the duration of the previous attempt.
    """

    def __init__(self, client: IntentCalls, chance: Random, was_needed: Callable[[], object] = lambda: None) -> None:
        """Create an intent. `on_contended` is called on release if others tried to write its keys."""
        self._was_needed = was_needed
        self._client = client
        self._chance = chance
        self._parts: list[IntentBegin] = []
        self.keys: set[bytes] = set()
        """The keys that the intent protects."""

    async def take(self, keys: Iterable[bytes], wait_s: float, took_s: float) -> None:
        """Wait for a read-write intent on as many of `keys` as fit in one request.

        Earlier writes may still be in flight, and only `read` waits for them.
        """
        loop = self._client._loop_state().loop
        some, until = _first(keys, INTENT_KEYS_MAX), loop.time() + wait_s
        while (remaining_s := until - loop.time()) > 0:
            if await self._ask(some, some, remaining_s, took_s) is not False:
                return

    async def guard(self, keys: Iterable[bytes], took_s: float) -> bool:
        """Extend the intent to more keys. Returns True if any were added."""
        left, parts = [key for key in keys if key not in self.keys], list[tuple[bytes, ...]]()
        while left and len(self._parts) + len(parts) < _PARTS_MAX:
            parts.append(_first(left, INTENT_KEYS_MAX))
            del left[: len(parts[-1])]
        return any(await asyncio.gather(*[self._ask(part, (), 0, took_s) for part in parts]))

    def read(self, request: RunCommands, timeout_s: float) -> asyncio.Future[CommandsResult]:
        """Send a read that the leader serves without a quorum. Errors are as for `Client.run_commands`.

        The response may be stale if the leader has changed since granting the intent, so validate its revisions
        afterwards.
        """
        call = self._client._submit_read(request, codec.ReadLevel.LOCAL, 0, timeout_s, Route.ANY)
        return cast("asyncio.Future[CommandsResult]", call.future)

    def commit(self, request: RunCommands, timeout_s: float) -> asyncio.Future[CommandsResult]:
        """Send a write ahead of the blocked ones, and release the intent. Errors are as for `Client.run_commands`."""
        call = self._client._submit_write(request, timeout_s)
        self.end(call)
        return cast("asyncio.Future[CommandsResult]", call.future)

    def end(self, commit: WriteCall | None = None) -> None:
        """Release the intent, if there is one. Does not wait for the response."""
        parts, self._parts, self.keys = self._parts, [], set()
        for part in parts:
            _end(self._client, part, commit, self._was_needed)

    async def _ask(
        self, reads: tuple[bytes, ...], writes: tuple[bytes, ...], wait_s: float, took_s: float
    ) -> bool | None:
        """Return whether the intent was granted, or None if the request failed."""
        session = self._client._loop_state().sessions.id
        # The number is random because all gateways that have not written yet share session 0.
        number, wait_ms = self._chance.getrandbits(62), ceil(wait_s * 1000)
        part = IntentBegin(session, number, reads, (), writes, wait_ms, _hold_ms(took_s), early=bool(writes))
        self._parts.append(part)
        try:
            response = await self._client._await_result(_send(self._client, part, wait_s + _RESPONSE_S))
        except KvError:
            return None
        if not cast(DoneResult, response).count:
            self._parts.remove(part)
            return False
        self.keys.update(reads)
        return True


def _hold_ms(took_s: float) -> int:
    return min(round((HOLD_S_MIN + 2 * took_s) * 1000), HOLD_MS_MAX)


def _send(client: IntentCalls, request: IntentRequest, timeout_s: float) -> IntentCall:
    state = client._loop_state()
    deadline, level = state.loop.time() + timeout_s, codec.ReadLevel.LINEARIZABLE
    call = IntentCall(state.dispatcher, state.loop, deadline, encode_intent(request), level, 0, Route.LEADER)
    state.dispatcher.submit_read(call)
    return call


def _end(
    client: IntentCalls, intent: IntentBegin, commit: WriteCall | None, was_needed: Callable[[], object] = lambda: None
) -> None:
    def ended(done: asyncio.Future[object]) -> None:
        if not done.cancelled() and not done.exception() and cast(DoneResult, done.result()).count:
            was_needed()

    seq = commit.seq if commit and commit.session and commit.session.id == intent.session else 0
    # If this fails, the intent expires.
    with suppress(Unavailable):
        call = _send(client, IntentEnd(intent.session, intent.number, seq), HOLD_MS_MAX / 1000)
        call.future.add_done_callback(ended)


async def changed_key(client: IntentCalls, compares: Sequence[Compare], timeout: float | None) -> bytes | None:
    """Return the key or range start of a failing condition, or None if it cannot be determined."""
    if len({compare.key for compare in compares}) == 1:
        return compares[0].key
    size = TXN_OPERATIONS_MAX // 2  # each condition is wrapped in its own nested transaction
    with suppress(KvError):  # must not mask the conflict
        for at in range(0, len(compares), size):
            asked = compares[at : at + size]
            response = await client.txn(success=[Txn((compare,)) for compare in asked], timeout=timeout)
            for compare, result in zip(asked, response.results, strict=True):
                if not cast(TxnResult, result).succeeded:
                    return compare.key
    return None


def _first(keys: Iterable[bytes], count: int, size: Callable[[bytes], int] = len) -> tuple[bytes, ...]:
    """Return as many leading keys as fit in one list of an `IntentBegin`."""
    some = list(islice(keys, count))
    return tuple(key for key, total in zip(some, accumulate(map(size, some)), strict=True) if total <= _LIST_BYTES_MAX)
