"""Verification of access tokens, which are JWTs valid for ten minutes.

A session has two tokens that differ only in audience: the account token for the user service, and the access token for
all others. An attacker who compromises another service therefore never sees a token that can modify an account.

1. A token must have the expected type, algorithm, audience and issuer. Its `kid` header only selects among known keys
   (`public_keys.py`).
2. Tokens with an excessive lifetime or a future issue time are rejected, because they indicate a stolen key.
3. Tokens of revoked sessions are rejected (`ended_sessions.py`).
4. Verified tokens are cached until they expire. The cache is bounded, keyed by the whole signed token, and cleared when
   a key is removed.
5. The `auth_time` claim is the sign-in time, and is not updated by a refresh. A recent value proves knowledge of the
   password, even to a service that never sees passwords (step-up authentication, RFC 9470).
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

import jwt
import msgspec
from msgspec import Struct

from services.shared.auth.ended_sessions import EndedSessions
from services.shared.auth.public_keys import ALGORITHM, PublicKeys
from services.shared.problems import Problem
from services.shared.store.ids import parse_id
from services.shared.store.owners import Service

TOKEN_TTL_S: Final = 600
RECENT_SIGN_IN_S: Final = 300  # long enough to fill in a form, but a small fraction of a twelve-hour session
ISSUER: Final = "users"
GUEST_TOKEN_PREFIX: Final = "guest-"  # noqa: S105  # single-order tokens, signed by the order service
API_KEY_PREFIX: Final = "kvapi_"
_JWT_TYPE: Final = "JWT"
_WRONG_AUDIENCE_MESSAGE: Final = "Send the account_token to the user service, and the access_token to other services"
_CLOCK_SKEW_S: Final = 5
# How far in the future `iat` may be. More lenient than `_CLOCK_SKEW_S`, so that the shop keeps working if the signer's
# clock runs fast.
_IAT_LEEWAY_S: Final = 60
# The age at which every process rejects a token, allowing for clock skew.
TOKEN_AGE_MAX_S: Final = TOKEN_TTL_S + 2 * _CLOCK_SKEW_S
# Cache size, about 25 MiB. A cache miss costs about as much as a small request.
CACHED_TOKENS_MAX: Final = 32_768
_TOKEN_CHARS_MAX: Final = 4096  # ours are about 400


class Audience(StrEnum):
    USERS = "users"
    SERVICES = "services"


class Role(StrEnum):
    CUSTOMER = "customer"
    STAFF = "staff"
    ADMIN = "admin"


class Scope(StrEnum):
    """An API key permission. Endpoints with a scope must not move money or enable a refund."""

    READ_EVENTS = "events:read"
    READ_ORDERS = "orders:read"
    SHIP_ORDERS = "orders:ship"
    WRITE_METADATA = "orders:metadata"
    WRITE_STOCK = "stock:write"


class Caller(NamedTuple):
    """The authenticated user or API key that sent a request."""

    user_id: int
    role: Role
    session_id: str = ""  # empty if the token belongs to no session
    valid_until_s: float = math.inf  # by the clock of the process that verified the token
    issued_s: float = math.inf
    mailbox: str = ""  # the `mailbox_hash` of the account's email
    is_email_verified: bool = False
    api_key: str = ""  # the key's name, in which case `user_id` is the key's id
    scopes: tuple[Scope, ...] = ()
    signed_in_s: int = 0
    link_number: float = math.inf  # guest tokens only

    @property
    def is_staff(self) -> bool:
        return self.role is not Role.CUSTOMER

    def has_mailbox(self, inbox: str) -> bool:
        """Return whether the account's email address delivers to `inbox`, a normalised address."""
        return self.mailbox == mailbox_hash(inbox)


def mailbox_hash(inbox: str) -> str:
    """Return the claim that identifies a user's mailbox without exposing the address in the token."""
    return hashlib.blake2b(inbox.encode(), digest_size=12).hexdigest()


class _Claims(Struct, frozen=True):
    iss: str
    aud: str
    sub: str
    role: Role
    iat: int
    exp: int
    sid: str = ""
    mailbox: str = ""
    email_verified: bool = False
    auth_time: int = 0


class Tokens:
    """Verifies tokens for one audience. Create one per process."""

    def __init__(
        self, keys: PublicKeys, audience: Audience = Audience.SERVICES, clock_s: Callable[[], float] = time.time
    ) -> None:
        self.audience = audience
        self._keys = keys
        self._clock_s = clock_s
        service = Service.USERS if audience is Audience.USERS else Service.ORDERS
        self.ended = EndedSessions(keys.store, service, TOKEN_AGE_MAX_S)
        self._caller_cache: dict[str, Caller] = {}
        self._generation = 0

    def cached_caller(self, header: str | None) -> Caller | None:
        """Return the caller if cached data proves the token valid. If this returns None, call `verify`."""
        caller = self._caller_cache.get(header or "")
        if caller is None or self._generation != self._keys.generation or self._keys.is_due:
            return None
        is_valid = self._clock_s() < caller.valid_until_s and caller.issued_s >= self.ended.issue_cutoff_s
        return caller if is_valid and self.ended.is_known_active(caller.session_id) else None

    async def verify(self, header: str | None) -> Caller:
        """Verify an Authorization header and return the caller. Raises `Problem`: a 401, or `keys_unavailable`."""
        if header is None:
            raise token_problem("authentication_required", "Send an access token: Authorization: Bearer …")
        scheme, _, token = header.partition(" ")
        if scheme.lower() != "bearer" or not token or not token.isascii() or len(token) > _TOKEN_CHARS_MAX:
            raise token_problem("invalid_token", "The Authorization header does not contain a bearer token")
        await self._keys.renew()
        if self._generation != self._keys.generation:
            self._caller_cache.clear()
            self._generation = self._keys.generation
        caller = self._caller_cache.get(header)
        if caller is None:
            caller = await self._verify(token)
            if len(self._caller_cache) >= CACHED_TOKENS_MAX:
                self._caller_cache.clear()  # simpler than LRU eviction, and rarely needed
            self._caller_cache[header] = caller
        elif self._clock_s() >= caller.valid_until_s:
            del self._caller_cache[header]
            raise token_problem("token_expired", "Refresh your session, or sign in again")
        if await self._is_revoked(caller):
            raise token_problem("invalid_token", "This token's session has ended; sign in again")
        return caller

    async def is_still_valid(self, caller: Caller) -> bool:
        """Return whether the caller's token is still valid. Streams check this periodically."""
        return self._clock_s() < caller.valid_until_s and not await self._is_revoked(caller)

    def check_recent_sign_in(self, caller: Caller) -> None:
        if self._clock_s() > caller.signed_in_s + RECENT_SIGN_IN_S:
            detail = f"Sign in again and retry within {RECENT_SIGN_IN_S} s. Refreshing the session is not enough"
            challenge = f'Bearer error="insufficient_user_authentication", max_age="{RECENT_SIGN_IN_S}"'
            raise Problem("sign_in_too_old", detail, headers={"WWW-Authenticate": challenge})

    async def _is_revoked(self, caller: Caller) -> bool:
        if caller.session_id and await self.ended.is_revoked(caller.session_id):
            return True
        return caller.issued_s < self.ended.issue_cutoff_s

    async def _verify(self, token: str) -> Caller:
        header = _unverified_header(token.partition(".")[0])
        kid = header.get("kid")
        if not isinstance(kid, str):
            raise token_problem("invalid_token", "This token was not issued by the user service. Sign in to get one")
        key = await self._keys.find(kid)
        if key is None:
            raise token_problem("invalid_token", "This token was signed with an unknown or retired key")
        try:
            payload = jwt.decode(
                token,
                jwt.Key.load(key, ALGORITHM),
                algorithms=[ALGORITHM],
                audience=self.audience.value,
                issuer=ISSUER,
                # Times are checked below, against the injected clock.
                options={"verify_exp": False, "verify_iat": False},
            )
            claims = msgspec.convert(payload, _Claims)
        except jwt.InvalidAudienceError:
            raise token_problem("invalid_token", _WRONG_AUDIENCE_MESSAGE) from None
        except (jwt.InvalidTokenError, msgspec.ValidationError):
            raise token_problem("invalid_token", "The token's signature or claims are invalid") from None
        user_id = parse_id(claims.sub)
        if user_id is None or header.get("typ") != _JWT_TYPE:
            raise token_problem("invalid_token", "This is not a user access token")
        now_s = self._clock_s()
        if not 0 < claims.exp - claims.iat <= TOKEN_TTL_S or claims.iat > now_s + _IAT_LEEWAY_S:
            raise token_problem("invalid_token", "The token's lifetime is invalid, or its issue time is in the future")
        valid_until_s = claims.exp + _CLOCK_SKEW_S
        if now_s >= valid_until_s:
            raise token_problem("token_expired", "Refresh your session, or sign in again")
        return Caller(
            user_id, claims.role, claims.sid, valid_until_s, claims.iat, claims.mailbox, claims.email_verified,
            signed_in_s=claims.auth_time,
        )  # fmt: skip


@lru_cache(maxsize=16)  # all tokens of one signing key have the same header
def _unverified_header(segment: str) -> dict[str, Any]:
    try:
        return jwt.get_unverified_header(f"{segment}..")
    except jwt.InvalidTokenError:
        return {}


def token_problem(code: str, detail: str) -> Problem:
    challenge = (
        "Bearer" if code == "authentication_required" else f'Bearer error="invalid_token", error_description="{detail}"'
    )
    return Problem(code, detail, headers={"WWW-Authenticate": challenge})
