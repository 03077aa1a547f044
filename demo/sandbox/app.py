"""The sandbox's HTTP API.

| request | effect |
|---|---|
| `POST /v1/charges` | authorise `{amount, currency, token, reference, return_url, mode}`, and optionally `capture` |
| `POST /v1/charges/{id}/captures` | `{amount, currency}`: capture in full or in part, releasing the rest |
| `POST /v1/charges/{id}/void` | `{}`: void an uncaptured authorisation |
| `POST /v1/voids` | `{payment}`: void the payment with this key, or reject it if it arrives later |
| `POST /v1/charges/{id}/refunds` | `{amount, currency}`: refund in full or in part. May be repeated |
| `GET /v1/charges/{id}`, `GET /v1/refunds/{id}` | read one charge or refund |
| `GET /v1/operations?key=` | look up a request's result by Idempotency-Key |
| `GET /v1/charges`, `GET /v1/refunds` | list, oldest first: `limit`, `starting_after` |
| `POST /v1/tokens` | `{card}`: tokenise a test card. Called by the browser, without the API key |
| `GET`, `POST /actions/{secret}` | the page where a customer approves or refuses a payment (form field `decision`) |
| `GET`, `PUT /control/failures` | read or replace the failure `Settings` |
| `GET /control/counts`, `GET /control/tokens` | count the injected failures; list the test tokens |
| `POST /control/settle` | settle all pending charges and refunds immediately |
| `POST /control/forget-keys` | expire all idempotency keys. Lookups still find the requests |
| `POST /control/refunds/{id}/fail` | reverse a refund that had succeeded |
| `POST /control/charges/{id}/pay-late` | simulate money arriving for a voided page or QR payment |
| `POST /control/charges/{id}/lapse` | expire an uncaptured authorisation |
| `POST /control/charges/{id}/fraud-warning` | send a fraud warning from the customer's bank |
| `POST /control/charges/{id}/chargeback` | open a chargeback: `{amount}`, or `{}` for the remaining balance |
| `POST /control/charges/{id}/chargeback/end` | `{won}`: resolve open chargebacks. If true, the money is returned |

If `mode` is `page` or `qr`, the token is empty and the customer pays at the charge's `action_url`.

The first five endpoints require an `Idempotency-Key`, and replay the original response to a duplicate, with
`Idempotent-Replayed: true`. All requests except the browser's require the API key as `Authorization: Bearer`. Errors
have the form `{"error": {"code", "message"}}`, except under `/actions/`, where they are pages.

The sandbox deliberately avoids the shop's own API framework (`services/shared/api/endpoints.py`), so that the adapter
has to cope with different conventions, as it would with a real provider.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from aiohttp import web
from aiohttp.typedefs import Middleware

from demo.sandbox.acquirer import Acquirer
from demo.sandbox.bodies import json_response
from demo.sandbox.books import Books
from demo.sandbox.connection_faults import ConnectionFaults
from demo.sandbox.control import ControlEndpoints, ReadEndpoints
from demo.sandbox.customer import CustomerEndpoints
from demo.sandbox.failures import Failures
from demo.sandbox.operations import Operations
from demo.sandbox.rules import Refusal
from demo.sandbox.webhooks import Webhooks
from services.shared.private_files import Reloadable, current_value
from services.shared.telemetry import tracing

BODY_BYTES_MAX: Final = 16 * 1024  # ten times the longest request
_PUBLIC_PATHS: Final = ("/actions/", "/v1/tokens", "/livez", "/readyz")  # for browsers and health probes

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
log = structlog.get_logger("sandbox_psp")


def create_app(
    books: Books,
    failures: Failures,
    acquirer: Acquirer,
    webhooks: Webhooks | None,
    api_key: Reloadable[str],
    public_url: str,
    shop_url: str,
) -> web.Application:
    """Create the application. The caller is responsible for closing the components it passes in.

    `public_url` is the customer-facing URL, if different from the API URL. The bank's pages link to `shop_url` unless
    the payment has a `return_url`.
    """
    faults = ConnectionFaults()
    operations = Operations(books, failures, acquirer, faults, public_url)
    read_endpoints = ReadEndpoints(books, operations)
    customer = CustomerEndpoints(books, acquirer, shop_url)
    control = ControlEndpoints(books, failures, acquirer, webhooks, operations)
    middlewares = [*tracing.server_middlewares(), _create_middleware(books, api_key, customer)]
    app = web.Application(middlewares=middlewares, client_max_size=BODY_BYTES_MAX)
    app.add_routes(
        [
            web.post("/v1/charges", operations.authorise),
            web.post("/v1/charges/{charge}/captures", operations.capture),
            web.post("/v1/charges/{charge}/void", operations.void),
            web.post("/v1/charges/{charge}/refunds", operations.refund),
            web.post("/v1/voids", operations.void_by_key),
            web.get("/v1/operations", operations.find),
            web.get("/v1/charges", read_endpoints.list_charges),
            web.get("/v1/charges/{charge}", read_endpoints.read_charge),
            web.get("/v1/refunds", read_endpoints.list_refunds),
            web.get("/v1/refunds/{refund}", read_endpoints.read_refund),
            web.post("/v1/tokens", customer.create_token),
            web.get("/actions/{action}", customer.show_action),
            web.post("/actions/{action}", customer.decide_action),
            web.get("/control/failures", control.read_failures),
            web.put("/control/failures", control.put_failures),
            web.get("/control/counts", control.counts),
            web.get("/control/tokens", control.tokens),
            web.post("/control/settle", control.settle),
            web.post("/control/forget-keys", control.forget_keys),
            web.post("/control/charges/{charge}/pay-late", control.pay_late),
            web.post("/control/refunds/{refund}/fail", control.fail_refund),
            web.post("/control/charges/{charge}/lapse", control.expire_authorisation),
            web.post("/control/charges/{charge}/fraud-warning", control.warn_of_fraud),
            web.post("/control/charges/{charge}/chargeback", control.charge_back),
            web.post("/control/charges/{charge}/chargeback/end", control.end_chargebacks),
            web.get("/livez", _health_check),
            web.get("/readyz", _health_check),
        ]
    )
    app.on_shutdown.append(faults.close)
    return app


def _create_middleware(books: Books, api_key: Reloadable[str], customer: CustomerEndpoints) -> Middleware:
    """Create middleware that checks the API key, renders errors and syncs the journal before responding."""

    def render_error(request: web.Request, refusal: Refusal) -> web.Response:
        is_page = request.path.startswith("/actions/") or "text/html" in request.headers.get("Accept", "")
        return customer.render_error(refusal) if is_page else json_response(refusal.body, refusal.http_status)

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if not request.path.startswith(_PUBLIC_PATHS):
                header = request.headers.get("Authorization", "").encode("utf-8", "surrogateescape")
                if not hmac.compare_digest(header, f"Bearer {current_value(api_key)}".encode()):
                    raise Refusal(401, "unauthorised", "Missing or invalid API key; send it as a Bearer token")
            try:
                return await handler(request)
            finally:
                await books.synced()
        except Refusal as refusal:
            return render_error(request, refusal)
        except web.HTTPRedirection:
            raise
        except web.HTTPException as error:
            return render_error(request, Refusal(error.status, "http", error.reason))
        except Exception as error:
            log.error("unexpected error", method=request.method, path=request.path, exc_info=error)
            return render_error(request, Refusal(500, "internal", "Internal error; see the sandbox's log"))

    return middleware


async def _health_check(request: web.Request) -> web.Response:
    return json_response(b'{"status":"ok"}')
