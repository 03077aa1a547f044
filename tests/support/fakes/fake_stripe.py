"""A minimal fake of Stripe: Checkout Sessions and their hosted page, a paying customer and signed webhooks.

Other requests are proxied to `upstream` if it is set. Otherwise `_Ledger` serves them, so that `make test` needs no
third-party server. `make verify` validates `exchanges` and `events` against Stripe's OpenAPI specification.
"""

from __future__ import annotations

import hashlib
import hmac
import html
import json
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer

from bench.rig.patience import PATIENCE_S
from services.orders.providers.contract_tests import Rig
from services.orders.providers.provider import Authorise, Lookup, Operation, RequiresAction, request_key
from services.orders.providers.stripe import API_VERSION, EVENTS, KEY_FIELD, StripeProvider

API_KEY = "sk_test_fake"
WEBHOOK_SECRET = "whsec_fake"
RETURN_URL = "https://shop.example/back"
GOOD_CARD = "4242424242424242"
DECLINED_CARD = "4000000000000002"
Json = dict[str, Any]
_ids = count(1)


class Exchange(NamedTuple):
    method: str
    path: str
    parameters: Json
    status: int
    response: Json


class _ApiError(Exception):
    """An error response. The arguments are the HTTP status and the message."""


def signed_webhook(
    event: Json, secret: str = WEBHOOK_SECRET, at_s: float | None = None
) -> tuple[dict[str, str], bytes]:
    """Return a webhook's headers and body, signed as Stripe documents it but without using Stripe's library."""
    body = json.dumps(event).encode()
    timestamp = int(at_s or time.time())
    signature = hmac.new(secret.encode(), b"%d.%b" % (timestamp, body), hashlib.sha256).hexdigest()
    return {"Stripe-Signature": f"t={timestamp},v1={signature}"}, body


def error_body(message: str, kind: str = "invalid_request_error") -> Json:
    return {"error": {"type": kind, "message": message}}


def _parse_form(form: str) -> Json:
    """Parse Stripe's form encoding: `a[0][b]=1` becomes `{"a": [{"b": 1}]}`."""

    def convert(value: Any) -> Any:
        if not isinstance(value, dict):
            return int(value) if value.isdigit() else {"true": True, "false": False}.get(value, value)
        converted = {name: convert(child) for name, child in value.items()}
        return list(converted.values()) if "0" in converted else converted

    root: Json = {}
    for name, value in parse_qsl(form, keep_blank_values=True):
        *parents, last = re.findall(r"[^\[\]]+", name)
        container = root
        for part in parents:
            container = container.setdefault(part, {})
        container[last] = value
    return convert(root)


def _new_object(kind: str, prefix: str, **fields: Any) -> Json:
    return {"id": f"{prefix}_{next(_ids)}", "object": kind, "created": int(time.time()), **fields}


def _list_page(path: str, objects: Iterable[Json], params: Json, size: int) -> Json:
    items = list(objects)[::-1]
    if "starting_after" in params:
        items = items[[item["id"] for item in items].index(params["starting_after"]) + 1 :]
    items = [
        item
        for item in items
        if item["created"] >= params.get("created", {}).get("gte", 0)
        and item.get("payment_intent") == params.get("payment_intent", item.get("payment_intent"))
        and item.get("type") in params.get("types", [item.get("type")])
    ]
    return {"object": "list", "url": path, "data": items[:size], "has_more": len(items) > size}


class _Ledger:
    """Payment intents, refunds and disputes. An intent's charge is always expanded."""

    def __init__(self, emit: Callable[[str, Json], None]) -> None:
        self._emit = emit
        self.objects: dict[str, dict[str, Json]] = {"payment_intents": {}, "refunds": {}, "disputes": {}}

    def _add(self, kind: str, resource: Json) -> Json:
        self.objects[kind][resource["id"]] = resource
        return resource

    def pay(self, amount: int, currency: str, data: Json) -> Json:
        captured = 0 if data["capture_method"] == "manual" else amount
        common = {"amount": amount, "currency": currency, "livemode": False, "metadata": data["metadata"]}
        charge = _new_object("charge", "ch", **common, status="succeeded", amount_captured=captured, amount_refunded=0)
        charge |= {
            "billing_details": {},
            "captured": bool(captured),
            "disputed": False,
            "paid": True,
            "refunded": False,
        }
        status = "succeeded" if captured else "requires_capture"
        intent = _new_object(
            "payment_intent", "pi", **common, status=status, amount_received=captured, latest_charge=charge
        )
        return self._add("payment_intents", intent)

    def end_hold(self, intent_id: str, captured: int) -> Json:
        intent = self.objects["payment_intents"][intent_id]
        if intent["status"] != "requires_capture" or captured > intent["amount"]:
            raise _ApiError(400, "This PaymentIntent does not hold that amount.")
        intent |= {"status": "succeeded" if captured else "canceled", "amount_received": captured}
        intent["latest_charge"] |= {"amount_captured": captured, "captured": bool(captured)}
        return intent

    def _add_for_charge(self, kind: str, prefix: str, intent_id: str, **fields: Any) -> Json:
        charge = self.objects["payment_intents"][intent_id]["latest_charge"]
        resource = _new_object(
            kind, prefix, payment_intent=intent_id, charge=charge["id"], currency=charge["currency"], **fields
        )
        return self._add(f"{kind}s", resource)

    def refund(self, params: Json) -> Json:
        charge = self.objects["payment_intents"][params["payment_intent"]]["latest_charge"]
        if charge["amount_refunded"] + params["amount"] > charge["amount_captured"]:
            raise _ApiError(400, "The refund is greater than the unrefunded amount.")
        charge["amount_refunded"] += params["amount"]
        fields = {"amount": params["amount"], "status": "succeeded", "metadata": params.get("metadata", {})}
        return self._add_for_charge("refund", "re", params["payment_intent"], **fields)

    def fail_refund(self, refund_id: str) -> None:
        refund = self.objects["refunds"][refund_id]
        refund["status"] = "failed"
        self._emit("refund.failed", refund)

    def dispute(self, intent_id: str, amount: int, status: str = "needs_response") -> Json:
        self.objects["payment_intents"][intent_id]["latest_charge"]["disputed"] = True
        dispute = self._add_for_charge(
            "dispute", "du", intent_id, amount=amount, status=status, balance_transactions=[]
        )
        self._emit("charge.dispute.created", dispute)
        return dispute

    def warn(self, event_type: str, intent_id: str) -> None:
        """Emit a review or early fraud warning event. Neither moves any money."""
        self._emit(event_type, _new_object(event_type.rpartition(".")[0], "prv", payment_intent=intent_id))


class FakeStripe:
    """The server started by `fake_stripe()`. Responses queued in `failures` are sent instead of handling requests."""

    def __init__(self, session: aiohttp.ClientSession, upstream: str) -> None:
        self.session = session
        self.upstream = upstream
        self.url = ""
        self.checkout_url = "https://checkout.stripe.example"  # for a browser, set it to `url` followed by /pay
        self.ledger = _Ledger(self._emit)
        self.sessions: dict[str, Json] = {}
        self.webhook_endpoints: dict[str, Json] = {}
        self.events: list[Json] = []
        self.exchanges: list[Exchange] = []
        self.headers: list[Mapping[str, str]] = []
        self.failures: list[web.Response] = []
        self.errors: dict[str, tuple[int, Json]] = {}  # lasting responses, by a prefix of "METHOD /path"
        self.keys: dict[str, tuple[Json, Json]] = {}
        self.page_size = 3  # small, to exercise pagination
        self._session_params: dict[str, Json] = {}

    def provider(self, session: aiohttp.ClientSession | None = None) -> StripeProvider:
        secrets = ["whsec_old", WEBHOOK_SECRET]
        return StripeProvider(session or self.session, API_KEY, secrets, url=self.url, timeout_s=PATIENCE_S)

    async def pay(self, checkout_url: str, card: str = GOOD_CARD) -> str:
        """Complete the checkout as the customer, and return the payment intent's id."""
        session = self.sessions[checkout_url.rpartition("/")[2]]
        assert session["status"] == "open"
        amount = session["amount_total"]
        currency = session["currency"]
        data = self._session_params[session["id"]]["payment_intent_data"]
        if self.upstream:
            card_form = {"type": "card", "card[number]": card, "card[exp_month]": 12, "card[exp_year]": 2050}
            method = await self.post_upstream("/v1/payment_methods", card_form)
            form = {"amount": amount, "currency": currency, "confirm": "true", "payment_method": method["id"]}
            form |= {"payment_method_types[0]": "card", "capture_method": data["capture_method"]}
            form |= {f"metadata[{name}]": value for name, value in data["metadata"].items()}
            intent = await self.post_upstream("/v1/payment_intents", form)
        else:
            intent = self.ledger.pay(amount, currency, data)
        payment_status = "paid" if intent["amount_received"] else "unpaid"
        session |= {"status": "complete", "payment_status": payment_status, "payment_intent": intent["id"], "url": None}
        self._emit("checkout.session.completed", session)
        return str(intent["id"])

    async def serve_hosted_page(self, request: web.Request) -> web.Response:
        """Ask for a card. As at Stripe, a declined card leaves the session open, and the customer on the page."""
        params = self._session_params[request.match_info["session"]]
        card = (await request.post()).get("card")
        if card == GOOD_CARD:
            await self.pay(request.path)
            raise web.HTTPSeeOther(params["success_url"])
        page = (
            "<!doctype html><link rel=icon href=data:,><title>Checkout</title>"
            f"<a href='{html.escape(params['cancel_url'])}'>Back</a>"
            f"<p>{'Your card was declined.' if card else ''}</p>"
            "<form method=post><label>Card number <input name=card></label><button>Pay</button></form>"
        )
        return web.Response(text=page, content_type="text/html")

    async def pay_by_debit(self, checkout_url: str) -> Callable[[], None]:
        """Pay with a delayed payment method, and return a function that confirms the payment."""
        intent = self.ledger.objects["payment_intents"][await self.pay(checkout_url)]
        paid_intent = dict(intent)
        intent |= {"status": "processing", "amount_received": 0, "latest_charge": None}

        def confirm() -> None:
            intent.update(paid_intent)
            self._emit("checkout.session.async_payment_succeeded", self.sessions[checkout_url.rpartition("/")[2]])

        return confirm

    def add_webhook_endpoint(self, **overrides: Any) -> None:
        """List a webhook that is configured as docs/shop/stripe.md describes. Nothing is delivered to it."""
        fields = {"url": "https://shop.example/v1/webhooks/stripe", "status": "enabled", "enabled_events": list(EVENTS)}
        endpoint = _new_object("webhook_endpoint", "we", livemode=False, metadata={}, **fields | overrides)
        self.webhook_endpoints[endpoint["id"]] = endpoint

    async def post_upstream(self, path: str, form: Json) -> Json:
        """POST directly to the upstream server, to simulate an action by a customer or a dashboard user."""
        headers = {"Authorization": f"Bearer {API_KEY}"}
        async with self.session.post(self.upstream + path, data=form, headers=headers) as response:
            assert response.status == 200, await response.text()
            return dict(await response.json())

    def _emit(self, kind: str, subject: Json) -> None:
        fields = {"api_version": API_VERSION, "livemode": False, "pending_webhooks": 1}
        self.events.append(_new_object("event", "evt", type=kind, data={"object": dict(subject)}, **fields))

    async def handle(self, request: web.Request) -> web.Response:
        self.headers.append(request.headers)
        if self.failures:
            return self.failures.pop(0)
        for prefix, (status, error) in self.errors.items():
            if f"{request.method} {request.path}".startswith(prefix):
                return web.json_response(error, status=status)
        body = await request.text()
        params = _parse_form(body or request.rel_url.raw_query_string)
        if self.upstream and not request.path.startswith("/v1/checkout/"):
            headers = {name: value for name, value in request.headers.items() if name != "Host"}
            url = self.upstream + request.raw_path
            async with self.session.request(request.method, url, data=body or None, headers=headers) as proxied:
                status, response = proxied.status, await proxied.json()
        else:
            try:
                status, response = 200, self._dispatch(request, params)
            except _ApiError as rejection:
                status, response = rejection.args[0], error_body(rejection.args[1])
        text = json.dumps(response)
        self.exchanges.append(Exchange(request.method, request.path, params, status, json.loads(text)))
        return web.json_response(text=text, status=status)

    def _dispatch(self, request: web.Request, params: Json) -> Json:
        if request.headers["Authorization"] != f"Bearer {API_KEY}":
            raise _ApiError(401, "Invalid API Key provided.")
        if request.method == "GET":
            return self._read(request.path, params)
        key = request.headers["Idempotency-Key"]
        if key not in self.keys:
            self.keys[key] = params, dict(self._write(request.path, params))
        assert self.keys[key][0] == params, "an idempotency key was reused with different parameters"
        return self.keys[key][1]

    def _read(self, path: str, params: Json) -> Json:
        kinds = {
            "sessions": self.sessions,
            "webhook_endpoints": self.webhook_endpoints,
            "events": {event["id"]: event for event in self.events},
            **self.ledger.objects,
        }
        *_, kind, last = path.split("/")
        if last in kinds:
            return _list_page(path, kinds[last].values(), params, self.page_size)
        if last not in kinds[kind]:
            raise _ApiError(404, f"No such object: {last}")
        return kinds[kind][last]

    def _write(self, path: str, params: Json) -> Json:
        match path.split("/")[2:]:
            case ["checkout", "sessions"]:
                return self._create_session(params)
            case ["checkout", "sessions", session_id, "expire"]:
                session = self.sessions[session_id]
                if session["status"] != "open":
                    raise _ApiError(400, "Only an open Checkout Session can be expired.")
                session |= {"status": "expired", "url": None}
                self._emit("checkout.session.expired", session)
                return session
            case ["payment_intents", intent_id, "capture" | "cancel"]:
                return self.ledger.end_hold(intent_id, params.get("amount_to_capture", 0))
            case ["refunds"]:
                return self.ledger.refund(params)
        raise _ApiError(404, f"Unrecognized request URL: {path}")

    def _create_session(self, params: Json) -> Json:
        if params.get("managed_payments", {}).get("enabled", True):  # the default for new accounts
            raise _ApiError(400, "Unsupported parameter: excluded_payment_method_types. Managed Payments handles it.")
        if not params.get("success_url"):
            raise _ApiError(400, "Missing required param: success_url.")
        if "payment_method_types" in params:  # rejected since API version 2026-09-30
            raise _ApiError(400, "Received unknown parameter: payment_method_types")
        (item,) = params["line_items"]
        session = _new_object(
            "checkout.session", "cs_test", status="open", payment_status="unpaid", payment_intent=None
        )
        session |= {name: params[name] for name in ("mode", "metadata")} | {"payment_method_types": ["card", "paypal"]}
        session |= {
            "amount_total": item["quantity"] * item["price_data"]["unit_amount"],
            "currency": item["price_data"]["currency"],
            "url": f"{self.checkout_url}/{session['id']}",
            "expires_at": session["created"] + 24 * 3600,
            "livemode": False,
            "automatic_tax": {"enabled": False},
            "custom_fields": [],
            "custom_text": {},
            "shipping_options": [],
        }
        self.sessions[session["id"]] = session
        self._session_params[session["id"]] = params
        return session


@asynccontextmanager
async def fake_stripe(upstream: str = "") -> AsyncIterator[FakeStripe]:
    async with aiohttp.ClientSession() as session:
        fake = FakeStripe(session, upstream)
        app = web.Application()
        app.router.add_route("*", "/pay/{session}", fake.serve_hosted_page)
        app.router.add_route("*", "/{path:.*}", fake.handle)
        async with TestServer(app) as server:
            fake.url = str(server.make_url("")).rstrip("/")
            yield fake


class StripeRig(Rig):
    def __init__(self, fake: FakeStripe) -> None:
        super().__init__(fake.provider(), reopen=fake.provider)
        self._fake = fake

    async def pay(self, action: RequiresAction) -> None:
        await self._fake.pay(action.url)

    async def forget_keys(self) -> bool:
        self._fake.keys.clear()
        return True

    async def fail_refund(self, refund_id: str) -> bool:
        if not self._fake.upstream:
            self._fake.ledger.fail_refund(refund_id)
        return not self._fake.upstream

    async def webhook(self, key: str) -> tuple[Mapping[str, str], bytes]:
        return signed_webhook(
            next(event for event in self._fake.events if event["data"]["object"]["metadata"][KEY_FIELD] == key)
        )


def payment_request(*, capture: bool = True) -> Authorise:
    key = request_key(next(_ids), 1, Operation.AUTHORISE)
    return Authorise(key=key, amount=1000, currency="EUR", reference="Order", return_url=RETURN_URL, capture=capture)


async def complete_payment(fake: FakeStripe, card: str = GOOD_CARD) -> Lookup:
    """Pay 10.00 EUR, and return the payment's key and intent id."""
    request = payment_request()
    action = await fake.provider().authorise(request)
    assert isinstance(action, RequiresAction)
    return Lookup(request.key, charge=await fake.pay(action.url, card))
