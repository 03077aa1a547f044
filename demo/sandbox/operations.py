"""Endpoints that move money or look up results by key. All are subject to failure injection."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from aiohttp import web
from msgspec import Struct
from yarl import URL

from demo.sandbox.acquirer import Acquirer, Outcome
from demo.sandbox.bodies import (
    AmountBody,
    AuthoriseBody,
    VoidBody,
    VoidByKeyBody,
    json_response,
    read_body,
    validate_key,
)
from demo.sandbox.books import Books
from demo.sandbox.connection_faults import ConnectionFaults
from demo.sandbox.failures import INVALID_TOKEN_PLAN, Failure, Failures, Plan, plan_for
from demo.sandbox.records import OperationBody, OperationKind, charge_body, encode
from demo.sandbox.rules import Refusal

_FAIL_BEFORE_EXECUTION: Final = (Failure.TIMEOUT_BEFORE, Failure.ERROR_BEFORE, Failure.RESET_BEFORE, Failure.ACTS_LATE)


@lru_cache(maxsize=16)  # a sandbox has only one or two host names
def _origin(scheme: str, host: str) -> str:
    return str(URL.build(scheme=scheme, authority=host).origin())


class Operations:
    def __init__(
        self, books: Books, failures: Failures, acquirer: Acquirer, faults: ConnectionFaults, public_url: str
    ) -> None:
        self._books = books
        self._failures = failures
        self._acquirer = acquirer
        self._faults = faults
        self._public_url = public_url.rstrip("/")

    async def authorise(self, request: web.Request) -> web.Response:
        key = validate_key(request.headers.get("Idempotency-Key"))
        body = await read_body(request, AuthoriseBody)

        def decide() -> Outcome:
            return self._acquirer.authorise(key, body)

        return await self._execute_with_failures(
            request, key, OperationKind.AUTHORISE, body, plan_for(body.token), decide
        )

    async def capture(self, request: web.Request) -> web.Response:
        key = validate_key(request.headers.get("Idempotency-Key"))
        body = await read_body(request, AmountBody)
        charge = request.match_info["charge"]

        def decide() -> Outcome:
            return self._acquirer.capture(charge, body.amount, body.currency)

        return await self._execute_with_failures(request, key, OperationKind.CAPTURE, body, self._plan(charge), decide)

    async def void(self, request: web.Request) -> web.Response:
        key = validate_key(request.headers.get("Idempotency-Key"))
        body = await read_body(request, VoidBody)
        charge = request.match_info["charge"]

        def decide() -> Outcome:
            return self._acquirer.void(charge)

        return await self._execute_with_failures(request, key, OperationKind.VOID, body, self._plan(charge), decide)

    async def void_by_key(self, request: web.Request) -> web.Response:
        key = validate_key(request.headers.get("Idempotency-Key"))
        body = await read_body(request, VoidByKeyBody)

        def decide() -> Outcome:
            return self._acquirer.void_by_key(body.payment)

        return await self._execute_with_failures(request, key, OperationKind.VOID, body, INVALID_TOKEN_PLAN, decide)

    async def refund(self, request: web.Request) -> web.Response:
        key = validate_key(request.headers.get("Idempotency-Key"))
        body = await read_body(request, AmountBody)
        charge = request.match_info["charge"]

        def decide() -> Outcome:
            return self._acquirer.refund(key, charge, body.amount, body.currency)

        return await self._execute_with_failures(request, key, OperationKind.REFUND, body, self._plan(charge), decide)

    async def find(self, request: web.Request) -> web.Response:
        """Look up a request's result by key. Only random failures apply, not those triggered by tokens."""
        key = validate_key(request.query.get("key"))
        failure = self._failures.for_request(key, None, Plan())
        settings = self._failures.settings
        if failure is Failure.SLOW:
            await self._faults.pause(settings.slow_ms)
        elif failure is not None:
            return await self._faults.fail(request, failure, settings.hold_ms)
        operation = self._books.find(key)
        if operation is None:
            raise Refusal(404, "not_found", "No operation found for this key")
        charge = self._books.charges.get(operation.charge)
        refund = self._books.refunds.get(operation.refund)
        body = charge_body(charge, self.actions_url(request)) if charge is not None else None
        return json_response(encode(OperationBody(key, operation.kind, operation.http_status, body, refund)))

    def actions_url(self, request: web.Request) -> str:
        """Return the base URL of the payment approval pages. Raises `Refusal`."""
        try:
            return f"{self._public_url or _origin(request.scheme, request.host)}/actions"
        except ValueError:
            raise Refusal(400, "http", "Invalid Host header") from None

    def _plan(self, charge_id: str) -> Plan:
        charge = self._books.charges.get(charge_id)
        return plan_for(charge.token) if charge is not None else INVALID_TOKEN_PLAN

    async def _execute_with_failures(
        self,
        request: web.Request,
        key: str,
        kind: OperationKind,
        body: Struct,
        plan: Plan,
        decide: Callable[[], Outcome],
    ) -> web.Response:
        failure = self._failures.for_request(key, kind, plan)
        settings = self._failures.settings
        charge_id = request.match_info.get("charge", "")
        actions_url = self.actions_url(request)

        def execute() -> web.Response:
            is_replay = self._books.is_replay(key)
            operation = self._acquirer.execute(key, kind, charge_id, body, actions_url, decide)
            headers = {"Idempotent-Replayed": "true"} if is_replay else None
            return json_response(bytes(operation.body), operation.http_status, headers)

        if failure is Failure.ACTS_LATE:
            self._faults.call_later(settings.late_ms, execute)
        if failure in _FAIL_BEFORE_EXECUTION:
            return await self._faults.fail(request, failure, settings.hold_ms)
        response = execute()  # the middleware syncs the journal before sending it
        if failure is Failure.SLOW:
            await self._faults.pause(settings.slow_ms)
        elif failure is not None:
            await self._books.synced()
            return await self._faults.fail(request, failure, settings.hold_ms)
        return response
