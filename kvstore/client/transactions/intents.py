"""Retries conflicting transactions under a write intent. Gateways also use write intents for scripts.

The first attempt is purely optimistic. After a conflict, the client sends the leader the failed commit's read and write
sets, and waits for a *write intent* on them. Other writes to the read set block while the intent is held, so the next
attempt usually commits. See `server/writes/intents.py` for the rules and the conflicts that an intent cannot prevent.

If an attempt fails despite an intent, the client also backs off for a random time. If it took longer than an intent can
be held, the client only backs off, because an intent would block other writers to no effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence, Sized
from contextlib import suppress
from itertools import accumulate, islice
from math import ceil
from random import Random
from typing import Protocol, TypeVar, cast

from kvstore.client.checks.arguments import check_int, validate_conditions
from kvstore.client.submitter import OnSubmit, Submitter
from kvstore.client.transactions.transaction import Transaction
from kvstore.client.transport.call import IntentCall
from kvstore.client.transport.pool import Route
from kvstore.client.transport.session import WriteCall
from kvstore.protocol import codec
from kvstore.protocol.errors import Conflict, KvError, Refused, Unavailable
from kvstore.protocol.indexes import ENTRIES, source_range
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
    CommandsResult,
    Compare,
    DoneResult,
    Operation,
    RunCommands,
    Txn,
    TxnResult,
)
from kvstore.protocol.versions import SMALL_TXN_OPERATIONS_MAX

T = TypeVar("T", bound=Sized)

# An intent expires after this time plus twice the last attempt's duration, which bounds how long a hung client can
# block others.
HOLD_TIMEOUT_MIN_S = 0.5
# Extra time for the response to an `IntentBegin` to arrive after the leader's own wait has ended.
_RESPONSE_MARGIN_S = 1.0
# Each of the three key lists in an `IntentBegin` gets a quarter of its size. The rest is for length prefixes.
_LIST_BYTES_MAX = INTENT_BYTES_MAX // 4
# Requests per `WriteIntent`. This is enough for 10,000 short keys, and uses about half of an access key's allowance.
_PARTS_MAX = 40


class IntentClient(Protocol):
    """The subset of `Client` that this module uses."""

    _submitter: Submitter

    async def txn(self, *, success: Sequence[Operation], timeout: float | None = None) -> TxnResult: ...
    async def wait_for_others(self, attempt: int) -> None: ...
    async def _transaction_commit(
        self, request: Txn, timeout: float | None, on_submit: OnSubmit = None
    ) -> TxnResult: ...


class RetryState:
    """The retry state of one `run_transaction` call.

    Call `start_attempt` for each attempt, `wait_for_retry` after each conflict, and finally `release_intent` if
    `has_intent`. Only `start_attempt` may be called outside the client's event loop.
    """

    __slots__ = (
        "_attempts_left",
        "_attempts_made",
        "_client",
        "_conditions",
        "_failed_commit",
        "_intent",
        "_timeout",
        "_wait_budget_s",
    )

    def __init__(
        self, client: IntentClient, attempts: int, timeout: float | None, compare: Iterable[Compare] = ()
    ) -> None:
        check_int("attempts", attempts)
        if attempts < 1:
            raise ValueError("attempts must be at least 1")
        self._client = client
        self._conditions = validate_conditions(compare)
        self._timeout = timeout
        self._wait_budget_s = client._submitter.timeout(timeout)
        self._attempts_left = attempts
        self._attempts_made = 0
        self._failed_commit: Txn | None = None  # the last commit whose conditions failed
        self._intent: IntentBegin | None = None

    @property
    def has_intent(self) -> bool:
        """True while the leader may consider this transaction to be holding or waiting for an intent."""
        return self._intent is not None

    def start_attempt(self) -> Transaction:
        self._attempts_left -= 1
        self._attempts_made += 1
        client = self._client
        return Transaction(
            client._submitter.read_for_transaction,
            self._commit,
            self._timeout,
            conditions=self._conditions,
            client=client,
        )

    async def wait_for_retry(self, attempt: Transaction, error: Refused) -> None:
        """Wait until the next attempt may start, after `attempt` raised `error`.

        Raises `Conflict` if attempts or time have run out, and `Unavailable` if the leader is unreachable.
        """
        self.release_intent()
        if not self._attempts_left:
            if not isinstance(error, Conflict) or self._failed_commit is None:
                raise error
            raise await self._conflict_error(
                attempt, f"all {self._attempts_made} attempts conflicted with other writers"
            )
        loop = self._client._submitter.loop_state().loop
        deadline = loop.time() + self._wait_budget_s
        if self._attempts_made > 1 or self._failed_commit is None or _is_too_slow(attempt):
            await self._client.wait_for_others(self._attempts_made)
        if _is_too_slow(attempt):
            return
        while self._failed_commit is not None and not await self._acquire_intent(
            attempt, self._failed_commit, deadline - loop.time()
        ):
            if loop.time() >= deadline:
                timeout_s = self._client._submitter.timeout(self._timeout)
                raise await self._conflict_error(attempt, f"no write intent was granted within {timeout_s:g} s")
        self._wait_budget_s = deadline - loop.time()

    def release_intent(self, commit: WriteCall | None = None) -> None:
        """Release the intent, letting `commit` go ahead of the blocked writes. Does not wait for the response."""
        intent, self._intent = self._intent, None
        if intent is not None:
            _send_release(self._client._submitter, intent, commit)

    async def _commit(self, request: Txn, timeout: float | None) -> TxnResult:
        result = await self._client._transaction_commit(request, timeout, self.release_intent)
        if not result.succeeded:
            self._failed_commit = request
        return result

    async def _acquire_intent(self, attempt: Transaction, failed_commit: Txn, wait_s: float) -> bool:
        """Wait for an intent. Returns False on timeout, or if the leader dropped the request."""
        if wait_s <= 0:
            return False
        submitter = self._client._submitter
        state = submitter.loop_state()
        keys = (compare.key for compare in failed_commit.compare if compare.end is None)
        self._intent = IntentBegin(
            state.sessions.id,
            state.pool.next_id(),
            _truncate((key for key in keys if not key.startswith(ENTRIES)), INTENT_KEYS_MAX),
            _read_ranges(failed_commit.compare),
            _truncate(written_keys(failed_commit), INTENT_KEYS_MAX),
            min(int(wait_s * 1000) + 1, WAIT_MS_MAX),
            _hold_ms(attempt._duration_s),
        )
        try:
            response = await submitter.await_result(_send(submitter, self._intent, wait_s + _RESPONSE_MARGIN_S))
        except Refused:
            self._intent = None
            raise
        if not cast(DoneResult, response).count:
            self._intent = None
        return self.has_intent

    async def _conflict_error(self, attempt: Transaction, reason: str) -> Conflict:
        assert self._failed_commit is not None
        advice = "try again later, allow more time or attempts"
        if _is_too_slow(attempt):
            advice = (
                f"it ran for {attempt._duration_s:.1f} s, but other writers can be held back for at most "
                f"{HOLD_MS_MAX / 1000:g} seconds. Do slow work before the transaction"
            )
        return attempt._conflict_error(
            f"this transaction wrote nothing, because {reason}: {advice}, or change the key with `add`, which never "
            "conflicts",
            await find_changed_key(self._client, self._failed_commit.compare, self._timeout),
        )


class WriteIntent:
    """A gateway's write intent on the records that its scripts use. Always finish with `commit` or `release`.

    An intent is only an optimisation, so failing to acquire one never raises. The caller continues without it, and its
    next request surfaces any underlying error. `duration_s` is the duration of the previous attempt.
    """

    def __init__(self, client: IntentClient, rng: Random, on_contended: Callable[[], object] = lambda: None) -> None:
        """Create an intent. `on_contended` is called on release if others tried to write its keys."""
        self._on_contended = on_contended
        self._submitter = client._submitter
        self._rng = rng
        self._parts: list[IntentBegin] = []
        self.keys: set[bytes] = set()

    async def acquire(self, keys: Iterable[bytes], wait_s: float, duration_s: float) -> None:
        """Wait for a read-write intent on as many of `keys` as fit in one request.

        Earlier writes may still be in flight, and only `read` waits for them.
        """
        loop = self._submitter.loop_state().loop
        batch = _truncate(keys, INTENT_KEYS_MAX)
        deadline = loop.time() + wait_s
        while (remaining_s := deadline - loop.time()) > 0:
            if await self._request_part(batch, batch, remaining_s, duration_s) is not False:
                return

    async def extend(self, keys: Iterable[bytes], duration_s: float) -> bool:
        """Extend the intent to more keys. Returns True if any were added."""
        remaining = [key for key in keys if key not in self.keys]
        parts = list[tuple[bytes, ...]]()
        while remaining and len(self._parts) + len(parts) < _PARTS_MAX:
            parts.append(_truncate(remaining, INTENT_KEYS_MAX))
            del remaining[: len(parts[-1])]
        return any(await asyncio.gather(*[self._request_part(part, (), 0, duration_s) for part in parts]))

    def read(self, request: RunCommands, timeout_s: float) -> asyncio.Future[CommandsResult]:
        """Send a read that the leader serves without a quorum. Errors are as for `Client.run_commands`.

        The response may be stale if the leader has changed since granting the intent, so validate its revisions
        afterwards.
        """
        call = self._submitter.submit_read(request, codec.ReadLevel.LOCAL, 0, timeout_s, Route.ANY)
        return cast("asyncio.Future[CommandsResult]", call.future)

    def commit(self, request: RunCommands, timeout_s: float) -> asyncio.Future[CommandsResult]:
        """Send a write ahead of the blocked ones, and release the intent. Errors are as for `Client.run_commands`."""
        call = self._submitter.submit_write(request, timeout_s)
        self.release(call)
        return cast("asyncio.Future[CommandsResult]", call.future)

    def release(self, commit: WriteCall | None = None) -> None:
        parts, self._parts, self.keys = self._parts, [], set()
        for part in parts:
            _send_release(self._submitter, part, commit, self._on_contended)

    async def _request_part(
        self, reads: tuple[bytes, ...], writes: tuple[bytes, ...], wait_s: float, duration_s: float
    ) -> bool | None:
        """Return whether the intent was granted, or None if the request failed."""
        session = self._submitter.loop_state().sessions.id
        # The number is random because all gateways that have not written yet share session 0.
        number = self._rng.getrandbits(62)
        wait_ms = ceil(wait_s * 1000)
        part = IntentBegin(session, number, reads, (), writes, wait_ms, _hold_ms(duration_s), early=bool(writes))
        self._parts.append(part)
        try:
            call = _send(self._submitter, part, wait_s + _RESPONSE_MARGIN_S)
            response = await self._submitter.await_result(call)
        except KvError:
            return None
        if not cast(DoneResult, response).count:
            self._parts.remove(part)
            return False
        self.keys.update(reads)
        return True


def _read_ranges(compares: Sequence[Compare]) -> tuple[tuple[bytes, bytes], ...]:
    """Return the ranges of an intent. If there is no room for its lookups, it covers their whole collections."""
    spans = dict.fromkeys((compare.key, compare.end) for compare in compares if compare.end is not None)
    ranges = list(dict.fromkeys(cast("tuple[bytes, bytes]", source_range(*span)) for span in spans))
    lookups = [span for span in spans if source_range(*span) not in spans]
    if len(_truncate(ranges + lookups, INTENT_RANGES_MAX, _range_bytes)) == len(ranges + lookups):
        ranges += lookups
    return _truncate(ranges, INTENT_RANGES_MAX, _range_bytes)


def _range_bytes(span: tuple[bytes, bytes]) -> int:
    return sum(map(len, span))


def _is_too_slow(attempt: Transaction) -> bool:
    return attempt._duration_s * 1000 > HOLD_MS_MAX


def _hold_ms(duration_s: float) -> int:
    return min(round((HOLD_TIMEOUT_MIN_S + 2 * duration_s) * 1000), HOLD_MS_MAX)


def _send(submitter: Submitter, request: IntentRequest, timeout_s: float) -> IntentCall:
    state = submitter.loop_state()
    deadline = state.loop.time() + timeout_s
    level = codec.ReadLevel.LINEARIZABLE
    call = IntentCall(state.dispatcher, state.loop, deadline, encode_intent(request), level, 0, Route.LEADER)
    state.dispatcher.submit_read(call)
    return call


def _send_release(
    submitter: Submitter,
    intent: IntentBegin,
    commit: WriteCall | None,
    on_contended: Callable[[], object] = lambda: None,
) -> None:
    def on_done(future: asyncio.Future[object]) -> None:
        if not future.cancelled() and not future.exception() and cast(DoneResult, future.result()).count:
            on_contended()

    seq = commit.seq if commit and commit.session and commit.session.id == intent.session else 0
    # If this fails, the intent expires.
    with suppress(Unavailable):
        call = _send(submitter, IntentEnd(intent.session, intent.number, seq), HOLD_MS_MAX / 1000)
        call.future.add_done_callback(on_done)


async def find_changed_key(client: IntentClient, compares: Sequence[Compare], timeout: float | None) -> bytes | None:
    """Return the key or range start of a failing condition, or None if it cannot be determined."""
    if len({compare.key for compare in compares}) == 1:
        return compares[0].key
    batch_size = SMALL_TXN_OPERATIONS_MAX // 2  # each condition is wrapped in its own nested transaction
    with suppress(KvError):  # must not mask the conflict
        for offset in range(0, len(compares), batch_size):
            batch = compares[offset : offset + batch_size]
            response = await client.txn(success=[Txn((compare,)) for compare in batch], timeout=timeout)
            for compare, result in zip(batch, response.results, strict=True):
                if not cast(TxnResult, result).succeeded:
                    return compare.key
    return None


def _truncate(keys: Iterable[T], count: int, size: Callable[[T], int] = len) -> tuple[T, ...]:
    """Return as many leading keys or ranges as fit in one list of an `IntentBegin`."""
    candidates = list(islice(keys, count))
    return tuple(
        key
        for key, total in zip(candidates, accumulate(map(size, candidates)), strict=True)
        if total <= _LIST_BYTES_MAX
    )
