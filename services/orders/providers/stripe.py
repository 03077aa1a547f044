"""The Stripe adapter, which uses Stripe's hosted Checkout page. See docs/shop/stripe.md for setup.

A payment starts as a Checkout Session (`cs_…`). Once the customer has paid, the session gets a PaymentIntent (`pi_…`),
whose id becomes the charge id. Sessions, intents and refunds carry our request key in their metadata, so that they can
be found after Stripe's idempotency keys have expired.

Stripe replays a 500 for a day if the idempotency key is the same, so we send our key only when creating sessions and
refunds. An intent can be captured or cancelled only once anyway. `traceparent` is not sent, because Stripe ignores it.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Final

import aiohttp
import stripe
import structlog
from msgspec.structs import replace

import kvstore
from services.contracts.orders import PaymentFlow
from services.orders.exposure import has_public_url, storefront_urls_in_environment
from services.orders.providers.provider import (
    Ability,
    Authorise,
    Capture,
    ChangesPage,
    Charge,
    ChargeEntry,
    DeclineCode,
    Declined,
    InvalidWebhook,
    Lookup,
    Method,
    News,
    Operation,
    Pending,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    RefundEntry,
    RequiresAction,
    Result,
    Succeeded,
    Void,
    Webhook,
    WebhookEvent,
    parts_of_key,
)
from services.orders.providers.stripe_objects import (
    OPEN_DISPUTE_STATES,
    CheckoutSession,
    Dispute,
    Event,
    EventDelivery,
    Intent,
    Page,
    StripeRefund,
    WebhookEndpoint,
    unknown_status,
)
from services.orders.providers.stripe_sessions import SessionIndex
from services.orders.providers.stripe_transport import (
    ApiError,
    Transport,
    decode,
    fetch_page,
    iter_pages,
    send_read,
    send_write,
)
from services.shared.private_files import Reloadable, current_value, read_env, reloading_secret, secret_file

API_VERSION: Final = "2026-08-26.dahlia"  # `make verify` validates against this version's OpenAPI specification
TIMEOUT_S: Final = 10.0  # API calls are fast, because bank authorisation happens on the Checkout page
KEY_FIELD: Final = "shop_request"  # the metadata field that holds our request key
_CHECK_KEY_FIELD: Final = "shop_check"  # replaces it in `check-provider`, so that no shop claims those payments
# All other event types are ignored.
EVENTS: Final = {
    "checkout.session.completed": News.RESULT,
    "checkout.session.expired": News.RESULT,
    # Results of delayed methods can arrive after the shop has stopped polling, so they must be in the event feed too.
    "checkout.session.async_payment_succeeded": News.CHANGE,
    "checkout.session.async_payment_failed": News.CHANGE,
    "payment_intent.canceled": News.CHANGE,
    "charge.captured": News.CHANGE,
    "charge.refunded": News.CHANGE,
    "refund.updated": News.CHANGE,
    "refund.failed": News.CHANGE,
    "charge.dispute.created": News.CHANGE,
    "charge.dispute.closed": News.CHANGE,
    "charge.dispute.funds_withdrawn": News.CHANGE,
    "charge.dispute.funds_reinstated": News.CHANGE,
    "review.opened": News.CHANGE,
    "radar.early_fraud_warning.created": News.CHANGE,
}
# Stripe's minimum amounts. In these currencies, Stripe uses the ISO 4217 minor unit. In some others (ISK, UGX, MGA) it
# does not, so charges would be off by a factor of 100.
_MINIMUM_AMOUNTS: Final = {
    **dict.fromkeys(("AUD", "BRL", "CAD", "CHF", "EUR", "INR", "JPY", "NZD", "SGD", "USD"), 50),
    **dict.fromkeys(("ILS", "KRW", "ZAR"), 50),
    **dict.fromkeys(("AED", "MYR", "PLN", "RON"), 200),
    "CZK": 1500,
    "DKK": 250,
    "GBP": 30,
    "HKD": 400,
    "HUF": 17500,
    "MXN": 1000,
    "NOK": 300,
    "SEK": 300,
    "THB": 1000,
    # Stripe publishes no minimum for these, and applies that of the account's currency. Each is about 0.50 USD.
    "CNY": 400,
    "TRY": 2500,
    "TWD": 1600,
}
# Debits, vouchers and transfers are excluded because they take days to confirm, by which time the reservation has
# expired. All other methods are controlled from the Stripe dashboard.
DELAYED_METHODS: Final = (
    "acss_debit", "au_becs_debit", "bacs_debit", "boleto", "customer_balance", "konbini", "multibanco",
    "nz_bank_account", "oxxo", "pay_by_bank", "sepa_debit", "sofort", "us_bank_account",
)  # fmt: skip
# Stripe rejects the whole session if it considers the email address invalid, so prefill only conventional addresses.
_PLAIN_EMAIL: Final = re.compile(r"[\w.+-]+@[a-z0-9.-]+\.[a-z]{2,}", re.ASCII | re.IGNORECASE)
_TITLE_CHARS_MAX: Final = 100  # two lines in the checkout on a phone
STRIPE: Final = Method(
    name="stripe",
    title="Card or wallet",
    flow=PaymentFlow.REDIRECT,
    abilities=frozenset({Ability.CAPTURE_AT_ONCE, Ability.CAPTURE_LATER}),
    currencies=frozenset(_MINIMUM_AMOUNTS),
    least=_MINIMUM_AMOUNTS,
    most={"": 99_999_999},
    needs_return_url=True,
    wants_email=True,
    keys_kept_ms=24 * 3_600_000,
    # Stripe allows about 100 requests a second per account. Most calls make one request, and a refund makes three.
    calls_per_s=25,
)
_TEST_CALLS_PER_S: Final = 6  # test accounts get a quarter of the rate limit

_WEBHOOK_AGE_MAX_S: Final = 300

log = structlog.get_logger("services.orders")


class StripeProvider:
    """Implements `Provider`, `Books` and `Changes`. The caller is responsible for closing the session.

    Without `reports_tests`, a payment in test mode passes for a real one, so that a trial can show the whole sale.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        api_key: Reloadable[str],
        webhook_secrets: Reloadable[Sequence[str]],
        *,
        url: str = stripe.DEFAULT_API_BASE,
        timeout_s: float = TIMEOUT_S,
        method: Method = STRIPE,
        key_field: str = KEY_FIELD,
        reports_tests: bool = False,
    ) -> None:
        stripe.enable_telemetry = False  # the SDK only offers this as a global setting
        self.method = method
        self._api_key = api_key
        self._secrets = webhook_secrets
        self._url = url
        self._timeout_s = timeout_s
        self._key_field = key_field
        self._reports_tests = reports_tests
        self._transport = Transport(session, url, timeout_s)
        self._client: tuple[str, stripe.StripeClient] | None = None
        self._sessions = SessionIndex(
            lambda parameters: self._api.v1.checkout.sessions.list_async(parameters), key_field
        )

    @property
    def _api(self) -> stripe.StripeClient:
        key = current_value(self._api_key)
        if self._client is None or self._client[0] != key:
            client = stripe.StripeClient(
                key,
                stripe_version=API_VERSION,
                base_addresses={"api": self._url},
                http_client=self._transport,
                max_network_retries=0,
            )
            self._client = key, client
        return self._client[1]

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        # `expires_at` is omitted, because it must be at least 30 minutes ahead and Stripe would reject a delayed
        # request. The shop expires the session itself at the payment deadline.
        parameters: stripe.params.checkout.SessionCreateParams = {
            "mode": "payment",
            "excluded_payment_method_types": list(DELAYED_METHODS),
            # On by default for new accounts, which would make Stripe the merchant of record and add tax.
            "managed_payments": {"enabled": False},
            "success_url": request.return_url,
            "cancel_url": request.return_url,
            "adaptive_pricing": {"enabled": False},  # the customer pays in the order's currency
            "line_items": [
                {
                    "quantity": 1,
                    "price_data": {
                        "currency": request.currency.lower(),
                        "unit_amount": request.amount,
                        "product_data": {"name": request.reference},
                    },
                }
            ],
            "metadata": {self._key_field: request.key},
            "payment_intent_data": {
                "capture_method": "automatic" if request.capture else "manual",
                "description": request.reference,
                "metadata": {self._key_field: request.key},
            },
        }
        if request.currency == "CNY" and request.capture:  # required by WeChat Pay, which has no manual capture
            parameters["payment_method_options"] = {"wechat_pay": {"client": "web"}}
        if _PLAIN_EMAIL.fullmatch(request.email):
            parameters["customer_email"] = request.email
        call = self._api.v1.checkout.sessions.create_async(parameters, {"idempotency_key": request.key})
        try:
            return await self._session_result(await send_write(call, CheckoutSession))
        except ApiError as failure:
            # If Stripe replays a failure, or has seen the key with different parameters (after an upgrade or restore),
            # no retry can obtain the Checkout URL. Nobody can pay without it, so it is safe to treat this as a
            # rejection.
            is_reused = failure.status == 400 and failure.error.type == "idempotency_error"
            if is_reused or (failure.status >= 500 and failure.is_replayed):
                raise ProviderRefused("stripe_failed", failure.detail) from None
            raise

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result:
        call = self._api.v1.payment_intents.capture_async(
            request.charge, {"amount_to_capture": request.amount, "expand": ["latest_charge"]}
        )
        intent = await send_write(call, Intent)
        return Succeeded(await self._charge(intent)) if intent.amount_received else Pending(intent.id)

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result:
        intent_id = request.charge
        if _is_session(request.charge):
            session = await self._session(request.charge)
            if session.status == "open":
                session = await self._expire(session.id)
            if session.status == "expired":
                return _voided_result(session)
            if session.payment_intent is None:
                raise unknown_status("session", session.status)
            intent_id = session.payment_intent  # the customer completed the session first
        call = self._api.v1.payment_intents.cancel_async(intent_id, {"expand": ["latest_charge"]})
        return Succeeded(await self._charge(await send_write(call, Intent)))

    async def _expire(self, session_id: str) -> CheckoutSession:
        """Expire a session and return it. Its status is `complete` if the customer paid just in time."""
        try:
            return await send_write(self._api.v1.checkout.sessions.expire_async(session_id), CheckoutSession)
        except ProviderRefused as error:
            if error.is_retryable or (session := await self._session(session_id)).status == "open":
                raise
            return session

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result:
        call = self._api.v1.refunds.create_async(
            {"payment_intent": request.charge, "amount": request.amount, "metadata": {self._key_field: request.key}},
            {"idempotency_key": request.key},
        )
        return await self._refund_result(await send_write(call, StripeRefund), request.charge)

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        try:
            return await self._find(lookup)
        except ApiError as failure:
            # After the switch to a live key, test payments are out of reach, and never held real money. Any other
            # missing payment stays unknown, because it may be a real one that reappears once the key is corrected.
            if failure.is_missing_test_object:
                detail = "The payment was made in test mode"
                return Declined(DeclineCode.OTHER, detail, lookup.charge, is_test=self._reports_tests)
            raise

    async def _find(self, lookup: Lookup) -> Result | None:
        operation = parts_of_key(lookup.key)[2]
        if operation is Operation.REFUND:
            return await self._find_refund(lookup)
        if not (intent_id := lookup.charge or await self._sessions.find(lookup)):
            return None
        if _is_session(intent_id):
            session = await self._session(intent_id)
            if operation is Operation.AUTHORISE:
                return await self._session_result(session)
            if operation is Operation.VOID and session.status == "expired":
                return _voided_result(session)
            if session.payment_intent is None:
                return None
            intent_id = session.payment_intent
        intent = await self._intent(intent_id)
        if operation is Operation.AUTHORISE:
            return await self._intent_result(intent)
        is_done = intent.status == "canceled" if operation is Operation.VOID else intent.amount_received > 0
        return Succeeded(await self._charge(intent)) if is_done else None

    async def _find_refund(self, lookup: Lookup) -> Result | None:
        if lookup.refund:
            refund = await send_read(self._api.v1.refunds.retrieve_async(lookup.refund), StripeRefund)
            return await self._refund_result(refund, lookup.charge)
        refunds = await self._list_refunds(lookup.charge)
        match = next((refund for refund in refunds if refund.key(self._key_field) == lookup.key), None)
        return None if match is None else await self._refund_result(match, lookup.charge)

    # --- webhooks -----------------------------------------------------------------------------------------------------

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        header = headers.get("Stripe-Signature", "")
        if not any(_is_signed(body, header, secret) for secret in current_value(self._secrets)):
            raise InvalidWebhook("signature_invalid", "The webhook has no valid Stripe signature")
        # Check the timestamp here, because the SDK would use its own clock and accept any future time. The signature
        # that it verified covers the first `t`.
        signed_at = int(next(part for part in header.split(",") if part.startswith("t=")).split("=")[1])
        if abs(now_s - signed_at) > _WEBHOOK_AGE_MAX_S:
            raise InvalidWebhook(
                "timestamp_invalid", f"The webhook timestamp is off by more than {_WEBHOOK_AGE_MAX_S} s"
            )
        try:
            event = decode(body, Event)
        except ProviderUnknown as error:
            raise InvalidWebhook("body_invalid", error.detail) from None
        return Webhook(await self._convert_event(event))

    async def changes(self, since_ms: int, after: str = "") -> ChangesPage:
        kinds = [kind for kind, news in EVENTS.items() if news is News.CHANGE]
        list_method = self._api.v1.events.list_async
        since = {"gte": since_ms // 1000}
        page = await fetch_page(list_method, Page[Event], after, types=kinds, created=since)
        return ChangesPage(
            tuple([converted for event in page.data for converted in await self._convert_event(event)]), page.after
        )

    async def _convert_event(self, event: Event) -> tuple[WebhookEvent, ...]:
        if event.type not in EVENTS:
            return ()
        subject = event.data.object
        key = subject.key(self._key_field)
        if not key and subject.payment_intent:  # a dispute, a warning, or a refund from Stripe's dashboard
            key = (await self._intent(subject.payment_intent)).key(self._key_field)
        if not key:
            return ()
        charge_id = subject.payment_intent or subject.id
        news = EVENTS[event.type]
        return (WebhookEvent(event.id, event.type, key, charge_id, event.created * 1000, news, event.warning),)

    # --- lists for the auditor ----------------------------------------------------------------------------------------

    async def charges(self, after: str = "") -> list[ChargeEntry]:
        list_method = self._api.v1.payment_intents.list_async
        async with aclosing(iter_pages(list_method, Page[Intent], after, expand=["data.latest_charge"])) as pages:
            async for page in pages:
                if entries := [
                    ChargeEntry(intent.key(self._key_field), await self._charge(intent))
                    for intent in page
                    if intent.was_authorised
                ]:
                    return entries
        return []

    async def refunds(self, after: str = "") -> list[RefundEntry]:
        page = await fetch_page(self._api.v1.refunds.list_async, Page[StripeRefund], after)
        return [
            RefundEntry(
                refund.id,
                refund.key(self._key_field),
                refund.payment_intent or "",
                refund.amount,
                refund.currency.upper(),
                refund.state,
            )
            for refund in page.data
        ]

    # --- for `check-provider` -----------------------------------------------------------------------------------------

    def for_checks(self, session: aiohttp.ClientSession) -> StripeProvider:
        """Return an adapter for the same account, whose payments the shop and the auditor ignore.

        It never reloads its key, so that tests which start with a test key cannot continue with a live one.
        """
        api_key = current_value(self._api_key)
        return StripeProvider(
            session,
            api_key,
            self._secrets,
            url=self._url,
            timeout_s=self._timeout_s,
            method=replace(self.method, is_test=_is_test_key(api_key)),
            key_field=_CHECK_KEY_FIELD,
        )

    def list_readers(self) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return a function for each list that the shop needs, which reads a page or raises `ProviderUnknown`."""
        api = self._api.v1
        return {
            "Checkout Sessions": lambda: fetch_page(api.checkout.sessions.list_async, Page[CheckoutSession], ""),
            "PaymentIntents": lambda: fetch_page(
                api.payment_intents.list_async, Page[Intent], "", expand=["data.latest_charge"]
            ),
            "refunds": self.refunds,
            "disputes": lambda: fetch_page(api.disputes.list_async, Page[Dispute], ""),
            "events": lambda: fetch_page(api.events.list_async, Page[Event], "", types=list(EVENTS)),
        }

    async def webhook_endpoints(self) -> list[WebhookEndpoint]:
        """Return the account's webhooks. Raises `ProviderUnknown`."""
        pages = iter_pages(self._api.v1.webhook_endpoints.list_async, Page[WebhookEndpoint])
        return [endpoint async for page in pages for endpoint in page]

    async def pending_webhooks(self, session_id: str) -> int | None:
        """Return how many webhooks have yet to accept the event for a session that has just expired.

        Returns None if the event is not listed yet. Raises `ProviderUnknown`.
        """
        list_method = self._api.v1.events.list_async
        page = await fetch_page(list_method, Page[EventDelivery], "", types=["checkout.session.expired"])
        return next((event.pending_webhooks for event in page.data if event.data.object.id == session_id), None)

    # --- from Stripe's objects to results -----------------------------------------------------------------------------

    async def _session(self, session_id: str) -> CheckoutSession:
        return await send_read(self._api.v1.checkout.sessions.retrieve_async(session_id), CheckoutSession)

    async def _intent(self, intent_id: str) -> Intent:
        call = self._api.v1.payment_intents.retrieve_async(intent_id, {"expand": ["latest_charge"]})
        return await send_read(call, Intent)

    async def _list_refunds(self, intent_id: str) -> list[StripeRefund]:
        pages = iter_pages(self._api.v1.refunds.list_async, Page[StripeRefund], payment_intent=intent_id)
        return [refund async for page in pages for refund in page]

    async def _session_result(self, session: CheckoutSession) -> Result:
        if session.status == "open" and session.url:  # even after a decline, since the customer can try another card
            return RequiresAction(session.id, session.url)
        if session.status == "expired":
            return Declined(DeclineCode.VOIDED, "expired", session.id)
        if session.status == "complete" and session.payment_intent:
            return await self._intent_result(await self._intent(session.payment_intent))
        raise unknown_status("session", session.status)

    async def _intent_result(self, intent: Intent) -> Result:
        if intent.was_authorised:
            return Succeeded(await self._charge(intent))
        if intent.status in ("processing", "requires_action", "requires_confirmation"):  # such as a direct debit
            return Pending(intent.id)
        if intent.status in ("canceled", "requires_payment_method"):
            code = DeclineCode.VOIDED if intent.status == "canceled" else DeclineCode.OTHER
            return Declined(code, intent.status, intent.id)
        raise unknown_status("intent", intent.status)

    async def _refund_result(self, refund: StripeRefund, intent_id: str) -> Result:
        if refund.state == "succeeded":
            return Succeeded(await self._charge(await self._intent(intent_id)), refund.id, refund.amount)
        if refund.state == "pending":
            return Pending(intent_id, refund.id, refund.amount)
        return Declined(DeclineCode.REFUND_FAILED, refund.status, intent_id)

    async def _charge(self, intent: Intent) -> Charge:
        refunded = disputed = lost = 0
        if intent.latest_charge is not None and intent.amount_received:
            if intent.latest_charge.amount_refunded:  # Stripe does not document whether this includes failed refunds
                refunded = sum(
                    refund.amount for refund in await self._list_refunds(intent.id) if refund.state != "failed"
                )
            if intent.latest_charge.disputed:
                pages = iter_pages(self._api.v1.disputes.list_async, Page[Dispute], payment_intent=intent.id)
                disputes = [dispute async for page in pages for dispute in page]
                disputed = sum(dispute.charged_back for dispute in disputes)
                lost = sum(dispute.charged_back for dispute in disputes if dispute.status not in OPEN_DISPUTE_STATES)
        try:
            return Charge(
                intent.id,
                intent.currency.upper(),
                intent.amount if intent.was_authorised else 0,
                intent.amount_received,
                refunded,
                is_voided=intent.status == "canceled",
                charged_back=min(disputed, intent.amount_received),  # exchange rates can make a dispute larger
                lost=min(lost, intent.amount_received),
                is_risky=intent.is_risky,
                is_test=self._reports_tests and not intent.livemode,
            )
        except ValueError as error:
            raise ProviderUnknown("answer_invalid", str(error)) from None


def _is_test_key(api_key: str) -> bool:
    return api_key.startswith(("sk_test_", "rk_test_"))


def _is_session(charge_id: str) -> bool:
    return charge_id.startswith("cs_")


def _voided_result(session: CheckoutSession) -> Succeeded:
    return Succeeded(Charge(session.id, "", 0, 0, 0, is_voided=True))


def _is_signed(body: bytes, header: str, secret: str) -> bool:
    with suppress(stripe.SignatureVerificationError, UnicodeError):
        return header.isascii() and bool(stripe.WebhookSignature.verify_header(body.decode(), header, secret))
    return False


def open_stripe(session: aiohttp.ClientSession) -> StripeProvider:
    """Create the adapter from the STRIPE_* environment variables. Raises `kvstore.StartupError`."""
    api_key = _load_secret("STRIPE_API_KEY", r"[sr]k_\w+", "your Stripe secret key, sk_… or rk_…")
    secrets = _load_secret(
        "STRIPE_WEBHOOK_SECRETS", r"whsec_\S+(\s+whsec_\S+)*", "your webhook signing secret, whsec_…"
    )
    if is_test := _is_test_key(api_key()):
        log.warning("STRIPE_API_KEY is a test key: anyone can pay with a test card, and no money is collected")
    rate = read_env("STRIPE_CALLS_PER_S") or str(_TEST_CALLS_PER_S if is_test else STRIPE.calls_per_s)
    if not re.fullmatch(r"[1-9][0-9]{0,4}", rate):
        raise kvstore.StartupError(f"STRIPE_CALLS_PER_S must be a whole number from 1 to 99999, not {rate!r}")
    title = read_env("STRIPE_TITLE").strip() or STRIPE.title
    if len(title) > _TITLE_CHARS_MAX or not title.isprintable():
        raise kvstore.StartupError(f"STRIPE_TITLE must be one line of at most {_TITLE_CHARS_MAX} characters")
    method = replace(STRIPE, title=title, calls_per_s=int(rate), is_test=is_test)
    # A worker without SHOP_URL cannot tell, and most of them belong to a public shop.
    is_public = not read_env("SHOP_URL") or has_public_url(storefront_urls_in_environment())
    return StripeProvider(session, api_key, lambda: secrets().split(), method=method, reports_tests=is_public)


def _load_secret(name: str, pattern: str, description: str) -> Callable[[], str]:
    def validate(text: str) -> str:
        if not re.fullmatch(pattern, text.strip(), re.ASCII):
            raise kvstore.StartupError(f"The stripe provider requires {name}: set it to {description}")
        return text.strip()

    if not secret_file(name).exists():  # require the variable, or a random secret would be generated
        validate(read_env(name))
    return reloading_secret(name, validate)
