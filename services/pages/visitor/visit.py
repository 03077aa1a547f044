"""The context of a browser request: the visitor, the submitted form and the service clients."""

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
from msgspec import Struct
from prometheus_client import CollectorRegistry, Counter
from yarl import URL

from services.contracts.addresses import lacks_house_number
from services.contracts.catalogue.product_lists import CategoryCount
from services.contracts.currency_symbols import contradicts_currency
from services.contracts.shop import ShopBody, ShopCache, fetch_shop
from services.contracts.users import SessionBody
from services.pages.visitor.backend import (
    MISSING_ETAG,
    Backend,
    Parameters,
    Refusal,
    Reply,
    Service,
    ServiceName,
    invalid_field,
)
from services.pages.visitor.cache import Cache, Entry, Region
from services.pages.visitor.cookie import Memory, UserSession, is_plain_http
from services.pages.visitor.edits import Edits
from services.pages.visitor.localization import Reader
from services.pages.visitor.renewals import Renewals
from services.shared.auth.tokens import Role
from services.shared.http.client_addresses import HEADER as FORWARDED_FOR
from services.shared.http.client_addresses import client_address, storefront_forwarded_for, user_agent
from services.shared.http.responses import CONTEXT, REQUEST_ID_HEADER
from services.shared.language import EMAIL_LANGUAGE_HEADER
from services.shared.overlay import NO_OVERLAY, Overlay
from services.shared.private_files import Reloadable
from services.shared.typed_text import clean_code, clean_text

T = TypeVar("T")

# The timeout for non-essential calls. A leader election in the store takes about half as long.
OPTIONAL_TIMEOUT_S: Final = 2.0
# How long listings and product pages are cached. Their prices and stock may be this stale; a cart's never are.
SHARED_TTL_S: Final = 5
_SETTINGS_CACHE_BYTES: Final = 64 * 2**20  # must be able to hold the largest category tree
# Refresh an access token this long before it expires, so that it stays valid for all of a page's calls.
_RENEWAL_MARGIN_S: Final = 60.0
_PATH_SEGMENT: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")  # ids and codes, but never `..`
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,16}")  # ids have 16 digits
_ORDER_PATH: Final = re.compile(r"/v1/orders/([0-9]+)")
_ORDER_TOKENS_MAX: Final = 5  # each takes 120 of the cookie's 4,096 bytes
# Fields whose values are not human-readable.
_CHOICE_FIELDS: Final = ("address", "way", "then", "shipping_method", "quoted_shipping")
# Form fields and query parameters that hold no prose, so that no invisible mark belongs in them.
_CODE_FIELD: Final = re.compile(
    r"(billing_|eu_)?(electronic_address|phone|postal_code)|(barcode|net_quantity|tax_class).*"
    r"|code|coupon|currency|email|max_price|min_price|order|q|rate|tax_number|time_zone|tracking|vat_id"
)
_UNPROCESSED_FORM_CODES: Final = ("stale_form", "no_cookie", "needs_https", "held_form", "waited_form")
SHOWN_EVENT_PARAMETER: Final = "shown_event"  # a stream's query parameter, which links must not inherit
ADDRESS_FIELDS: Final = ("name", "line1", "line2", "postal_code", "district", "city", "region", "country", "phone")


class TestCard(Struct, frozen=True):
    """A payment provider's test card. `effect` describes, in English, the outcome of paying with it."""

    token: str
    last_digits: str
    effect: str


class Site(Struct, frozen=True, kw_only=True):
    """The storefront's settings.

    - `secret`: encrypts the cookies.
    - `public_url`: the external base URL. If empty, it is derived from the request.
    - `zone`: the shop's time zone.
    - `console_url`: the URL of `kvstore console`, shown to staff as a link. May be empty.
    - `overlay`: the owner's templates, styles and translations.
    - `transfer_image_url`: the image shown with the bank transfer instructions. May be empty.
    - `test_cards`: the cards that the checkout offers for each test provider.
    - `has_cache`: if false, every page is rendered from fresh data. Images are still cached.
    """

    users_url: str
    orders_url: str
    secret: Reloadable[str]
    public_url: str = ""
    zone: tzinfo = UTC
    console_url: str = ""
    overlay: Overlay = NO_OVERLAY
    transfer_image_url: str = ""
    test_cards: Mapping[str, Sequence[TestCard]] = {}
    has_cache: bool = True

    __repr__ = object.__repr__  # stops templates from printing the secret


class SizeLimit(Struct, frozen=True):
    """A limit on uploads, and the code of the error that names it."""

    code: str
    bytes_max: int

    @property
    def label(self) -> str:
        return f"{self.bytes_max / 2**20:g} MiB"

    def refusal(self) -> Refusal:
        return Refusal(self.code, 413, values={"limit": self.label})


class Backends:
    """The service connections and caches shared by all requests in a process."""

    def __init__(self, site: Site, registry: CollectorRegistry) -> None:
        self.users = Backend("users", site.users_url)
        self.orders = Backend("orders", site.orders_url)
        self.renewals = Renewals()
        self.known_shop = ShopCache(partial(fetch_shop, site.orders_url))
        self.top_categories: list[CategoryCount] = []
        self.page_ttl_s = SHARED_TTL_S if site.has_cache else 0
        self._lookups = Counter(
            "pages_cache_lookups", "Number of storefront cache hits and misses.", ("cache", "result"), registry=registry
        )
        self.settings: Cache[Any] = self.new_cache("settings", self.page_ttl_s, _SETTINGS_CACHE_BYTES)

    def new_cache(self, name: str, ttl_s: float, region_bytes: int, stale_s: float = 0) -> Cache[Any]:
        return Cache(name, ttl_s, region_bytes, stale_s, self._lookups)


class Visit:
    """The request context, available to templates as `visit`. If a form is rejected, `form` retains its input."""

    upload_limit: Final = SizeLimit("upload_too_large", 64 * 2**20)
    """The total size of a form's files. The proxies accept 1 MiB more, for its text."""
    file_limit = upload_limit
    """The size of each file, which the router sets to the page's limit."""

    def __init__(self, request: web.Request, site: Site, backends: Backends, memory: Memory | None) -> None:
        """Create the context. `memory` is None if the browser sent no valid cookie."""
        self.request = request
        self.site = site
        self.has_cookie = memory is not None
        self.memory = memory = memory or Memory()
        request[CONTEXT].paid_order = memory.paid_order
        self.is_anonymous = False
        """Whether a visitor without a cookie is viewing a shared page, in which case forms have no CSRF token."""
        self.is_shared = False
        self.has_issued_token = False
        self.used_ticket_id: float | None = None
        accept_language = request.headers.get("Accept-Language", "")
        self.reader = Reader(accept_language, memory.language, site.zone, site.overlay, request.path)
        self.form: dict[str, str] = {}
        self.uploads: list[bytes] = []
        self.upload_refusal: Refusal | None = None
        """The reason why the files were discarded, if they were."""
        self.is_form_shown = False
        """Whether the page contains the submitted form. If not, the input is displayed as text."""
        self.refusal: Refusal | None = None
        self.edits = Edits({}, None)
        """Merges the submitted form into the page. Each rendering replaces it."""
        self.wrong_fields: dict[str, tuple[str, str]] = {}
        """The label and error message of each invalid field rendered so far, by element id."""
        self.unavailable: set[ServiceName] = set()
        """The services whose data is missing from the page. A banner reports them."""
        self.staff_names: dict[int, str] = {}
        """The names of the colleagues and API keys that the page mentions (`staff_names.py`)."""
        self.known_shop = backends.known_shop
        self.top_categories = backends.top_categories
        self._renewals = backends.renewals
        self._settings = backends.settings
        self.is_stream = False
        self.shown_event = 0
        """The id of the newest event that a live page reflects, or 0 if it is unknown."""
        headers = {"User-Agent": user_agent(request), str(REQUEST_ID_HEADER): request[CONTEXT].request_id}
        if address := client_address(request):
            headers[FORWARDED_FOR] = storefront_forwarded_for(address)
        self._users_headers = headers | {EMAIL_LANGUAGE_HEADER: self.reader.language}
        self._orders_headers = dict(headers)
        self.users = Service(backends.users, lambda _: self._users_headers)
        self.orders = Service(backends.orders, self._headers_for_orders)
        self.services = (self.orders, self.users)
        self.set_user(memory.user)

    @classmethod
    def for_shared_page(
        cls, request: web.Request, site: Site, backends: Backends, query: Sequence[tuple[str, str]], language: str
    ) -> Visit:
        """Return a visit for rendering a shared page, which exposes only the path, `query` and the locale.

        Its service calls carry no token, but still forward the client's IP address.
        """
        notes = request[CONTEXT]
        caller_id = notes.caller_id
        visit = cls(request, site, backends, Memory("", "", language=language))
        notes.caller_id = caller_id
        # Use only what is in the cache key. An attacker could also put a fragment in the request line.
        url = URL.build(path=request.rel_url.raw_path, encoded=True).with_query(query)
        visit.request = request.clone(method="GET", rel_url=url, headers={}, scheme="https", host="", remote="")
        visit.has_cookie = False
        visit.is_anonymous = True
        visit.is_shared = True
        return visit

    async def get_shared(self, path: str, body_type: type[T], *, force_cache: bool = False) -> T:
        """Fetch an order service resource that is identical for all visitors. Raises `Refusal`.

        Only shared pages use the cache, unless `force_cache` is true.
        """

        async def read() -> Entry[T]:
            reply = await self.orders.send("GET", path)
            return Entry(reply.decoded(body_type), len(reply.body), Region.CANONICAL)

        uses_cache = self.is_shared or force_cache
        return (await self._settings.get(path, read)) if uses_cache else (await read()).value

    @property
    def shop(self) -> ShopBody:
        return self.known_shop.shop

    # --- authentication -----------------------------------------------------------------------------------------------

    @property
    def user(self) -> UserSession | None:
        return self.memory.user

    @property
    def is_staff(self) -> bool:
        return self.user is not None and self.user.role is not Role.CUSTOMER

    @property
    def is_admin(self) -> bool:
        return self.user is not None and self.user.role is Role.ADMIN

    def set_user(self, user: UserSession | None) -> None:
        """Authenticate subsequent calls as `user`, or make them anonymous if it is None.

        An expired token is not sent, so that products remain visible while it cannot be refreshed.
        """
        self.memory.user = user
        self.memory.was_staff |= self.is_staff
        self.request[CONTEXT].caller_id = user.user_id if user is not None else None
        self._users_headers.pop("Authorization", None)
        self._orders_headers.pop("Authorization", None)
        if user is not None and self.has_token:
            self._users_headers["Authorization"] = f"Bearer {user.account_token}"
            self._orders_headers["Authorization"] = f"Bearer {user.access_token}"

    def order_token(self, order_id: int | str) -> str:
        """Return the visitor's token for a guest order, or an empty string. Staff never use one."""
        return "" if self.is_staff else self.memory.order_tokens.get(str(order_id), "")

    def store_order_token(self, order_id: int | str, token: str) -> None:
        """Store a guest order's token. The oldest may be evicted, but its link still works."""
        others = [pair for pair in self.memory.order_tokens.items() if pair[0] != str(order_id)]
        self.memory.order_tokens = dict([*others, (str(order_id), token)][-_ORDER_TOKENS_MAX:])

    def _headers_for_orders(self, path: str) -> dict[str, str]:
        match = _ORDER_PATH.match(path)
        token = self.order_token(match[1]) if match is not None else ""
        return {**self._orders_headers, "Authorization": f"Bearer {token}"} if token else self._orders_headers

    def store_tokens(self, session: SessionBody) -> None:
        expires_s = time.time() + session.expires_in
        tokens = session.access_token, session.account_token, session.refresh_token
        self.set_user(UserSession(session.user_id, session.role, *tokens, expires_s, session.needs_second_factor))

    def start_session(self, session: SessionBody) -> None:
        """Switch to a new session of the same user, and rotate the CSRF token in case someone knows the old one."""
        self.memory.form_token = Memory().form_token
        self.store_tokens(session)

    def clear_session(self) -> None:
        """Clear all visitor state except the browser id, the language, `was_staff` and `file_answers`."""
        old = self.memory
        self.memory = Memory(
            browser=old.browser, language=old.language, was_staff=old.was_staff, file_answers=old.file_answers
        )
        self.set_user(None)

    @property
    def has_token(self) -> bool:
        return self.user is not None and self.user.expires_s > time.time()

    @property
    def token_expires_soon(self) -> bool:
        return self.user is not None and self.user.expires_s - time.time() < _RENEWAL_MARGIN_S

    async def renew(self, *, is_optional: bool = False) -> bool:
        """Refresh the user's tokens, and return whether new ones were issued. Raises `Refusal`.

        If the session is no longer valid, the user is signed out. With `is_optional`, the old tokens are kept when the
        user service is unavailable or slow.
        """
        user = self.user
        if user is None:
            return False
        timeout_s = OPTIONAL_TIMEOUT_S if is_optional else None
        try:
            session = await self._renewals.renew(self.users, user.refresh_token, timeout_s)
        except Refusal as refusal:
            if refusal.status == 401:
                self.clear_session()
            elif not (is_optional and (self.has_token or refusal.status >= 500)):
                raise
            return False
        if session is not None:
            self.store_tokens(session)
        return session is not None

    async def optional(self, service: Service | None, calls: Awaitable[T]) -> T | None:
        """Await non-essential service calls, returning None on a timeout or a server error.

        In that case `service`, if given, is added to `unavailable`. Any other `Refusal` is raised.
        """
        try:
            async with asyncio.timeout(OPTIONAL_TIMEOUT_S):
                return await calls
        except TimeoutError:
            pass
        except Refusal as refusal:
            if refusal.status < 500:
                raise
        if service is not None:
            self.unavailable.add(service.name)
        return None

    def flash(self, message: str, **values: object) -> None:
        """Show a message at the top of the next page."""
        self.memory.notice = self.reader.text(message, **values)
        self.memory.is_warning = False

    def warn(self, message: str) -> None:
        """Like `flash`, for bad news. An earlier warning is kept."""
        if not (self.memory.notice and self.memory.is_warning):
            self.flash(message)
        elif self.reader.text(message) not in self.memory.notice:
            self.extend_flash(message)
        self.memory.is_warning = True

    def extend_flash(self, message: str) -> None:
        """Append a sentence to the message set by `flash`."""
        self.memory.notice += f" {self.reader.text(message)}"

    # --- URL ----------------------------------------------------------------------------------------------------------

    @property
    def origin(self) -> str:
        """The storefront's scheme and host, as seen by the browser."""
        return self.site.public_url or f"{self.request.scheme}://{self.request.host}"

    @property
    def is_plain_http(self) -> bool:
        return is_plain_http(self.request)

    def path_param(self, name: str) -> str:
        return self.request.match_info[name]

    def parameter(self, name: str) -> str:
        return _clean_field(name, self.request.query.get(name, ""))

    def link(self, **changes: str | None) -> str:
        """Return the current URL with updated query parameters. Those that are empty or None are removed."""
        parameters: dict[str, list[str]] = {}
        for name, value in self.request.query.items():  # a name may repeat, as `order` does for packing slips
            parameters.setdefault(name, []).append(value)
        for name, new_value in {SHOWN_EVENT_PARAMETER: None, **changes}.items():
            parameters[name] = [new_value] if new_value else []
        query = [(name, value) for name, values in parameters.items() for value in values if value]
        return safe_local_url(str(self.request.rel_url.with_query(query)))

    # --- forms --------------------------------------------------------------------------------------------------------

    def issue_form_token(self) -> str:
        """Return the CSRF token, and ensure that the response sets a cookie if the browser has none."""
        self.has_issued_token = True
        return self.memory.form_token

    @property
    def author(self) -> str:
        """The value of every form's last hidden field: the browser id and the user id, which is 0 for guests."""
        return f"{self.memory.browser}:{self.user.user_id if self.user is not None else 0}"

    @property
    def is_form_from_other_user(self) -> bool:
        """Whether the form contains input from a user who is no longer signed in."""
        author = self.text("author").partition(":")[2]
        return author not in ("0", self.author.partition(":")[2]) and bool(self.typed) and "held" not in self.form

    @property
    def typed(self) -> list[str]:
        """The values that the visitor entered, excluding secrets and choice fields."""
        names = list(self.form)
        visible = names[names.index("author") + 1 :] if "author" in names else []
        values = (self.text(name) for name in visible if not self.is_secret(name) and name not in _CHOICE_FIELDS)
        return [value for value in values if value not in ("", "on")]

    def is_secret(self, name: str) -> bool:
        """Return whether a field must never be rendered: a password, or a one-time code submitted with it."""
        is_password = "password" in name.partition(":")[0]  # a SKU may follow the colon
        return is_password or (name == "code" and "password" in self.form)

    @property
    def has_secret(self) -> bool:
        """Whether the form contains a password or a file, and so cannot be embedded in a page for resubmission."""
        return bool(self.uploads) or any(map(self.is_secret, self.form))

    def register_form(self, form_id: str) -> bool:
        """Record that the page renders this form, and return whether it is the submitted one."""
        is_submitted = self.form.get("form") == form_id
        self.is_form_shown |= is_submitted
        return is_submitted

    def register_error(self, field_id: str, label: str, message: str) -> str:
        self.wrong_fields[field_id] = label, message
        return message

    def selected_values(self, name: str) -> list[str]:
        """Return the values of a `forms.several` field: those still checked, followed by the newly added ones."""
        checked = [field.partition(":")[2] for field in self.form if field.startswith(f"{name}:")]
        return list(dict.fromkeys([*checked, *self.text(name).replace(",", " ").split()]))

    async def save(
        self, service: Service, method: str, path: str, body: Any = None, *, parameters: Parameters | None = None
    ) -> Reply:
        """Write the record that the form edits, unless it has changed since (`edits.py`). Raises `Refusal`."""
        if not self.text("etag"):
            raise Refusal("precondition_failed", 412)
        etag = self.header_value("etag")
        headers = {"If-None-Match": "*"} if etag == MISSING_ETAG else {"If-Match": etag}
        reply = await service.send(method, path, body, parameters=parameters, headers=headers)
        self.form["etag"] = reply.headers.get("ETag", etag)  # in case a later step fails and redisplays the form
        return reply

    def hidden_value(self, form_id: str, name: str, new_value: str) -> str:
        """Return the value for a form's hidden `key` or `seen` field.

        A form that is redisplayed without a definite response from the service keeps its old values. An earlier
        submission may have taken effect, and a new idempotency key could, for example, pay a refund twice. A rate
        limit or an internal error is not definite, because it may be the response to a retry.
        """
        is_unresolved = self.refusal is not None and (
            self.refusal.is_transient
            or self.refusal.status in (429, 500)
            or self.refusal.code in _UNPROCESSED_FORM_CODES
        )
        return self.form.get(name, new_value) if is_unresolved and self.form.get("form") == form_id else new_value

    @staticmethod
    def new_key() -> str:
        """Return a new idempotency key."""
        return secrets.token_urlsafe(16)

    async def command(
        self, path: str, body: Any = None, *, ignore_version: bool = False, extra_headers: Mapping[str, str] = {}
    ) -> Reply:
        """POST a command to the order service with the form's idempotency key. Raises `Refusal`.

        If the form includes an order version, the command is conditional on it unless `ignore_version` is true.
        """
        headers = {"Idempotency-Key": self.header_value("key"), **extra_headers}
        if "seen" in self.form and not ignore_version:
            headers["If-Match"] = self.header_value("seen")
        try:
            return await self.orders.send("POST", path, body, headers=headers)
        except Refusal as refusal:
            raise Refusal("order_changed", 412) if refusal.code == "precondition_failed" else refusal from None

    def text(self, name: str) -> str:
        """Return a form field without surrounding spaces and stray invisible characters."""
        return _clean_field(name, self.form.get(name, ""))

    def lines(self, name: str) -> str:
        """Like `text`, for a text area."""
        return clean_text(self.form.get(name, ""), is_multiline=True)

    def code(self, name: str) -> str:
        """Like `text`, for a field with a fixed format, such as a number."""
        return clean_code(self.form.get(name, ""))

    def password(self, name: str = "password") -> str:
        return self.form.get(name, "")

    def path_segment(self, name: str) -> str:
        """Return a form field, validated for use in a URL path. Raises `Refusal`."""
        if not _PATH_SEGMENT.fullmatch(self.code(name)):
            raise invalid_field(name, "invalid_name")
        return self.code(name)

    def header_value(self, name: str) -> str:
        """Return a form field, validated for use in a header. Raises `Refusal`."""
        if not re.fullmatch(r"[!-~]{1,100}", self.text(name)):
            raise Refusal("malformed_request", 400)
        return self.text(name)

    def number(self, name: str, default: int | None = None) -> int:
        """Parse an integer field. If it is empty, return `default` if given. Raises `Refusal`."""
        text = unicodedata.normalize("NFKC", self.code(name))
        if not text and default is not None:
            return default
        if not _INTEGER.fullmatch(text):
            raise invalid_field(name, "invalid_number")
        return int(text)

    def amount(self, name: str, currency: str) -> int:
        """Parse a money field into minor units. Raises `Refusal`."""
        amount = self.reader.parse_amount(self.code(name), currency)
        if amount is not None:
            return amount
        if currency and contradicts_currency(self.code(name), currency):
            raise invalid_field(name, "other_currency", currency=currency)
        raise invalid_field(name, "invalid_amount")

    def moment(self, name: str) -> str | None:
        """Parse an optional `datetime-local` field into an ISO timestamp. Raises `Refusal`."""
        timestamp = self.reader.parse_datetime(self.code(name))
        if self.text(name) and timestamp is None:
            raise invalid_field(name, "invalid_moment")
        return timestamp

    def quantities(self, group: str = "pieces", *, allow_empty: bool = False) -> list[dict[str, Any]]:
        """Return the non-zero `group:SKU` fields as order lines. Raises `Refusal`."""
        counts = {name: self.number(name, 0) for name in self.form if name.startswith(f"{group}:")}
        lines = [{"sku": name.partition(":")[2], "quantity": count} for name, count in counts.items() if count]
        if not lines and not allow_empty:
            raise Refusal("no_quantity")
        return lines

    def address(self, prefix: str = "") -> dict[str, str]:
        return {name: self.text(prefix + name) for name in ADDRESS_FIELDS}

    def confirmed_address(self, prefix: str = "") -> dict[str, str]:
        """Like `address`, but raise `Refusal` if the house number is missing and the visitor has not confirmed that."""
        address = self.address(prefix)
        is_confirmed = self.text(f"{prefix}no_house_number")
        if not is_confirmed and lacks_house_number(address["country"], address["line1"], address["line2"]):
            raise invalid_field(f"{prefix}line1", "no_house_number")
        return address


def _clean_field(name: str, value: str) -> str:
    return clean_code(value) if _CODE_FIELD.fullmatch(name) else clean_text(value)


def safe_local_url(url: str, default: str = "/") -> str:
    """Return `url` if it is a path on this site, or else `default`. This prevents open redirects."""
    return url if re.fullmatch(r"/(?![/\\])[!-~]*", url) else default
