"""One request of a browser: who sends it, what its form says, and the services that it may call."""

from __future__ import annotations

import re
import secrets
import time
import unicodedata
from datetime import tzinfo
from typing import Any, Final

import aiohttp
from aiohttp import web
from msgspec import Struct

from services.contracts.users import SessionBody
from services.pages.backend import Refusal, Reply, Service, wrong_field
from services.pages.cookie import Memory, SignedIn
from services.pages.reader import Reader
from services.shared.private_files import Renewed
from services.shared.web.answers import NOTES, REQUEST_ID_HEADER
from services.shared.web.client_addresses import HEADER as FORWARDED_FOR
from services.shared.web.client_addresses import client_address, user_agent
from services.shared.web.tokens import Role

# An access token is replaced this long before its end. So it does not expire between the calls of one page.
_RENEW_BEFORE_S: Final = 60.0
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")  # SKUs, ids and codes. It cannot be `..`
_WHOLE_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,16}")  # ids have 16 digits
ADDRESS_FIELDS: Final = ("name", "line1", "line2", "postal_code", "city", "region", "country", "phone")


class Site(Struct, frozen=True, kw_only=True):
    """The settings of the pages.

    - `secret`: encrypts the cookies.
    - `public_url`: the address at which browsers reach the pages. If it is empty, the request says it.
    - `zone`: the shop's time zone, or None for that of this machine.
    - `is_demo`: anybody may see the cluster, and use its buttons.
    """

    users_url: str
    orders_url: str
    secret: Renewed[str]
    name: str = "kvstore shop"
    public_url: str = ""
    zone: tzinfo | None = None
    is_demo: bool = False


class Visit:
    """One request. Templates know it as `visit`. If a form was refused, `form` still has what the visitor typed."""

    def __init__(self, request: web.Request, site: Site, session: aiohttp.ClientSession, memory: Memory) -> None:
        self.request = request
        self.site = site
        self.memory = memory
        self.reader = Reader(request.headers.get("Accept-Language", ""), memory.language, site.zone)
        self.form: dict[str, str] = {}
        self.upload = b""
        self.refusal: Refusal | None = None
        self.is_stream = False
        self.has_asked_role = False
        self.confirmed_role: Role | None = None
        """The visitor's role, if the user service has confirmed it during this request."""
        self._headers = {"User-Agent": user_agent(request), str(REQUEST_ID_HEADER): request[NOTES].request_id}
        if address := client_address(request):
            self._headers[FORWARDED_FOR] = address
        self.users = Service(session, site.users_url, self._headers)
        self.orders = Service(session, site.orders_url, self._headers)
        self.set_user(memory.user)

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
        """Make the following calls with the token of this user, or without a token."""
        self.memory.user = user
        self.request[NOTES].caller_id = user.user_id if user is not None else None
        self._headers.pop("Authorization", None)
        if user is not None:
            self._headers["Authorization"] = f"Bearer {user.access_token}"

    def take_tokens(self, granted: SessionBody, role: Role) -> None:
        """Remember the tokens that the user service has granted."""
        expires_s = time.time() + granted.expires_in
        self.set_user(SignedIn(granted.user_id, role, granted.access_token, granted.refresh_token, expires_s))

    def forget_user(self) -> None:
        """Forget everything about the visitor, except for the language."""
        self.memory = Memory(language=self.memory.language)
        self.set_user(None)

    @property
    def token_ends_soon(self) -> bool:
        return self.user is not None and self.user.expires_s - time.time() < _RENEW_BEFORE_S

    async def renew(self) -> None:
        """Replace the user's tokens. If the session has ended, forget the user. Raises `Refusal`."""
        user = self.user
        if user is None:
            return
        try:
            reply = await self.users.send("POST", "/v1/sessions/refresh", {"refresh_token": user.refresh_token})
        except Refusal as refusal:
            if refusal.status != 401:
                raise
            self.forget_user()
        else:
            self.take_tokens(reply.decoded(SessionBody), user.role)

    def say(self, message: str, **values: object) -> None:
        """Show a sentence at the top of the next page."""
        self.memory.notice = self.reader.text(message, **values)

    # --- the address --------------------------------------------------------------------------------------------------

    @property
    def origin(self) -> str:
        """The scheme and the host at which the browser reaches the pages."""
        return self.site.public_url or f"{self.request.scheme}://{self.request.host}"

    def part(self, name: str) -> str:
        """Return a part of the path."""
        return self.request.match_info[name]

    def parameter(self, name: str) -> str:
        """Return a parameter of the address, or an empty text."""
        return self.request.query.get(name, "").strip()

    def link(self, **changes: str | None) -> str:
        """Return the address of this page with other parameters. A parameter that is empty or None is left out."""
        query = {name: value for name, value in {**self.request.query, **changes}.items() if value}
        return own_address(str(self.request.rel_url.with_query(query)))

    # --- the form -----------------------------------------------------------------------------------------------------

    @staticmethod
    def new_key() -> str:
        """Return the idempotency key for a new form. If a browser sends the form twice, it takes effect once."""
        return secrets.token_urlsafe(16)

    async def command(self, path: str, body: Any = None) -> Reply:
        """Send an idempotent command to the order service, with the key of the form. Raises `Refusal`."""
        return await self.orders.send("POST", path, body, headers={"Idempotency-Key": self.header_value("key")})

    def text(self, name: str) -> str:
        """Return a field without the spaces around it, or an empty text. Browsers end lines with two characters."""
        return self.form.get(name, "").replace("\r\n", "\n").replace("\t", " ").strip()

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

    def pieces(self, group: str = "pieces", *, may_be_none: bool = False) -> list[dict[str, Any]]:
        """Return the fields `group:SKU` that are not 0, as lines for the order service. Raises `Refusal`."""
        counts = {name: self.number(name, 0) for name in self.form if name.startswith(f"{group}:")}
        lines = [{"sku": name.partition(":")[2], "quantity": count} for name, count in counts.items() if count]
        if not lines and not may_be_none:
            raise Refusal("no_pieces")
        return lines

    def address(self) -> dict[str, str]:
        """Return the fields of a postal address."""
        return {name: self.text(name) for name in ADDRESS_FIELDS}


def own_address(address: str, default: str = "/") -> str:
    """Return the address if it is a path on this site, otherwise `default`. So no link of ours leads to a stranger."""
    return address if re.fullmatch(r"/(?![/\\])[!-~]*", address) else default
