"""One request of a browser: who sends it, what its form says, and the services that it may call."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
import unicodedata
from collections.abc import Awaitable, Mapping, Sequence
from datetime import UTC, tzinfo
from functools import partial
from typing import Any, Final, TypeVar

from aiohttp import web
from cachetools import LRUCache
from msgspec import Struct
from prometheus_client import CollectorRegistry, Counter
from yarl import URL

from services.contracts.addresses import lacks_house_number
from services.contracts.catalogue.product_lists import CategoryCount
from services.contracts.shop import KnownShop, ShopBody, ask_for_shop
from services.contracts.users import SessionBody
from services.pages.visitor.backend import Backend, Refusal, Reply, Service, ServiceName, wrong_field
from services.pages.visitor.cache import Cache, Entry, Region
from services.pages.visitor.cookie import Memory, SignedIn, is_plain_http
from services.pages.visitor.localization import Reader
from services.pages.visitor.renewals import Renewals
from services.shared.auth.tokens import Role
from services.shared.http.admission import GATE
from services.shared.http.client_addresses import HEADER as FORWARDED_FOR
from services.shared.http.client_addresses import client_address, storefront_forwarded_for, user_agent
from services.shared.http.responses import NOTES, REQUEST_ID_HEADER
from services.shared.overlay import NO_OVERLAY, Overlay
from services.shared.private_files import Reloadable

T = TypeVar("T")

# A page waits this long for a response that it can do without. An election in the store takes about half of it.
OPTIONAL_WITHIN_S: Final = 2.0
# A list or a product page is cached this long. It may show a price or a stock that is as old, but a cart never does.
SHARED_TTL_S: Final = 5
_STOCK_SKUS_MAX: Final = 10_000  # about 3 MB. A crowd wants only a few
_SETTINGS_BYTES: Final = 64 * 2**20  # the largest tree of categories has to be cached too
# An access token is replaced this long before its end. So it does not expire between the calls of one page.
_RENEW_BEFORE_S: Final = 60.0
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")  # SKUs, ids and codes. It cannot be `..`
_WHOLE_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,16}")  # ids have 16 digits
_ORDER_PATH: Final = re.compile(r"/v1/orders/([0-9]+)")
_ORDER_TOKENS_MAX: Final = 5  # each takes 120 of the 4,096 bytes of the cookie
_CHOICES: Final = (
    "address",
    "way",
    "then",
    "shipping_method",
    "quoted_shipping",
)  # their values mean nothing to people
_NOT_CARRIED_OUT: Final = ("stale_form", "no_cookie", "needs_https", "held_form", "waited_form")
SHOWN_EVENT: Final = "shown_event"  # a parameter of a stream, which the links in its pages must not inherit
ADDRESS_FIELDS: Final = ("name", "line1", "line2", "postal_code", "district", "city", "region", "country", "phone")


class TestCard(Struct, frozen=True):
    """A card of a provider for tests. `effect` says in English what happens to a payment with it."""

    token: str
    last_digits: str
    effect: str


class Site(Struct, frozen=True, kw_only=True):
    """The settings of the pages.

    - `secret`: encrypts the cookies.
    - `public_url`: the address at which browsers reach the pages. If it is empty, the request says it.
    - `zone`: the shop's time zone.
    - `console_url`: the address of `kvstore console`, or empty. Staff get a link to it.
    - `overlay`: the owner's templates, styles and translations.
    - `test_cards`: the providers that move no real money, each with the cards that the checkout offers for it.
    - `has_cache`: if it is false, each page is made from fresh data. Images are cached all the same.
    """

    users_url: str
    orders_url: str
    secret: Reloadable[str]
    public_url: str = ""
    zone: tzinfo = UTC
    console_url: str = ""
    overlay: Overlay = NO_OVERLAY
    test_cards: Mapping[str, Sequence[TestCard]] = {}
    has_cache: bool = True

    __repr__ = object.__repr__  # a template could print the secret


class Backends:
    """The part of the calls that all visits of a process share."""

    def __init__(self, site: Site, registry: CollectorRegistry) -> None:
        self.users = Backend("users", site.users_url)
        self.orders = Backend("orders", site.orders_url)
        self.renewals = Renewals()
        self.stock: LRUCache[str, tuple[int | None, float]] = LRUCache(_STOCK_SKUS_MAX)
        """By SKU: the available units in the latest priced cart, and its monotonic time."""
        self.known_shop = KnownShop(partial(ask_for_shop, site.orders_url))
        self.top_categories: list[CategoryCount] = []
        self.page_ttl_s = SHARED_TTL_S if site.has_cache else 0
        self._lookups = Counter("pages_cache_lookups", "Hits and misses.", ("cache", "result"), registry=registry)
        self.settings: Cache[Any] = self.new_cache("settings", self.page_ttl_s, _SETTINGS_BYTES)

    def new_cache(self, name: str, ttl_s: float, region_bytes: int, stale_s: float = 0) -> Cache[Any]:
        """Return a cache for values from the order service. `name` is its label in the metrics."""
        return Cache(name, ttl_s, region_bytes, stale_s, self._lookups)


class Visit:
    """One request. Templates know it as `visit`. If a form was refused, `form` still has what the visitor typed."""

    def __init__(self, request: web.Request, site: Site, backends: Backends, memory: Memory | None) -> None:
        """`memory` is None if the browser has sent no valid cookie."""
        self.request = request
        self.site = site
        self.has_cookie = memory is not None
        self.memory = memory = memory or Memory()
        self.is_anonymous = False
        """Whether this is a visitor without a cookie on a shared page. Then its forms have no token."""
        self.is_for_everybody = False
        self.has_issued_token = False
        accepted = request.headers.get("Accept-Language", "")
        self.reader = Reader(accepted, memory.language, site.zone, site.overlay, request.path)
        self.form: dict[str, str] = {}
        self.uploads: list[bytes] = []
        self.has_too_large_files = False
        self.is_form_shown = False
        """Whether the page has the form that was sent. If not, it lists what was typed."""
        self.refusal: Refusal | None = None
        self.wrong_fields: dict[str, tuple[str, str]] = {}
        """The label and the message of each field that the page has marked as wrong, by its id."""
        self.unavailable: set[ServiceName] = set()
        """The services without whose responses the page is made. It says so at its top."""
        self.known_shop = backends.known_shop
        self.top_categories = backends.top_categories
        self.stock = backends.stock
        self._renewals = backends.renewals
        self._settings = backends.settings
        self.is_stream = False
        self.shown_event = 0
        """The id of the newest event that a live page reflects, or 0 if it is unknown."""
        headers = {"User-Agent": user_agent(request), str(REQUEST_ID_HEADER): request[NOTES].request_id}
        if address := client_address(request):
            headers[FORWARDED_FOR] = storefront_forwarded_for(address, request.app[GATE].backlog_s)
        self._to_users, self._to_orders = headers, dict(headers)
        self.users = Service(backends.users, lambda _: self._to_users)
        self.orders = Service(backends.orders, self._headers_for_orders)
        self.services = (self.orders, self.users)
        self.set_user(memory.user)

    @classmethod
    def for_everybody(
        cls, request: web.Request, site: Site, backends: Backends, query: Sequence[tuple[str, str]], language: str
    ) -> Visit:
        """Return the visit for which a shared page is made. It has only the path, this query and the reader's locale.
        Its calls have no token, but still name the visitor's address."""
        notes = request[NOTES]
        caller_id, visit = notes.caller_id, cls(request, site, backends, Memory("", "", language=language))
        notes.caller_id = caller_id
        # Build it only from what the key of the cache has. A stranger's request line may also have a fragment.
        address = URL.build(path=request.rel_url.raw_path, encoded=True).with_query(query)
        visit.request = request.clone(method="GET", rel_url=address, headers={}, scheme="https", host="", remote="")
        visit.has_cookie, visit.is_anonymous, visit.is_for_everybody = False, True, True
        return visit

    async def setting(self, path: str, kind: type[T], *, is_always_cached: bool = False) -> T:
        """Return a resource of the order service that many pages need. Only a page for everybody gets it from the
        cache, unless `is_always_cached`. It must be the same for all visitors. Raises `Refusal`."""

        async def read() -> Entry[T]:
            reply = await self.orders.send("GET", path)
            return Entry(reply.decoded(kind), len(reply.body), Region.CANONICAL)

        uses_cache = self.is_for_everybody or is_always_cached
        return (await self._settings.get(path, read)) if uses_cache else (await read()).value

    @property
    def shop(self) -> ShopBody:
        """The shop's name and logo."""
        return self.known_shop.shop

    # --- the visitor --------------------------------------------------------------------------------------------------

    @property
    def user(self) -> SignedIn | None:
        return self.memory.user

    @property
    def is_staff(self) -> bool:
        return self.user is not None and self.user.role is not Role.CUSTOMER

    @property
    def is_admin(self) -> bool:
        return self.user is not None and self.user.role is Role.ADMIN

    def set_user(self, user: SignedIn | None) -> None:
        """Make the following calls with the token of this user, or without a token. A token that has expired is not
        sent, so the products can be seen while it cannot be renewed."""
        self.memory.user = user
        self.memory.was_staff |= self.is_staff
        self.request[NOTES].caller_id = user.user_id if user is not None else None
        self._to_users.pop("Authorization", None)
        self._to_orders.pop("Authorization", None)
        if user is not None and self.has_token:
            self._to_users["Authorization"] = f"Bearer {user.account_token}"
            self._to_orders["Authorization"] = f"Bearer {user.access_token}"

    def order_token(self, order_id: int | str) -> str:
        """Return the token of an order that the visitor has placed as a guest, or an empty text. Staff need none."""
        return "" if self.is_staff else self.memory.order_tokens.get(str(order_id), "")

    def keep_order_token(self, order_id: int | str, token: str) -> None:
        """Remember the token of a guest's order. The oldest one is forgotten: its link still works."""
        others = [pair for pair in self.memory.order_tokens.items() if pair[0] != str(order_id)]
        self.memory.order_tokens = dict([*others, (str(order_id), token)][-_ORDER_TOKENS_MAX:])

    def _headers_for_orders(self, path: str) -> dict[str, str]:
        order = _ORDER_PATH.match(path)
        token = self.order_token(order[1]) if order is not None else ""
        return {**self._to_orders, "Authorization": f"Bearer {token}"} if token else self._to_orders

    def take_tokens(self, granted: SessionBody) -> None:
        """Remember the tokens that the user service has granted."""
        expires_s = time.time() + granted.expires_in
        tokens = granted.access_token, granted.account_token, granted.refresh_token
        self.set_user(SignedIn(granted.user_id, granted.role, *tokens, expires_s, granted.needs_second_factor))

    def take_session(self, granted: SessionBody) -> None:
        """Go on with a new session. The forms get a new token, because somebody else may know the old one."""
        old = self.memory
        self.forget_user()
        self.memory.guest_cart, self.memory.cart_units = old.guest_cart, old.cart_units
        self.take_tokens(granted)

    def forget_user(self) -> None:
        """Forget everything about the visitor, except for the browser, its language, and whether staff use it."""
        self.memory = Memory(
            browser=self.memory.browser, language=self.memory.language, was_staff=self.memory.was_staff
        )
        self.set_user(None)

    @property
    def has_token(self) -> bool:
        """Whether the visitor is signed in, with a token that has not expired."""
        return self.user is not None and self.user.expires_s > time.time()

    @property
    def token_expires_soon(self) -> bool:
        return self.user is not None and self.user.expires_s - time.time() < _RENEW_BEFORE_S

    async def renew(self, *, is_optional: bool = False) -> bool:
        """Replace the user's tokens, and return whether there are new ones. If the session is no longer valid, forget
        the user. With `is_optional`, keep the old tokens if the user service is unavailable or slow. Raises
        `Refusal`."""
        user = self.user
        if user is None:
            return False
        within_s = OPTIONAL_WITHIN_S if is_optional else None
        try:
            granted = await self._renewals.renew(self.users, user.refresh_token, within_s)
        except Refusal as refusal:
            if refusal.status == 401:
                self.forget_user()
            elif not (is_optional and (self.has_token or refusal.status >= 500)):
                raise
            return False
        if granted is not None:
            self.take_tokens(granted)
        return granted is not None

    async def optional(self, service: Service | None, calls: Awaitable[T]) -> T | None:
        """Return the result of calls to a service. If the service is unavailable or slow, return None, and add it to
        `unavailable` unless it is None. Raises any other `Refusal`."""
        try:
            async with asyncio.timeout(OPTIONAL_WITHIN_S):
                return await calls
        except TimeoutError:
            pass
        except Refusal as refusal:
            if refusal.status < 500:
                raise
        if service is not None:
            self.unavailable.add(service.name)
        return None

    def say(self, message: str, **values: object) -> None:
        """Show a sentence at the top of the next page."""
        self.memory.notice = self.reader.text(message, **values)

    # --- the address --------------------------------------------------------------------------------------------------

    @property
    def origin(self) -> str:
        """The scheme and the host at which the browser reaches the pages."""
        return self.site.public_url or f"{self.request.scheme}://{self.request.host}"

    @property
    def is_plain_http(self) -> bool:
        """Whether the browser drops the cookies, because it does not use https."""
        return is_plain_http(self.request)

    def part(self, name: str) -> str:
        """Return a part of the path."""
        return self.request.match_info[name]

    def parameter(self, name: str) -> str:
        """Return a parameter of the address, or an empty text."""
        return self.request.query.get(name, "").strip()

    def link(self, **changes: str | None) -> str:
        """Return the address of this page with other parameters. A parameter that is empty or None is left out."""
        query = {name: value for name, value in {**self.request.query, SHOWN_EVENT: None, **changes}.items() if value}
        return own_address(str(self.request.rel_url.with_query(query)))

    # --- the form -----------------------------------------------------------------------------------------------------

    def issue_form_token(self) -> str:
        """Return the token for a form. If the browser has no cookie yet, the response sets one."""
        self.has_issued_token = True
        return self.memory.form_token

    @property
    def author(self) -> str:
        """The last hidden field of each form: the browser, and the user or 0."""
        return f"{self.memory.browser}:{self.user.user_id if self.user is not None else 0}"

    @property
    def is_others_form(self) -> bool:
        """Whether the form has something that a user has typed who is not signed in now."""
        author = self.text("author").partition(":")[2]
        return author not in ("0", self.author.partition(":")[2]) and bool(self.typed) and "held" not in self.form

    @property
    def typed(self) -> list[str]:
        """The values of the fields that the visitor has filled in, without secrets and choices."""
        names = list(self.form)
        shown = names[names.index("author") + 1 :] if "author" in names else []
        texts = (self.text(name) for name in shown if not self.is_secret(name) and name not in _CHOICES)
        return [text for text in texts if text not in ("", "on")]

    def is_secret(self, name: str) -> bool:
        """Return whether a field must never be written into a page: a password, or the code that comes with one."""
        is_password = "password" in name.partition(":")[0]  # a SKU may follow the colon
        return is_password or (name == "code" and "password" in self.form)

    @property
    def has_secret(self) -> bool:
        """Whether the form has a password or a file, so that no page can offer to send it again."""
        return bool(self.uploads) or any(map(self.is_secret, self.form))

    def shows(self, form_id: str) -> bool:
        """Note that the page has this form. Return whether it is the one that was sent."""
        is_sent = self.form.get("form") == form_id
        self.is_form_shown |= is_sent
        return is_sent

    def marks(self, field_id: str, label: str, message: str) -> str:
        """Note that the page marks a field as wrong, for the summary at its top. Return the message."""
        self.wrong_fields[field_id] = label, message
        return message

    def chosen(self, name: str) -> list[str]:
        """Return the values of a `forms.several` field: those that stay checked, and then the added ones."""
        kept = [field.partition(":")[2] for field in self.form if field.startswith(f"{name}:")]
        return list(dict.fromkeys([*kept, *self.text(name).replace(",", " ").split()]))

    def etag(self, form_id: str, present: str) -> str:
        """Return the version that a form is for. A form that comes back keeps its old one, until the visitor was told
        of the change. Otherwise it would overwrite that change unseen."""
        is_told = self.refusal is not None and self.refusal.code in ("precondition_failed", "outdated_form")
        is_kept = self.refusal is not None and not is_told and self.form.get("form") == form_id
        return self.form.get("etag", present) if is_kept else present

    def kept(self, form_id: str, name: str, fresh: str) -> str:
        """Return the hidden field `key` or `seen` of a form. A form that comes back without a response of the service
        keeps both. An earlier copy of it may have taken effect, and with a new key a refund would be paid twice."""
        is_open = self.refusal is not None and (self.refusal.is_transient or self.refusal.code in _NOT_CARRIED_OUT)
        return self.form.get(name, fresh) if is_open and self.form.get("form") == form_id else fresh

    @staticmethod
    def new_key() -> str:
        """Return the idempotency key for a new form. If a browser sends the form twice, it takes effect once."""
        return secrets.token_urlsafe(16)

    async def command(self, path: str, body: Any = None, *, for_any_version: bool = False) -> Reply:
        """Send an idempotent command to the order service, with the key of the form. If the form names the version of
        the order that its page showed, the command counts only for that version, unless it is
        `for_any_version`. Raises `Refusal`."""
        headers = {"Idempotency-Key": self.header_value("key")}
        if "seen" in self.form and not for_any_version:
            headers["If-Match"] = self.header_value("seen")
        try:
            return await self.orders.send("POST", path, body, headers=headers)
        except Refusal as refusal:
            raise Refusal("order_changed", 412) if refusal.code == "precondition_failed" else refusal from None

    def text(self, name: str) -> str:
        """Return a field `as_typed`, or an empty text."""
        return as_typed(self.form.get(name, ""))

    def password(self, name: str = "password") -> str:
        """Return a field exactly as it was typed."""
        return self.form.get(name, "")

    def name(self, name: str) -> str:
        """Return a field that becomes a part of a path. Raises `Refusal`."""
        if not _NAME.fullmatch(self.text(name)):
            raise wrong_field(name, "invalid_name")
        return self.text(name)

    def header_value(self, name: str) -> str:
        """Return a hidden field that becomes a header. Raises `Refusal`."""
        if not re.fullmatch(r"[!-~]{1,100}", self.text(name)):
            raise Refusal("malformed_request", 400)
        return self.text(name)

    def number(self, name: str, default: int | None = None) -> int:
        """Return a field with a whole number. If it is empty, return `default`, if there is one. Raises `Refusal`."""
        text = unicodedata.normalize("NFKC", self.text(name))
        if not text and default is not None:
            return default
        if not _WHOLE_NUMBER.fullmatch(text):
            raise wrong_field(name, "invalid_number")
        return int(text)

    def amount(self, name: str, currency: str) -> int:
        """Return a field with money, in minor units. Raises `Refusal`."""
        amount = self.reader.parse_amount(self.text(name), currency)
        if amount is None:
            raise wrong_field(name, "invalid_amount")
        return amount

    def quantities(self, group: str = "pieces", *, may_be_none: bool = False) -> list[dict[str, Any]]:
        """Return the fields `group:SKU` that are not 0, as lines for the order service. Raises `Refusal`."""
        counts = {name: self.number(name, 0) for name in self.form if name.startswith(f"{group}:")}
        lines = [{"sku": name.partition(":")[2], "quantity": count} for name, count in counts.items() if count]
        if not lines and not may_be_none:
            raise Refusal("no_quantity")
        return lines

    def address(self, prefix: str = "") -> dict[str, str]:
        """Return the fields of a postal address. In the form, their names begin with `prefix`."""
        return {name: self.text(prefix + name) for name in ADDRESS_FIELDS}

    def confirmed_address(self, prefix: str = "") -> dict[str, str]:
        """Like `address`, but raise `Refusal` if the house number is missing and the visitor has not confirmed that."""
        address, is_confirmed = self.address(prefix), self.text(f"{prefix}no_house_number")
        if not is_confirmed and lacks_house_number(address["country"], address["line1"], address["line2"]):
            raise wrong_field(f"{prefix}line1", "no_house_number")
        return address


def as_typed(value: str) -> str:
    """Return the value of a field without the spaces around it. Browsers end lines with two characters."""
    return value.replace("\r\n", "\n").replace("\t", " ").strip()


def own_address(address: str, default: str = "/") -> str:
    """Return the address if it is a path on this site, otherwise `default`. So no link of ours leads to a stranger."""
    return address if re.fullmatch(r"/(?![/\\])[!-~]*", address) else default
