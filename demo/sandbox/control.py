"""Read-only endpoints for the auditor, and control endpoints for tests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from demo.sandbox.acquirer import Acquirer
from demo.sandbox.bodies import ChargebackBody, ChargebackResultBody, json_response, read_body
from demo.sandbox.books import CHARGE_PREFIX, REFUND_PREFIX, Books, paginate
from demo.sandbox.failures import TOKENS, Failures, Settings
from demo.sandbox.operations import Operations
from demo.sandbox.records import Charge, Refund, charge_body, encode
from demo.sandbox.rules import Refusal
from demo.sandbox.webhooks import Webhooks

PAGE_SIZE_MAX: Final = 100


class _PageQuery(Struct, frozen=True, forbid_unknown_fields=True):
    limit: Annotated[int, Meta(ge=1, le=PAGE_SIZE_MAX)] = PAGE_SIZE_MAX
    starting_after: Annotated[str, Meta(max_length=100)] = ""


class ReadEndpoints:
    """Endpoints that read the books. They are exempt from failure injection."""

    def __init__(self, books: Books, operations: Operations) -> None:
        self._books = books
        self._operations = operations

    async def list_charges(self, request: web.Request) -> web.Response:
        charges, has_more = _page(request, self._books.charges, CHARGE_PREFIX)
        url = self._operations.actions_url(request)
        return json_response(encode({"data": [charge_body(charge, url) for charge in charges], "has_more": has_more}))

    async def list_refunds(self, request: web.Request) -> web.Response:
        refunds, has_more = _page(request, self._books.refunds, REFUND_PREFIX)
        return json_response(encode({"data": refunds, "has_more": has_more}))

    async def read_charge(self, request: web.Request) -> web.Response:
        charge = self._books.charge(request.match_info["charge"])
        return json_response(encode(charge_body(charge, self._operations.actions_url(request))))

    async def read_refund(self, request: web.Request) -> web.Response:
        return json_response(encode(_get_refund(request, self._books)))


def _get_refund(request: web.Request, books: Books) -> Refund:
    refund = books.refunds.get(request.match_info["refund"])
    if refund is None:
        raise Refusal(404, "not_found", "No such refund")
    return refund


def _page(request: web.Request, records: Mapping[str, Any], prefix: str) -> tuple[list[Any], bool]:
    try:
        query = msgspec.convert(dict(request.query), _PageQuery, strict=False)
    except msgspec.ValidationError as error:
        raise Refusal(400, "invalid_parameter", str(error)[:300]) from None
    return paginate(records, prefix, query.starting_after, query.limit)


class ControlEndpoints:
    """Endpoints that configure failures, settle pending charges and simulate events at the bank."""

    def __init__(
        self, books: Books, failures: Failures, acquirer: Acquirer, webhooks: Webhooks | None, operations: Operations
    ) -> None:
        self._books = books
        self._failures = failures
        self._acquirer = acquirer
        self._webhooks = webhooks
        self._operations = operations

    async def read_failures(self, request: web.Request) -> web.Response:
        return json_response(encode(self._failures.settings))

    async def put_failures(self, request: web.Request) -> web.Response:
        """Replace all settings, using defaults for omitted ones. Failure counts are not reset."""
        self._failures.settings = await read_body(request, Settings)
        return json_response(encode(self._failures.settings))

    async def counts(self, request: web.Request) -> web.Response:
        webhooks = self._webhooks
        counts = {
            "failures": dict(self._failures.counts),
            "webhooks": {**webhooks.counts, "waiting": webhooks.waiting} if webhooks is not None else {},
            "books": {
                "charges": len(self._books.charges),
                "refunds": len(self._books.refunds),
                "operations": len(self._books.operations),
            },
        }
        return json_response(encode(counts))

    async def tokens(self, request: web.Request) -> web.Response:
        return json_response(encode(TOKENS))

    async def settle(self, request: web.Request) -> web.Response:
        return json_response(encode({"settled": self._acquirer.settle_all()}))

    async def forget_keys(self, request: web.Request) -> web.Response:
        return json_response(encode({"forgotten": self._books.forget_keys()}))

    async def expire_authorisation(self, request: web.Request) -> web.Response:
        return self._charge_response(request, self._acquirer.expire_authorisation(request.match_info["charge"]))

    async def pay_late(self, request: web.Request) -> web.Response:
        return self._charge_response(request, self._acquirer.pay_late(request.match_info["charge"]))

    async def charge_back(self, request: web.Request) -> web.Response:
        body = await read_body(request, ChargebackBody)
        return self._charge_response(request, self._acquirer.charge_back(request.match_info["charge"], body.amount))

    async def end_chargebacks(self, request: web.Request) -> web.Response:
        body = await read_body(request, ChargebackResultBody)
        return self._charge_response(
            request, self._acquirer.end_chargebacks(request.match_info["charge"], is_won=body.won)
        )

    async def warn_of_fraud(self, request: web.Request) -> web.Response:
        return self._charge_response(request, self._acquirer.warn_of_fraud(request.match_info["charge"]))

    async def fail_refund(self, request: web.Request) -> web.Response:
        return json_response(encode(self._acquirer.fail_refund(_get_refund(request, self._books))))

    def _charge_response(self, request: web.Request, charge: Charge) -> web.Response:
        return json_response(encode(charge_body(charge, self._operations.actions_url(request))))
