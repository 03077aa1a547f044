"""Store credit endpoints. Owners and staff can read balances, and only the order service can change them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from aiohttp import web
from prometheus_client import Counter

from services.contracts.credit import (
    REQUESTS_PATH,
    CreditBody,
    CreditEntryBody,
    CreditRefusal,
    CreditRequest,
    CreditResult,
    response_id,
)
from services.shared.api.endpoints import Access, Call, get, post
from services.shared.api.paging import Page, PageQuery
from services.shared.events.signatures import BadSignature, sign, verify
from services.shared.http.in_flight import read_body
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.ids import Id
from services.shared.store.records import encode
from services.users.credit import LedgerClosed
from services.users.service import UserService

_CLOSED: Final = "closed"


def rejection_metric() -> Counter:
    """Create the counter of requests that need operator attention. The caller must register it."""
    description = "Store credit requests rejected because the ledger is closed or a grant exceeds the daily limit."
    counter = Counter("store_credit_stopped", description, ("reason",), registry=None)
    for reason in (_CLOSED, CreditRefusal.DAILY_LIMIT):  # export zeros, so that alerts see the first increase
        counter.labels(reason)
    return counter


class CreditApi:
    def __init__(self, service: UserService, secrets: Callable[[], Sequence[str]]) -> None:
        self._ledger = service.credit
        self._audit = service.audit
        self._secrets = secrets
        self.rejections = rejection_metric()

    @get("/v1/users/me/credit", {200: CreditBody}, access=Access.SIGNED_IN)
    async def read_my_credit(self, call: Call) -> web.Response:
        """Read your store credit"""
        return json_response(encode(await self._ledger.balances(call.caller.user_id)))

    @get("/v1/users/me/credit-entries", {200: Page[CreditEntryBody]}, access=Access.SIGNED_IN)
    async def list_my_credit_entries(self, call: Call, query: PageQuery) -> web.Response:
        """List your store credit transactions, newest first"""
        return json_response(encode(await self._ledger.statement(call.caller.user_id, query)))

    @get("/v1/users/{id}/credit", {200: CreditBody}, access=Access.STAFF)
    async def read_credit(self, call: Call, id: Id) -> web.Response:
        """Read an account's store credit

        This also works for erased accounts.
        """
        await self._audit.record_view(call.staff, id)
        return json_response(encode(await self._ledger.balances(id)))

    @get("/v1/users/{id}/credit-entries", {200: Page[CreditEntryBody]}, access=Access.ADMIN)
    async def list_credit_entries(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """List an account's store credit transactions, newest first"""
        await self._audit.record_view(call.staff, id)
        return json_response(encode(await self._ledger.statement(id, query)))

    @post(
        REQUESTS_PATH,
        {200: CreditResult},
        reads_token=False,
        signed=True,
        problems=("invalid_webhook", "invalid_body", "body_timeout", "body_too_large"),
    )
    async def move_credit(self, call: Call) -> web.Response:
        """Hold, capture, release, refund or grant store credit

        For the order service only. Both the request and the response are signed. The request is idempotent.
        """
        body = await read_body(call.request)
        secrets = self._secrets()
        try:
            request_id = verify(call.request.headers, secrets, body, time.time())
            request = msgspec.json.decode(body, type=CreditRequest)
        except BadSignature as error:
            raise Problem("invalid_webhook", f"{error} [{error.code}]") from None
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise Problem("invalid_body", "The body is not a valid store credit request") from None
        try:
            outcome = await self._ledger.execute(request)
        except LedgerClosed:
            self.rejections.labels(_CLOSED).inc()
            detail = "Store credit is suspended after a restore: run `python -m services reconcile-credit --apply`"
            raise Problem("store_unavailable", detail) from None
        if outcome.refusal is CreditRefusal.DAILY_LIMIT:
            self.rejections.labels(outcome.refusal).inc()
        result = encode(outcome)
        response = json_response(result)
        response.headers.update(sign(secrets, response_id(request_id), result, time.time()))
        return response
