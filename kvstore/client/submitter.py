"""Submits a client's requests to the transport, and waits for their results.

A client can be used on several event loops, each with its own connections and session. A forked child also opens its
own. The newest revision that the client has seen is shared by all of them, so that `local` reads never go back in time.
"""

from __future__ import annotations

import asyncio
import logging
import random
from asyncio import get_running_loop
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from kvstore.client.blocks import Outside, check_not_in_transaction, identify_clients, is_inside_block
from kvstore.client.checks.arguments import validate_timeout
from kvstore.client.checks.forks import register_for_forks
from kvstore.client.direct_reads import DirectReads
from kvstore.client.fence import required_fences, write_fenced
from kvstore.client.index_building import UniqueIndexes, write_guarded
from kvstore.client.refusals import explain_refusal
from kvstore.client.staleness import Freshness
from kvstore.client.tracing import Traceable
from kvstore.client.transport.call import AdminCall, Call, ReadCall
from kvstore.client.transport.cluster_pin import ClusterPin
from kvstore.client.transport.connection import Connector
from kvstore.client.transport.loop_state import CLOSE_TIMEOUT_S, LoopState
from kvstore.client.transport.pool import Route
from kvstore.client.transport.session import LateResultCall, WriteCall
from kvstore.client.transport.tls import ClientTls
from kvstore.client.transport.url import Credentials
from kvstore.protocol import codec, limits, model
from kvstore.protocol.errors import InternalError, Refused, Unavailable
from kvstore.protocol.model import (
    CommandsResult,
    Member,
    NodeStatus,
    Range,
    RangeResult,
    ReadIndex,
    ReadPage,
    SortBy,
    Txn,
    TxnResult,
)
from kvstore.system.cancellation import clean_up

_T = TypeVar("_T")
OnSubmit = Callable[[WriteCall], None] | None
_log = logging.getLogger("kvstore")


class Submitter:
    """The connections of one client, and what it has learnt from the responses."""

    def __init__(
        self,
        client: Traceable,
        endpoints: Sequence[str],
        *,
        timeout_s: float,
        cluster_id: str,
        cluster_pin: ClusterPin,
        credentials: Credentials | None,
        connector: Connector | None,
        tls: ClientTls | None,
        rng: random.Random | None,
    ) -> None:
        """Create a submitter without connecting. The locks and tracing hooks of `client` apply to its requests."""
        self._client = client
        self._endpoints = tuple(endpoints)
        self._timeout_s = timeout_s
        self._cluster_id = cluster_id
        self.cluster_pin = cluster_pin
        self._credentials = credentials
        self.connector = connector
        self.tls = tls
        self._rng = rng
        self._user = credentials.name if credentials else tls.certificate_path if tls else ""
        self.directory = ""  # the real path of an embedded store
        self.check_loop: Callable[[asyncio.AbstractEventLoop], None] = lambda loop: None
        """Called before the client starts to use a loop, which it prevents by raising an exception."""
        self.direct_reads: DirectReads | None = None  # set for an embedded store
        self.last_cluster_id = ""
        self.revision = 0
        self._freshness = Freshness()
        self.unique_indexes = UniqueIndexes()
        self.closed = False
        self._state: LoopState | None = None  # cached for the most recently used loop
        self._states: dict[asyncio.AbstractEventLoop, LoopState] = {}
        register_for_forks(self)

    def start(self) -> None:
        self.closed = False
        self.loop_state().pool.start_connecting()

    async def close(self) -> None:
        """Close the session and connections of every loop."""
        if self.closed:
            return
        self.closed = True
        states, self._states, self._state = self._states, {}, None
        current_state = states.pop(asyncio.get_running_loop(), None)
        pending_closes = [
            asyncio.wrap_future(asyncio.run_coroutine_threadsafe(state.close(), loop))
            for loop, state in states.items()
            if loop.is_running()
        ]
        if current_state is not None:
            await clean_up(current_state.close())
        if pending_closes:  # a loop that is shutting down may never run them
            await asyncio.wait(pending_closes, timeout=2 * CLOSE_TIMEOUT_S)

    def timeout(self, timeout: float | None) -> float:
        return self._timeout_s if timeout is None else validate_timeout(timeout)

    def shares_store_with(self, other: Submitter) -> bool:
        """Return whether both use one directory, or one cluster with the same credentials, as far as is known yet."""
        if self.may_share_cluster_with(other):
            return self.last_cluster_id == other.last_cluster_id != ""
        return (self.directory, self._user) == (other.directory, other._user)

    def may_share_cluster_with(self, other: Submitter) -> bool:
        """Return whether only the clusters' ids can tell. Copies of an embedded store have the same id."""
        has_same_nodes = self._endpoints == other._endpoints and self.connector is other.connector
        return self._user == other._user and not (has_same_nodes or self.directory or other.directory)

    # --- writes -------------------------------------------------------------------------------------------------------

    async def write(self, request: model.Mutation, timeout: float | None, on_submit: OnSubmit = None) -> object:
        """Return the result of a write. Enclosing transactions reject it, and enclosing locks make it conditional."""
        if is_inside_block() and type(request) in model.OPERATION_TYPES:
            await identify_clients(self._client, timeout)
            check_not_in_transaction(self._client)
            if fences := required_fences(self._client, request):
                with Outside():
                    send = partial(self.write, timeout=timeout, on_submit=on_submit)
                    return await write_fenced(self._client, request, fences, send)
        if self.unique_indexes.declared and (indexes := self.unique_indexes.required_by(request)):
            return await write_guarded(self, request, indexes, timeout, partial(self._send_write, on_submit))
        return await self._send_write(on_submit, request, timeout)

    async def _send_write(self, on_submit: OnSubmit, request: model.Mutation, timeout: float | None) -> object:
        if self._client._tracing.around_request is not None:
            with self._client._tracing.around_request(request):
                return await self.await_result(self.submit_write(request, timeout, on_submit), request)
        return await self.await_result(self.submit_write(request, timeout, on_submit), request)

    def submit_write(self, request: model.Mutation, timeout: float | None, on_submit: OnSubmit = None) -> WriteCall:
        body = _encode(request)
        limits.check_mutation(request, len(body))
        state = self.loop_state()
        loop = state.loop
        call = WriteCall(state.dispatcher, loop, loop.time() + self.timeout(timeout), body, state.sessions)
        state.sessions.submit(call)
        if on_submit is not None:
            on_submit(call)
        return call

    def submit_commands(
        self, request: model.RunCommands, timeout: float | None, on_late: Callable[[CommandsResult], object]
    ) -> LateResultCall:
        """Submit a write whose result goes to `on_late` if it arrives after the timeout."""
        body = _encode(request)
        noop = _encode(model.RunCommands(request.root, ()))
        limits.check_mutation(request, len(body))
        state = self.loop_state()
        deadline = state.loop.time() + self.timeout(timeout)
        call = LateResultCall(state.dispatcher, state.loop, deadline, body, state.sessions, noop, on_late)
        state.sessions.submit(call)
        return call

    # --- reads --------------------------------------------------------------------------------------------------------

    def read_directly(self, request: Range, timeout: float | None) -> RangeResult | None:
        """Return the result of a read of one key, or None if it needs `read_records`. Raises `NeedsLoop`."""
        direct_reads = self.direct_reads
        if direct_reads is None:
            return None
        if timeout is not None:
            validate_timeout(timeout)
        is_eligible = not (request.revision or self.closed or self._client._tracing.around_request)
        result = direct_reads.read(request.start, is_eligible)
        if result is not None and result.revision > self.revision:
            self.revision = result.revision
        return result

    async def read_records(
        self,
        request: Range | ReadIndex | Txn,
        level: int,
        revision: int,
        timeout: float | None,
        route: Route,
        counts_ahead: bool = False,
    ) -> object:
        """Read like `read`, but from a replica if an enclosing `max_staleness` block allows it."""
        if self._freshness.allows_local_read():
            cluster_id = self.last_cluster_id
            result = await self.read(request, codec.ReadLevel.LOCAL, revision, timeout, Route.REPLICA, "", counts_ahead)
            if cluster_id == self.last_cluster_id:  # a restored cluster's replica may lag by any amount
                return result
        started_at = self._freshness.now()
        result = await self.read(request, level, revision, timeout, route, "", counts_ahead)
        if level == codec.ReadLevel.LINEARIZABLE:
            self._freshness.confirm(started_at)
        return result

    async def read(
        self,
        request: model.Read,
        level: int,
        revision: int,
        timeout: float | None,
        route: Route,
        address: str = "",
        counts_ahead: bool = False,
    ) -> object:
        """Return the result of a read. A range counts records past its page only if `counts_ahead` is set."""
        sent = request
        if type(request) is Range and request.end is not None and not counts_ahead:
            sent = _without_counting_ahead(request)
        if self._client._tracing.around_request is not None:
            with self._client._tracing.around_request(request):
                return await self.await_result(
                    self.submit_read(sent, level, revision, timeout, route, address), request
                )
        return await self.await_result(self.submit_read(sent, level, revision, timeout, route, address), request)

    def submit_read(
        self, request: model.Read, level: int, revision: int, timeout: float | None, route: Route, address: str = ""
    ) -> ReadCall:
        body = _encode(request)
        limits.check_read(request, len(body))
        state = self.loop_state()
        loop = state.loop
        # Capture the minimum revision now, so that later responses cannot raise it while this read is pending.
        needs_min_revision = level == codec.ReadLevel.LOCAL and type(request) not in (model.Export, model.Report)
        min_revision = max(self.revision, revision) if needs_min_revision else 0
        deadline = loop.time() + self.timeout(timeout)
        call = ReadCall(state.dispatcher, loop, deadline, body, level, min_revision, route, address)
        state.dispatcher.submit_read(call)
        return call

    async def read_for_transaction(self, request: Range | ReadIndex, timeout: float | None) -> RangeResult:
        """Read regardless of `max_staleness`: the commit compares only revisions, and a replica may have diverged."""
        if request.revision:
            result = await self.read(request, codec.ReadLevel.LOCAL, request.revision, timeout, Route.ANY)
        else:
            started_at = self._freshness.now()
            result = await self.read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
            self._freshness.confirm(started_at)
        return expect(result, RangeResult)

    # --- the cluster --------------------------------------------------------------------------------------------------

    async def status(self, address: str, digest: bool, timeout: float | None) -> NodeStatus:
        state = self.loop_state()
        call = AdminCall(
            state.dispatcher,
            state.loop,
            state.loop.time() + self.timeout(timeout),
            lambda id: codec.StatusRequest(id, digest),
            is_change=False,
            address=address,
        )
        state.dispatcher.submit(call)
        return expect(await self.await_result(call), codec.StatusAnswer).status

    async def change_members(
        self, make_frame: Callable[[int], codec.ClientFrame], timeout: float | None
    ) -> tuple[Member, ...]:
        state = self.loop_state()
        loop = state.loop
        call = AdminCall(state.dispatcher, loop, loop.time() + self.timeout(timeout), make_frame, is_change=True)
        state.dispatcher.submit(call)
        return expect(await self.await_result(call), codec.AdminAnswer).members

    # --- results ------------------------------------------------------------------------------------------------------

    async def await_result(self, call: Call, request: object = None) -> object:
        """Return the result of `call`, and note its revision. `request` is used to explain a `Refused` error."""
        revision_before = self.revision
        try:
            result = await call.future
        except asyncio.CancelledError:
            call.drop()
            raise
        except Refused as error:
            explain_refusal(request, error)
            raise
        revision: int = getattr(result, "revision", 0)
        if revision > self.revision:
            self.revision = revision
        elif revision < revision_before == self.revision and isinstance(result, (RangeResult, TxnResult)):
            self.revision = revision  # after a disk rollback, local reads must not wait for lost revisions
        return result

    # --- event loops --------------------------------------------------------------------------------------------------

    def loop_state(self) -> LoopState:
        """Return the connections and session of the running loop. Raises `Unavailable` if the client is closed."""
        state = self._state
        if state is not None and state.loop is get_running_loop() and not state.closed:
            return state
        return self._enter_loop(get_running_loop())

    def _enter_loop(self, loop: asyncio.AbstractEventLoop) -> LoopState:
        self.check_loop(loop)
        if self.closed:
            raise client_closed_error()
        for stale_loop in [other for other, state in tuple(self._states.items()) if state.closed or other.is_closed()]:
            self._states.pop(stale_loop, None)
        state = self._states.get(loop)
        if state is None:
            state = self._states[loop] = LoopState(
                loop,
                self._endpoints,
                timeout_s=self._timeout_s,
                cluster_id=self._cluster_id,
                cluster_pin=self.cluster_pin,
                credentials=self._credentials,
                connector=self.connector,
                tls=self.tls,
                rng=self._rng,
                on_cluster_found=self._on_cluster_found,
            )
        self._state = state
        return state

    async def leave_loop(self) -> None:
        """Close the session and connections of the running loop. The next request opens new ones."""
        if (state := self._states.get(get_running_loop())) is not None:
            await state.close()

    def _on_cluster_found(self, cluster_id: str) -> bool:
        """Record the connected cluster, and return True if it replaced a different one.

        Revisions seen in the previous cluster are meaningless in the new one, and are discarded.
        """
        previous_id, self.last_cluster_id = self.last_cluster_id, cluster_id
        if not previous_id or previous_id == cluster_id:
            return False
        self.revision = 0
        self._freshness.reset()
        _log.warning("cluster %s has replaced cluster %s, and this client now uses it", cluster_id, previous_id)
        return True

    def _reset_after_fork(self) -> object:
        states, self._states, self._state = self._states, {}, None
        return states


def client_closed_error() -> Unavailable:
    return Unavailable("this client is closed; to open it again, use `async with` or `with`", code="closed")


def expect(result: object, expected_type: type[_T]) -> _T:
    if not isinstance(result, expected_type):
        raise InternalError(f"the server responded with {type(result).__name__} instead of {expected_type.__name__}")
    return result


def _without_counting_ahead(request: Range) -> Range | ReadPage:
    if request.end is None or request.count_only or request.sort is not SortBy.KEY:
        return request
    return ReadPage(request.start, request.end, request.limit, request.revision, request.keys_only, request.reverse)


def _encode(request: model.Mutation | model.Read) -> bytes:
    try:
        if (size_bytes := limits.payload_bytes(request)) > model.REQUEST_BYTES_MAX:  # encoding would copy all of it
            raise limits.request_too_large(size_bytes)
        return codec.encode_request(request)
    except (OverflowError, RecursionError) as error:
        raise Refused(f"this request cannot be encoded: {error}", code="invalid_request") from None
    except TypeError:
        if isinstance(request, model.Txn):
            limits.check_mutation(request, 0)  # unlike the encoder, it says which operation is wrong
        raise
