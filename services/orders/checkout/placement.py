"""Places an order in one transaction. With cached products and no cart, a card order needs no other store request.

`OrderPlacement._prepare` builds it in four steps: load, price, check, and build the transaction. If a comparison fails,
`IdempotentRequest.run` calls it again. It also records the response, even a rejection, and replays it to a retry.

The transaction commits only if these conditions hold (its *comparisons*):

- the idempotency key and the order id are unused, and so is a guest's cart id (`guest_carts.py`);
- the customer's account is not erased, since this process may not know yet that the session is revoked;
- the customer's email address is not blocked. If it is, the order is placed on hold (`blocked_customers.py`);
- each SKU's `Item`, the price tables and the coupons are unchanged. These are cached, and if the cache was stale they
  are reloaded and the order is priced again;
- the customer has placed no other order in the meantime, if a product has a `customer_limit`;
- for a limited release instead, the buyer's place and mailbox are unchanged (`limited_releases/`);
- the cart is unchanged, if the order is placed from one.

It writes:

- `Add(on_hand, -quantity, min=0)` for each stock-tracked product, so insufficient stock aborts the transaction;
- `Add(reserved, +quantity)` for each, unless the order is free or includes an online payment (`records/stock.py`);
- the long-reservation counters, for a bank transfer or cash on delivery. If one would exceed its limit, the order is
  retried without a reservation, which checks the stock but does not claim it (`unpaid_budget.py`);
- `Add(uses, 1, max=limit)` for the coupon, if any, even without a reservation;
- `Add(bought, quantity, max=limit)` for a limited release, the buyer's mailbox, and the deletion of their place;
- the order, its address and index entries, and either its expiry job or its payment and payment job;
- the cart's new state and the idempotency record. On a retry, the response is rebuilt from the order.

A free order has no payment or job: it is confirmed immediately, and its stock is allocated.

Stock and coupon counters are updated with atomic `Add` and never compared. If two customers concurrently order one mug
each and two are on hand, both transactions commit without a conflict. If only one is on hand, the second customer gets
`insufficient_stock`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, ClassVar, Final

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import asdict, replace

import kvstore
from services.contracts.addresses import AddressInput, PostalAddress, validate_address
from services.contracts.catalogue.products import EXAMPLE_SKU, ITEM_NAME_CHARS_MAX
from services.contracts.currencies import format_amount
from services.contracts.email_addresses import EMAIL_BYTES_MAX, EMAIL_SCHEMA, clean_email
from services.contracts.metadata import Metadata, merge_metadata
from services.contracts.order_inputs import LineItemInput, PaymentInput
from services.contracts.orders import LINES_MAX, NOTE_CHARS_MAX, SHORT_ORDER_LINES_MAX, HoldReason, is_guest
from services.contracts.states import ORDER, OrderEvent
from services.orders.catalogue.catalogue import Catalogue, StoredItem
from services.orders.catalogue.limits import Limits
from services.orders.checkout.carts import CartLine, StoredCart, cart_operations, check_active, mark_ordered, read_cart
from services.orders.checkout.customer_limit import CustomerLimits
from services.orders.checkout.guest_carts import GuestCart
from services.orders.checkout.order_size import check_order_size
from services.orders.checkout.unpaid_budget import reservation_for, reservation_limits
from services.orders.fulfilment.blocked_customers import block_keys
from services.orders.limited_releases.eligibility import (
    LimitedReleases,
    check_started,
    limit_exceeded,
    limited_pay_within_ms,
    limited_release_of,
)
from services.orders.order.contacts import token_version, uses_verified_email
from services.orders.order.writes import new_order_writes
from services.orders.prices.pricing import Code, MethodId, Pricing, Shopper
from services.orders.prices.tables_and_coupons import Terms, coupon_exhausted, coupon_needs_online_payment
from services.orders.providers.methods import PaymentMethods
from services.orders.records.limited_releases import BOUGHT
from services.orders.records.orders import (
    PLACED_SEQ,
    TOTAL_MAX,
    Attention,
    CouponClaim,
    Order,
    OrderLine,
    Payment,
    Reservation,
    ShipTo,
    StockHeld,
    decode_order,
    order_key,
)
from services.orders.records.prices import redeem_coupon
from services.orders.records.products import Currency, Item, reserved_key
from services.orders.records.restores import read_seen_restore
from services.orders.records.stock import alert_if_reserved
from services.orders.records.texts import with_metadata
from services.orders.records.unpaid_counts import ReservationLimitExceeded, coupon_count_key, coupon_share
from services.orders.records.unreserved import waiting_entry, waiting_key
from services.orders.rules.bodies import placed_body
from services.orders.rules.payment_rules import new_payment
from services.shared.auth.tokens import Caller
from services.shared.http.bodies import MULTILINE, Name, RequestBody
from services.shared.language import shop_language_tag
from services.shared.problems import FieldError, Problem, field_problem
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import ID_MAX, Id, IdGenerator, now_ms, order_number
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, erased_key, personal_data
from services.shared.store.records import encode
from services.shared.store.sessions import session_ended
from services.shared.telemetry import tracing

_INITIAL_STATE: Final = ORDER.next(None, OrderEvent.PLACE)


class OrderLineInput(LineItemInput, frozen=True):
    """A line of an order to place."""

    name: Annotated[
        str,
        Meta(
            max_length=ITEM_NAME_CHARS_MAX,
            description="The product name that the customer saw. The order is rejected if the product has since been "
            "renamed.",
        ),
    ] = ""


_Language = Annotated[
    str,
    Meta(
        pattern=r"\A[a-z]{2,3}([-_][A-Za-z0-9]{2,8}){0,2}\Z",
        description="Defaults to the shop's language.",
        examples=["en"],
    ),
]


class ContactInput(RequestBody, frozen=True):
    """The recipient and language of the order's emails. `name` is the buyer's name, which staff can search for."""

    email: Annotated[
        str, Meta(max_length=EMAIL_BYTES_MAX, examples=["ada@example.com"], extra_json_schema=EMAIL_SCHEMA)
    ]
    language: _Language | UnsetType = UNSET
    name: Name | None = None


class OrderInput(RequestBody, frozen=True):
    """An order to place. Send either `lines` or `cart_id`. Lines for the same product are merged. Send `cart_version`,
    `expected_total` and `expected_currency` as the customer saw them, so that the order is rejected if the cart or the
    total has changed. Include `payment` to start paying in the same request.

    Tax and shipping depend on the country in `ship_to`, which defaults to the shop's country. `shipping_method`
    defaults to the cheapest delivery option, never a pickup. `contact`, `bill_to` and `note` require `ship_to`. No
    emails are sent without `contact`. `note` is the customer's note to the shop, and is printed on the packing slip.

    With `if_reserved`, a bank transfer or cash on delivery order is rejected instead of being accepted without a
    reservation. Send it unless you have warned the customer (see `can_be_reserved` in a quote).
    """

    bytes_max: ClassVar[int] = SHORT_ORDER_LINES_MAX * 2048  # the longest SKU and name take 1,640 bytes of UTF-8
    schema_extra: ClassVar[dict[str, Any]] = {
        "oneOf": [{"required": ["lines"]}, {"required": ["cart_id"]}],
        "dependentRequired": {"cart_version": ["cart_id"]}
        | {field: ["ship_to"] for field in ("contact", "bill_to", "note")},
        "examples": [{"lines": [{"sku": EXAMPLE_SKU, "quantity": 1}]}],
    }

    lines: Annotated[tuple[OrderLineInput, ...], Meta(min_length=1, max_length=LINES_MAX)] | UnsetType = UNSET
    cart_id: Id | UnsetType = UNSET
    cart_version: Annotated[int, Meta(ge=1, le=ID_MAX)] | UnsetType = UNSET
    ship_to: AddressInput | UnsetType = UNSET
    expected_total: Annotated[int, Meta(ge=0, le=TOTAL_MAX)] | UnsetType = UNSET
    expected_currency: Currency | UnsetType = UNSET
    payment: PaymentInput | UnsetType = UNSET
    coupon: Code | UnsetType = UNSET
    contact: ContactInput | UnsetType = UNSET
    bill_to: AddressInput | UnsetType = UNSET
    note: Annotated[str, Meta(max_length=NOTE_CHARS_MAX, pattern=MULTILINE)] | UnsetType = UNSET
    metadata: Metadata | UnsetType = UNSET
    shipping_method: MethodId | UnsetType = UNSET
    if_reserved: bool | UnsetType = UNSET


class GuestOrderInput(OrderInput, frozen=True):
    """A guest order. Requires `lines`, `ship_to` and `contact`, and cannot refer to a stored cart."""

    schema_extra: ClassVar[dict[str, Any]] = {
        "required": ["lines", "ship_to", "contact"],
        "not": {"anyOf": [{"required": ["cart_id"]}, {"required": ["cart_version"]}]},
        "examples": [
            {
                "lines": [{"sku": EXAMPLE_SKU, "quantity": 1}],
                "ship_to": {"name": "Ada", "line1": "Ring 1", "postal_code": "89073", "city": "Ulm", "country": "DE"},
                "contact": {"email": "ada@example.com"},
            }
        ],
    }

    lines: Annotated[tuple[OrderLineInput, ...], Meta(min_length=1, max_length=SHORT_ORDER_LINES_MAX)] | UnsetType = (
        UNSET
    )

    def require_contact(self) -> ContactInput:
        """Return the contact. Raises `Problem` `invalid_body` if `lines` or `contact` is missing."""
        if self.lines is UNSET:
            raise field_problem("/lines", "missing", "Guests have no stored cart: send lines instead")
        if self.contact is UNSET:
            raise field_problem("/contact", "missing", "Guests must provide an email address to receive the order link")
        return self.contact


class RequestedLines(Struct, frozen=True):
    lines: Sequence[OrderLineInput | CartLine]
    cart: StoredCart | None = None

    @property
    def skus(self) -> list[str]:
        return sorted({line.sku for line in self.lines})

    def pointer(self, position: int, field: str) -> str:
        """Return the JSON pointer for an error in the line at `position`."""
        return "/cart_id" if self.cart is not None else f"/lines/{position}/{field}"


class _Request(Struct, frozen=True, kw_only=True):
    """A validated request, which is the same in every attempt."""

    body: OrderInput
    buyer: Shopper
    caller: Caller | None
    response_key: bytes
    ship_to: ShipTo | None
    is_proved: bool  # the email address is verified, or the shop sends no emails
    block_keys: list[bytes]  # one of these exists if the customer is blocked
    cached_terms: Terms
    guest_cart: GuestCart | None = None


class _Loaded(Struct, frozen=True):
    """The records that an attempt prices, and that its transaction compares."""

    requested: RequestedLines
    products: list[StoredItem]  # sorted by SKU, like the order's lines
    terms: Terms


class _Checked(Struct, frozen=True):
    """An order after the checks, and what its transaction must enforce so that their results still hold."""

    order: Order
    comparisons: list[kvstore.Compare]
    reservation_limits: dict[bytes, int]  # the maximum of each counter, by key


class _InsufficientStock(Problem):
    """`units` are the whole order's quantities by SKU, because the store reports only the first shortage."""

    def __init__(self, line: OrderLine, requested: RequestedLines, units: Mapping[str, int]) -> None:
        detail = f"Not enough stock of {{}}: {line.quantity} requested"
        problem = _line_problem("insufficient_stock", detail, {line.sku}, requested, "quantity")
        super().__init__(problem.code, problem.detail, errors=problem.errors)
        self.units = units


class OrderPlacement:
    def __init__(
        self,
        store: kvstore.Client,
        catalogue: Catalogue,
        pricing: Pricing,
        pay_within_ms: int,
        limits: Limits,
        methods: PaymentMethods,
        limited_releases: LimitedReleases,
        *,
        has_emails: bool = False,
    ) -> None:
        self._store = store
        self._personal = personal_data(store, Service.ORDERS)
        self._catalogue = catalogue
        self._pricing = pricing
        self._pay_within_ms = pay_within_ms
        self._limits = limits
        self._methods = methods
        self._limited_releases = limited_releases
        self._has_emails = has_emails
        self._customer_limits = CustomerLimits(store, methods)
        self._ids = IdGenerator()

    async def place(
        self,
        command: IdempotentRequest,
        buyer: Shopper,
        body: OrderInput,
        caller: Caller | None,
        guest_cart: GuestCart | None = None,
    ) -> Response:
        """Place an order. `caller` is None for a guest.

        Raises `Problem`: `invalid_body`, `not_found`, `cart_ordered`, `cart_changed`, `cart_empty`,
        `unknown_product`, `product_unavailable`, `product_changed`, `too_many_pieces`, `unpaid_limit`,
        `insufficient_stock`, `mixed_currencies`, `total_too_large`, `total_changed`, `idempotency_key_reused`,
        `contended`, `invalid_token`, `unusable_value`, `too_many_releases`, `not_reservable`,
        `coupon_needs_online_payment`, and those of `Pricing.terms`, `Terms.price`, `check_order_size` and
        `LimitedReleases.use_place`."""
        try:
            request = await self._validate(body, buyer, caller, command.key)
        except Problem as problem:
            # `coupon_throttled` advises ordering without the coupon, which would duplicate an order that was placed.
            if problem.retryable and (response := await command.stored_response(self._store, self._original_response)):
                return response
            raise
        request = replace(request, guest_cart=guest_cart)
        try:
            with suppress(ReservationLimitExceeded):
                prepare = partial(self._prepare, request, may_reserve=True)
                return await command.run(self._store, prepare, self._original_response)
            # Reserving would exceed the budget for unpaid stock, so accept the order without it.
            prepare = partial(self._prepare, request, may_reserve=False)
            return await command.run(self._store, prepare, self._original_response)
        except _InsufficientStock as problem:
            await alert_if_reserved(self._store, problem.units)
            raise
        except Problem as problem:
            is_early = problem.code == "release_not_started"  # staff may have postponed it after this order was placed
            if is_early and (response := await command.stored_response(self._store, self._original_response)):
                return response
            raise

    async def _prepare(
        self, request: _Request, conflict_reads: Sequence[kvstore.RangeResult], *, may_reserve: bool
    ) -> Attempt:
        """Build one attempt. After a failed comparison, `conflict_reads` contains the read of the erasure marker."""
        after_conflict = bool(conflict_reads)
        if after_conflict and conflict_reads[0].records:
            raise session_ended()
        if not after_conflict:
            with suppress(Problem):  # the cache may be stale, so only current records can reject the order
                loaded = await self._load_cached(request)
                return await self._prepare_from(request, loaded, after_conflict=False, may_reserve=may_reserve)
        loaded = await self._load_current(request)
        return await self._prepare_from(request, loaded, after_conflict=after_conflict, may_reserve=may_reserve)

    async def _prepare_from(
        self, request: _Request, loaded: _Loaded, *, after_conflict: bool, may_reserve: bool
    ) -> Attempt:
        order, payment = self._price(request, loaded)
        check_order_size(order)
        checked = await self._check(
            request, loaded, order, payment, after_conflict=after_conflict, may_reserve=may_reserve
        )
        return await self._build_transaction(request, loaded, checked, payment)

    async def _validate(self, body: OrderInput, buyer: Shopper, caller: Caller | None, response_key: bytes) -> _Request:
        if (body.lines is UNSET) is (body.cart_id is UNSET):
            raise field_problem("", "invalid_value", "Send either lines or a cart_id")
        if body.cart_id is UNSET and body.cart_version is not UNSET:
            raise field_problem("/cart_version", "invalid_value", "cart_version requires cart_id")
        ship_to = _build_ship_to(body)
        return _Request(
            body=body,
            buyer=buyer,
            caller=caller,
            response_key=response_key,
            ship_to=ship_to,
            is_proved=not self._has_emails or uses_verified_email(caller, ship_to),
            # This also counts a wrong coupon code against the buyer's limit, so it runs only once.
            cached_terms=await self._pricing.terms(body.coupon or "", buyer, may_be_stale=True),
            block_keys=await block_keys(self._store, ship_to, "" if caller is None else caller.mailbox),
        )

    async def _original_response(self, order_id: int, expires_ms: int) -> bytes:
        """Rebuild the original response body for a retried request."""
        record = await self._store.get(order_key(order_id))
        assert record is not None, "expected an order for the idempotency record"
        order = decode_order(record.value)
        if is_guest(order.user_id) and token_version(order, await read_seen_restore(self._store)):
            order = replace(order, metadata={})  # it may have changed since the link was revoked
        return placed_body(order, expires_ms)

    # --- 1. load ------------------------------------------------------------------------------------------------------

    async def _load_cached(self, request: _Request) -> _Loaded:
        """Read the cart, if any, and only those products that are not cached."""
        requested = await self._requested_lines(request.body, request.buyer.user_id)
        if uncached_skus := [sku for sku in requested.skus if self._catalogue.cached(sku) is None]:
            await self._catalogue.load(uncached_skus)
        return _Loaded(requested, self._cached_products(requested), request.cached_terms)

    async def _load_current(self, request: _Request) -> _Loaded:
        """Load the current records, which also refreshes the caches."""
        body = request.body
        if body.lines is not UNSET:
            body = replace(body, lines=await self._with_canonical_skus(body.lines))
        requested = await self._requested_lines(body, request.buyer.user_id)
        terms = await self._pricing.read(request.cached_terms.code, request.buyer.user_id)
        await self._catalogue.load(requested.skus)
        return _Loaded(requested, self._cached_products(requested), terms)

    async def _with_canonical_skus(self, lines: tuple[OrderLineInput, ...]) -> tuple[OrderLineInput, ...]:
        """Correct the letter case of SKUs, such as `MUG` for `mug`."""
        skus = await self._catalogue.canonical_skus([line.sku for line in lines])
        return tuple(replace(line, sku=sku) for line, sku in zip(lines, skus, strict=True))

    async def _requested_lines(self, body: OrderInput, user_id: int) -> RequestedLines:
        if body.lines is not UNSET:
            return RequestedLines(body.lines)
        assert body.cart_id is not UNSET
        stored = await read_cart(self._store, user_id, body.cart_id)
        cart = stored.cart
        check_active(cart)
        # Ordering incremented the version. If that order expired or was cancelled, accept the previous version too.
        if body.cart_version not in (UNSET, cart.version, cart.version - stored.was_ordered):
            detail = f"The cart has changed and is now at version {cart.version}"
            raise field_problem("/cart_version", "cart_changed", detail, problem="cart_changed")
        if not cart.lines:
            raise field_problem("/cart_id", "cart_empty", "Add an item to the cart first", problem="cart_empty")
        return RequestedLines(cart.lines, stored)

    def _cached_products(self, requested: RequestedLines) -> list[StoredItem]:
        skus = requested.skus
        products = [stored for sku in skus if (stored := self._catalogue.cached(sku)) is not None]
        if len(products) < len(skus):
            unknown_skus = set(skus) - {stored.item.sku for stored in products}
            raise _line_problem("unknown_product", "Product {} does not exist", unknown_skus, requested)
        return products

    # --- 2. price -----------------------------------------------------------------------------------------------------

    def _price(self, request: _Request, loaded: _Loaded) -> tuple[Order, Payment | None]:
        """Return the order at the total that the customer expects, and its payment if the request includes one."""
        body = request.body
        _check_for_sale(loaded.products, loaded.requested)
        order = self._build_order(request, loaded)
        if order.quote.is_pickup and body.shipping_method is UNSET:
            detail = "These items are pickup only: send shipping_method if the customer agrees"
            raise field_problem("/shipping_method", "no_shipping_rate", detail, problem="no_shipping_rate")
        if body.metadata is not UNSET:
            order = replace(order, metadata=merge_metadata({}, body.metadata))
        if body.expected_total not in (UNSET, order.total):
            raise _total_changed(order, "expected_total")
        if body.expected_currency not in (UNSET, order.currency):
            raise _total_changed(order, "expected_currency")
        choice = body.payment
        if choice is UNSET or not order.total:
            return replace(order, reservation=Reservation.PAYING if order.total else None), None
        method = self._methods.select(choice.provider, choice.token, choice.capture, choice.return_url, "/payment")
        order = replace(order, reservation=reservation_for(method.flow))
        payment = new_payment(order, order.created_ms, method, choice.token, choice.capture, choice.return_url or "")
        if request.buyer.network:
            payment = replace(payment, network=request.buyer.network)
        return order, payment

    def _goods(self, loaded: _Loaded, currency: str) -> list[tuple[Item, int]]:
        """Return each product with its total quantity. Raises `Problem`: `mixed_currencies`, `too_many_pieces`."""
        requested = loaded.requested
        cart = requested.cart
        quantities: dict[str, int] = {}
        for line in requested.lines:
            quantities[line.sku] = quantities.get(line.sku, 0) + line.quantity
        goods: list[tuple[Item, int]] = []
        for stored in loaded.products:
            product = stored.item
            if product.currency != currency:
                detail = f"The order is in {currency}, but {product.sku} is sold in {product.currency}"
                raise Problem("mixed_currencies", detail if cart is None else f"{detail} now: use a separate cart")
            quantity = quantities[product.sku]
            limit = self._limits.max_quantity(product.customer_limit, is_strict=loaded.terms.tables.policy.is_strict)
            if quantity > limit:
                detail = f"An order can contain at most {limit} units of {{}}"
                raise _line_problem("too_many_pieces", detail, {product.sku}, requested, "quantity")
            goods.append((product, quantity))
        return goods

    def _build_order(self, request: _Request, loaded: _Loaded) -> Order:
        body = request.body
        user_id = request.buyer.user_id
        terms = loaded.terms
        cart = loaded.requested.cart
        currency = loaded.products[0].item.currency if cart is None else cart.cart.currency
        country = "" if request.ship_to is None else request.ship_to.country
        goods = self._goods(loaded, currency)
        now = now_ms()
        priced = terms.price(goods, country, now, body.shipping_method or "", has_account=not is_guest(user_id))
        total = priced.total
        lines = [
            OrderLine(
                product.sku,
                product.name,
                quantity,
                line.unit_price,
                line.total,
                discount=line.discount,
                rate=line.rate,
                tax=line.tax,
                is_counted=product.is_counted,
                needs_shipping=product.needs_shipping,
            )
            for (product, quantity), line in zip(goods, priced.lines, strict=True)
        ]
        if total > TOTAL_MAX or priced.quote.subtotal > TOTAL_MAX:
            raise Problem("total_too_large", f"The order total cannot exceed {TOTAL_MAX} minor units")
        order_id = self._ids.next()
        trace = tracing.sampled_traceparent()
        if trace:
            tracing.set_attribute("order.id", order_id)
        limited_release = limited_release_of([product for product, _ in goods])
        return Order(
            id=order_id,
            number=order_number(order_id),
            user_id=user_id,
            state=_INITIAL_STATE if total else ORDER.next(_INITIAL_STATE, OrderEvent.PAY),
            currency=currency,
            lines=tuple(lines),
            total=total,
            created_ms=now,
            expires_ms=now + (limited_pay_within_ms(self._pay_within_ms) if limited_release else self._pay_within_ms),
            updated_ms=now,
            stock=StockHeld.RESERVED if total else StockHeld.ALLOCATED,
            events=PLACED_SEQ,
            cart_id=0 if cart is None else cart.cart.id,
            trace=trace,
            quote=priced.quote,
            coupon_limit=terms.offer.coupon.customer_limit if terms.offer else 0,
            coupon_max=terms.offer.coupon.limit if terms.offer else 0,
            is_invoiced=terms.tables.policy.is_invoicing,
            is_mailed=self._has_emails and body.contact is not UNSET,
            is_proved=request.is_proved,
            limited_release=limited_release,
        )

    # --- 3. check -----------------------------------------------------------------------------------------------------

    async def _check(
        self,
        request: _Request,
        loaded: _Loaded,
        order: Order,
        payment: Payment | None,
        *,
        after_conflict: bool,
        may_reserve: bool,
    ) -> _Checked:
        """Apply the rules against abuse, which may flag the order, reject it, or leave it without a reservation."""
        comparisons: list[kvstore.Compare] = []
        if request.caller and request.caller.is_staff and (order.quote.coupon or not order.total):
            order = order.with_attention_code(Attention.OWN_ORDER)  # staff can create coupons and set prices

        if request.guest_cart is not None:
            comparisons.append(await request.guest_cart.check_active(after_conflict=after_conflict))

        # Few customers are blocked, so the markers are read only after a comparison has failed.
        if after_conflict and any(await self._store.get_many(request.block_keys)):
            order = order.with_attention_code(HoldReason.CUSTOMER_BLOCKED)
        else:
            comparisons += map(kvstore.absent, request.block_keys)

        items = [stored.item for stored in loaded.products if not stored.item.is_limited_release]
        if customer_limits := {item.sku: item.customer_limit for item in items if item.customer_limit}:
            comparisons.append(await self._customer_limits.check(order, customer_limits))

        flow = None if payment is None else payment.flow
        limits = await reservation_limits(self._store, order, flow) if may_reserve else None
        if limits is None:  # over the budget. An empty dict means no limits
            if request.body.if_reserved is True:
                raise Problem("not_reservable", "Warn the customer and order without if_reserved, or pay online")
            order = replace(order, reservation=None, is_unreserved=True, stock=StockHeld.NONE)

        if order.quote.coupon:
            order = replace(order, coupon_claim=CouponClaim.WITHIN_LIMITS)
        return _Checked(order, comparisons, (limits or {}) | coupon_share(order.quote.coupon, order.coupon_max))

    # --- 4. build the transaction -------------------------------------------------------------------------------------

    async def _build_transaction(
        self, request: _Request, loaded: _Loaded, checked: _Checked, payment: Payment | None
    ) -> Attempt:
        order = checked.order
        erasure_marker = erased_key(Service.ORDERS, order.user_id)
        compare = [
            kvstore.absent(order_key(order.id)),
            kvstore.absent(erasure_marker),
            loaded.terms.tables.unchanged,
            *checked.comparisons,
            *[stored.unchanged for stored in loaded.products],
        ]

        # `_explain_refusal` relies on the stock coming first, and the coupon second.
        writes = _take_stock(order, loaded.products)
        if order.quote.coupon:
            writes += redeem_coupon(order)
        ship_to = b"" if request.ship_to is None else await self._personal.encode(request.ship_to, SHOP)
        # `order` keeps the plaintext metadata for the response, whose body is never stored.
        encrypted = with_metadata(await self._personal.shop_key(), order, order.metadata) if order.metadata else order
        writes += new_order_writes(encrypted, ship_to, payment, checked.reservation_limits)
        if order.reservation is Reservation.LONG or (order.reservation and payment is None):
            writes += [kvstore.Add(reserved_key(sku), units) for sku, units in order.units.items()]
        if order.is_unreserved:
            writes.append(kvstore.Put(waiting_key(order.id), encode(waiting_entry(order))))

        if order.limited_release is not None:
            unchanged, limited_writes = await self._limited_releases.use_place(
                request.caller, order, request.response_key
            )
            compare += unchanged
            writes += limited_writes

        if (cart := loaded.requested.cart) is not None:
            compare.append(cart.unchanged)
            writes += cart_operations(mark_ordered(cart, order.id))
        if request.guest_cart is not None and request.caller is None:  # the id must never open an account's order
            writes.append(request.guest_cart.mark_ordered(order.id))

        body = placed_body(order, order.expires_ms)
        response = Response(201, body, f"/v1/orders/{order.id}", body_arguments=(order.id, order.expires_ms))
        on_refused = partial(_explain_refusal, writes, loaded.requested, checked)
        return Attempt(response, compare, writes, reads=[kvstore.Range(erasure_marker)], on_refused=on_refused)


def _take_stock(order: Order, products: Sequence[StoredItem]) -> list[kvstore.Operation]:
    """Return an `Add` for each stock-tracked line. For an unreserved order, it only checks that the units exist."""
    return [
        kvstore.Add(stored.on_hand_key, 0, min=line.quantity)
        if order.is_unreserved
        else kvstore.Add(stored.on_hand_key, -line.quantity, min=0)
        for stored, line in zip(products, order.lines, strict=True)
        if line.is_counted
    ]


def _explain_refusal(
    writes: Sequence[kvstore.Operation], requested: RequestedLines, checked: _Checked, error: kvstore.Refused
) -> Problem:
    """Return the problem for the `Add` that exceeded its bound. Raises `ReservationLimitExceeded`, or other errors."""
    if error.code != "out_of_range":
        raise error
    position = error.operation[0]
    add = writes[position]
    if isinstance(add, kvstore.Add) and add.key == coupon_count_key(checked.order.quote.coupon):
        return coupon_needs_online_payment()
    if isinstance(add, kvstore.Add) and add.key in checked.reservation_limits:
        raise ReservationLimitExceeded
    if isinstance(add, kvstore.Add) and add.key.startswith(BOUGHT) and checked.order.limited_release:
        return limit_exceeded(checked.order.limited_release)
    tracked_lines = [line for line in checked.order.lines if line.is_counted]
    if position < len(tracked_lines):
        return _InsufficientStock(tracked_lines[position], requested, checked.order.units)
    return coupon_exhausted(by_customer=position > len(tracked_lines))


def _build_ship_to(body: OrderInput) -> ShipTo | None:
    contact = body.contact
    bill_to = None
    if body.ship_to is UNSET:
        if contact is not UNSET or body.bill_to is not UNSET or body.note is not UNSET:
            raise field_problem("/ship_to", "missing", "ship_to is required with contact, bill_to or note")
        return None
    ship_to = asdict(validate_address(body.ship_to, "/ship_to"))
    if body.note is not UNSET:
        ship_to["note"] = body.note.strip()
    if body.bill_to is not UNSET:
        bill_to = PostalAddress(**asdict(validate_address(body.bill_to, "/bill_to", is_for_invoice=True)))
    if contact is UNSET:
        return ShipTo(**ship_to, bill_to=bill_to)
    email = clean_email(contact.email, "/contact/email")
    language = shop_language_tag() if contact.language is UNSET else contact.language
    return ShipTo(**ship_to, email=email, language=language, bill_to=bill_to, buyer_name=contact.name or "")


def _check_for_sale(products: Sequence[StoredItem], requested: RequestedLines) -> None:
    names: dict[str, str] = {}
    for stored in products:
        if stored.item.is_active:
            names[stored.item.sku] = stored.item.name
    if len(names) < len(products):
        archived_skus = {stored.item.sku for stored in products} - names.keys()
        raise _line_problem("product_unavailable", "{} is no longer for sale", archived_skus, requested)
    for stored in products:
        check_started(stored.item.sku, stored.item.starts_at)
    renamed_skus = {line.sku for line in requested.lines if line.name and line.name != names[line.sku]}
    if renamed_skus:
        raise _line_problem("product_changed", "{} has been renamed: please review it", renamed_skus, requested)


def _total_changed(order: Order, field: str) -> Problem:
    detail = f"The total is now {format_amount(order.total, order.currency)}"
    return field_problem(f"/{field}", "total_changed", detail, problem="total_changed")


def _line_problem(code: str, detail: str, skus: set[str], requested: RequestedLines, field: str = "sku") -> Problem:
    """Return a problem that points to the lines of `skus`. `{}` in `detail` is replaced by the SKU."""
    errors = tuple(
        FieldError(requested.pointer(position, field), code, detail.format(line.sku))
        for position, line in enumerate(requested.lines)
        if line.sku in skus
    )
    return Problem(code, detail.format(min(skus)), errors=errors[:SHORT_ORDER_LINES_MAX])  # it is stored for a day
