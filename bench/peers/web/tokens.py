"""The peer's access token verification, which follows the rules of `services/shared/auth/tokens.py`.

The algorithm, audience and issuer are fixed, and the session must not have ended. Verified tokens are cached until they
expire. Whenever `is_stale` returns True, reload the keys and ended sessions, and pass them to `refresh`.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from typing import NamedTuple

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from services.shared.auth.public_keys import ALGORITHM
from services.shared.auth.tokens import CACHED_TOKENS_MAX, ISSUER, Audience

REFRESH_INTERVAL_S = 5.0
_CLOCK_SKEW_S = 5
_OPTIONS = {"require": ["exp", "iat", "sub", "aud", "iss"], "verify_exp": False, "verify_iat": False}


class Caller(NamedTuple):
    user_id: int
    role: str
    session_id: str


class Refused(Exception):
    """Authentication failed. The message is the problem code for the 401 response."""


class TokenVerifier:
    def __init__(self, audience: Audience = Audience.SERVICES) -> None:
        self._audience = audience
        self._keys: dict[str, bytes] = {}
        self._ended_sessions: Collection[str] = frozenset()
        self._refreshed_at_s = float("-inf")
        self._verified_tokens: dict[str, tuple[Caller, float]] = {}

    def is_stale(self) -> bool:
        return time.time() - self._refreshed_at_s >= REFRESH_INTERVAL_S

    def refresh(self, keys: Mapping[str, bytes], ended_sessions: Collection[str]) -> None:
        if keys != self._keys:
            self._keys = dict(keys)
            self._verified_tokens.clear()
        self._ended_sessions = frozenset(ended_sessions)
        self._refreshed_at_s = time.time()

    def authenticate(self, header: str | None) -> Caller:
        if header is None:
            raise Refused("authentication_required")
        scheme, _, token = header.partition(" ")
        if scheme.lower() != "bearer" or not token:
            raise Refused("invalid_token")
        entry = self._verified_tokens.get(token)
        if entry is None:
            entry = self._verify(token)
        elif time.time() >= entry[1]:
            del self._verified_tokens[token]
            raise Refused("token_expired")
        caller = entry[0]
        if caller.session_id in self._ended_sessions:
            raise Refused("invalid_token")
        return caller

    def _verify(self, token: str) -> tuple[Caller, float]:
        try:
            key = self._keys[jwt.get_unverified_header(token)["kid"]]
            claims = jwt.decode(
                token,
                jwt.Key.load(Ed25519PublicKey.from_public_bytes(key), ALGORITHM),
                algorithms=[ALGORITHM],
                audience=self._audience.value,
                issuer=ISSUER,
                options=_OPTIONS,  # type: ignore[arg-type]
            )
            caller = Caller(int(claims["sub"]), str(claims["role"]), str(claims.get("sid", "")))
            expires_at = float(claims["exp"]) + _CLOCK_SKEW_S
        except (jwt.InvalidTokenError, KeyError, TypeError, ValueError):
            raise Refused("invalid_token") from None
        if time.time() >= expires_at:
            raise Refused("token_expired")
        if len(self._verified_tokens) >= CACHED_TOKENS_MAX:
            self._verified_tokens.clear()
        self._verified_tokens[token] = (caller, expires_at)
        return caller, expires_at
