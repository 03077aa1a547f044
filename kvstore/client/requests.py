"""One request of a client: check it, encode it, send it, and check the type of the answer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar, cast

from kvstore.client.call import AdminCall, Call, ReadCall
from kvstore.client.pool import Route
from kvstore.client.seconds import checked_timeout
from kvstore.client.session import WriteCall
from kvstore.client.wiring import Wired
from kvstore.protocol import codec, limits, model
from kvstore.protocol.errors import InternalError, Refused
from kvstore.protocol.model import CommandsResult, Member, NodeStatus, Range, RangeResult, Txn, TxnResult

_Result = TypeVar("_Result")


class Requests(Wired):
    """Base of `Client`. Each public call of a client uses one of these."""

    def _timeout(self, timeout: float | None) -> float:
        return self._timeout_s if timeout is None else checked_timeout(timeout)

    async def _write(self, request: model.Mutation, timeout: float | None) -> object:
        return await self._answer(self._begin_write(request, timeout))

    def _begin_write(self, request: model.Mutation, timeout: float | None) -> WriteCall:
        body = _encode(request)
        limits.check_mutation(request, len(body))
        wiring = self._wired()
        loop = wiring.loop
        call = WriteCall(wiring.dispatcher, loop, loop.time() + self._timeout(timeout), body, wiring.sessions)
        wiring.sessions.submit(call)
        return call

    async def _read(
        self, request: model.Read, level: int, revision: int, timeout: float | None, route: Route, address: str = ""
    ) -> object:
        return await self._answer(self._begin_read(request, level, revision, timeout, route, address))

    def _begin_read(
        self, request: model.Read, level: int, revision: int, timeout: float | None, route: Route, address: str = ""
    ) -> ReadCall:
        body = _encode(request)
        limits.check_read(request, len(body))
        wiring = self._wired()
        loop = wiring.loop
        # Taken now: answers that come while this read waits must not make it wait for more.
        is_of_now = level == codec.ReadLevel.LOCAL and type(request) is not model.Export
        least = max(self._revision, revision) if is_of_now else 0
        deadline = loop.time() + self._timeout(timeout)
        call = ReadCall(wiring.dispatcher, loop, deadline, body, level, least, route, address)
        wiring.dispatcher.submit_read(call)
        return call

    async def _read_at(self, request: Range, timeout: float | None) -> RangeResult:
        """Read at a revision that a linearizable read has returned. It is committed and never changes, so every node
        that has reached it gives the same answer, without asking a majority. The leader has reached it; a replica may
        lag."""
        result = await self._read(request, codec.ReadLevel.LOCAL, request.revision, timeout, Route.ANY)
        return expect(result, RangeResult)

    def run_commands(
        self, request: model.RunCommands, *, writes: bool, timeout: float | None = None
    ) -> asyncio.Future[CommandsResult]:
        """Run Redis commands (`kvstore redis` does). Returns a future and no coroutine, because that is faster.

        `writes` is whether one of the commands may change something. The future raises what every call raises.
        """
        call: Call
        if writes:
            call = self._begin_write(request, timeout)
        else:
            call = self._begin_read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
        return cast("asyncio.Future[CommandsResult]", call.future)

    async def _answer(self, call: Call) -> object:
        try:
            result = await call.future
        except asyncio.CancelledError:
            call.drop()
            raise
        revision: int = getattr(result, "revision", 0)
        if revision > self._revision:
            self._revision = revision
        return result

    async def _status(self, address: str, digest: bool, timeout: float | None) -> NodeStatus:
        wiring = self._wired()
        call = AdminCall(
            wiring.dispatcher,
            wiring.loop,
            wiring.loop.time() + self._timeout(timeout),
            lambda id: codec.StatusRequest(id, digest),
            changes=False,
            address=address,
        )
        wiring.dispatcher.submit(call)
        return expect(await self._answer(call), codec.StatusAnswer).status

    async def _admin(self, make_frame: Callable[[int], codec.ClientFrame], timeout: float | None) -> tuple[Member, ...]:
        wiring = self._wired()
        loop = wiring.loop
        call = AdminCall(wiring.dispatcher, loop, loop.time() + self._timeout(timeout), make_frame, changes=True)
        wiring.dispatcher.submit(call)
        return expect(await self._answer(call), codec.AdminAnswer).members

    async def _transaction_read(self, request: Range, timeout: float | None) -> RangeResult:
        if request.revision:
            return await self._read_at(request, timeout)
        return expect(await self._read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY), RangeResult)

    async def _transaction_commit(self, request: Txn, timeout: float | None) -> TxnResult:
        return expect(await self._write(request, timeout), TxnResult)


def expect(result: object, kind: type[_Result]) -> _Result:
    """Return `result`, which has to be of this type. Raises `InternalError`."""
    if not isinstance(result, kind):
        raise InternalError(f"the server answered with {type(result).__name__} instead of {kind.__name__}")
    return result


def _encode(request: model.Mutation | model.Read) -> bytes:
    try:
        return codec.encode_request(request)
    except (OverflowError, RecursionError) as error:
        raise Refused(f"this request cannot be encoded: {error}", code="invalid_request") from None
