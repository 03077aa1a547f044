"""The Ed25519 keys that sign access tokens.

They are stored in one encrypted record, so only this service can issue tokens. Other services fetch the public keys
(see `services/shared/auth/public_keys.py`).

Rules
1. There is no default key. The first process to need one creates it, and concurrent processes all get the same key.
2. A key signs for a day, after which the next process to sign rotates it. Its successor is published throughout that
   day, so other services know each key before they see a token signed with it.
3. A retired key stays published until all tokens signed with it have expired.
4. Keys restored from a backup are replaced rather than used, which invalidates all earlier tokens.
5. A process re-reads the record whenever it signs or publishes, so it never signs with a revoked key or omits a key in
   use. For verification, it re-reads every `RELOAD_INTERVAL_S` and on seeing an unknown key, with at most one read in
   flight.
"""

from __future__ import annotations

import base64
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.email_addresses import base_address
from services.shared.auth import tokens
from services.shared.auth.public_keys import ALGORITHM, KeySet, PublicKey, PublicKeys
from services.shared.auth.tokens import ISSUER, TOKEN_AGE_MAX_S, Audience, Role
from services.shared.store.clocks import is_misdated
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import record_of
from services.shared.store.sealing import Personal

SIGNING_KEYS: Final = b"users/signing-keys"
ROTATION_INTERVAL_S: Final = 24 * 3600
RELOAD_INTERVAL_S: Final = 30.0  # a dropped key may still be accepted for this long
RETIRED_KEY_TTL_S: Final = TOKEN_AGE_MAX_S + 60  # plus a minute for clock skew

RotationHook = Callable[[kvstore.Transaction, str], Awaitable[None]]


class SigningKey(Struct, frozen=True):
    """`secret` is the private key. `replaced_ms` is 0 until the key stops signing."""

    kid: str
    secret: bytes
    public: bytes
    replaced_ms: int = 0

    @classmethod
    def new(cls) -> SigningKey:
        private = Ed25519PrivateKey.generate()
        return cls(secrets.token_hex(8), private.private_bytes_raw(), private.public_key().public_bytes_raw())

    def as_jwk(self) -> PublicKey:
        x = base64.urlsafe_b64encode(self.public).decode().rstrip("=")
        return PublicKey("OKP", "Ed25519", ALGORITHM, "sig", self.kid, x)

    def sign(
        self,
        user_id: int,
        role: Role,
        session_id: str = "",
        audience: Audience = Audience.SERVICES,
        *,
        email: str = "",
        is_email_verified: bool = False,
        signed_in_s: int | None = None,
    ) -> str:
        """Return a new access token. `email` is included only as a hash. `signed_in_s` defaults to now."""
        now = int(time.time())
        claims: dict[str, object] = {
            "iss": ISSUER,
            "aud": audience.value,
            "sub": str(user_id),
            "role": role.value,
            "iat": now,
            "auth_time": now if signed_in_s is None else signed_in_s,
            "exp": now + tokens.TOKEN_TTL_S,
            "jti": secrets.token_hex(8),
        }
        if session_id:
            claims["sid"] = session_id
        if email:
            claims |= {"mailbox": tokens.mailbox_hash(base_address(email)), "email_verified": is_email_verified}
        key = jwt.Key.load(Ed25519PrivateKey.from_private_bytes(self.secret), ALGORITHM)
        return jwt.encode(claims, key, headers={"kid": self.kid})


class KeyRing(Struct, frozen=True, tag_field="v", tag=1):
    """The stored keys, in order: the next key, the current key, then any retired keys."""

    keys: Personal[tuple[SigningKey, ...]]
    rotated_ms: int

    @classmethod
    def new(cls) -> KeyRing:
        return cls((SigningKey.new(), SigningKey.new()), now_ms())

    @property
    def current(self) -> SigningKey:
        return self.keys[1]

    def rotated(self) -> KeyRing:
        upcoming, current, *retired = self._in_use()
        # A key that was retired while the clock was ahead must not stay valid until that time.
        retired = [replace(key, replaced_ms=min(key.replaced_ms, now_ms())) for key in retired]
        return KeyRing((SigningKey.new(), upcoming, replace(current, replaced_ms=now_ms()), *retired), now_ms())

    def public(self) -> KeySet:
        return KeySet(tuple(key.as_jwk() for key in self._in_use()))

    def _in_use(self) -> list[SigningKey]:
        return [
            key for key in self.keys if not key.replaced_ms or now_ms() - key.replaced_ms < RETIRED_KEY_TTL_S * 1000
        ]


class SigningKeys(PublicKeys):
    """The signing keys in the store. Use one instance per process."""

    _ring: KeyRing
    _next_correction_s = float("-inf")  # on the monotonic clock

    async def current(self) -> SigningKey:
        """Return the current signing key, rotating first if it is a day old or misdated."""
        await self.reload()
        if _is_rotation_due(self._ring):
            await _update_ring(self.store, lambda ring: ring.rotated() if _is_rotation_due(ring) else ring)
            await self.reload()
        elif _is_ring_misdated(self._ring) and self._clock_s() >= self._next_correction_s:
            await _update_ring(self.store, lambda ring: ring.rotated() if _is_ring_misdated(ring) else ring)
            # Once a day, or machines whose clocks disagree would take turns to invalidate each other's tokens.
            self._next_correction_s = self._clock_s() + ROTATION_INTERVAL_S
            await self.reload()
        return self._ring.current

    async def published(self) -> KeySet:
        await self.reload()
        return self._ring.public()

    async def _load(self) -> bool:
        ring = await _decode_ring(self.store, await self.store.range(SIGNING_KEYS))
        self._ring = ring or await _update_ring(self.store, lambda ring: ring)
        self._set_keys(self._ring.public())
        self._reload_at_s = self._clock_s() + RELOAD_INTERVAL_S
        return True


async def rotate(store: kvstore.Client, *, drop_old: bool = False, on_rotate: RotationHook | None = None) -> str:
    """Switch to the next signing key and return its id.

    `on_rotate` receives the transaction and that id, and may add writes such as an audit entry. Raises
    `kvstore.Refused` (conflict) under sustained contention.

    If the keys may have been stolen, pass `drop_old` to replace them all. Existing access tokens then stop working
    within a minute, but users stay signed in because their refresh tokens remain valid.
    """
    updated = await _update_ring(store, lambda ring: KeyRing.new() if drop_old else ring.rotated(), on_rotate)
    return updated.current.kid


def _is_rotation_due(ring: KeyRing) -> bool:
    return now_ms() - ring.rotated_ms >= ROTATION_INTERVAL_S * 1000


def _is_ring_misdated(ring: KeyRing) -> bool:
    return is_misdated(ring.rotated_ms, now_ms())


async def _decode_ring(store: kvstore.Client, result: kvstore.RangeResult) -> KeyRing | None:
    record = record_of(result)
    if record is None or result.is_from_backup(record):
        return None
    return await personal_data(store, Service.USERS).decode(KeyRing, record.value)


async def _update_ring(
    store: kvstore.Client, change: Callable[[KeyRing], KeyRing], on_rotate: RotationHook | None = None
) -> KeyRing:

    async def body(txn: kvstore.Transaction) -> KeyRing:
        before = await _decode_ring(store, await txn.range(SIGNING_KEYS))
        after = change(before or KeyRing.new())
        if after != before:
            txn.put(SIGNING_KEYS, await personal_data(store, Service.USERS).encode(after, SHOP))
        if on_rotate is not None:
            await on_rotate(txn, after.current.kid)
        return after

    return await store.run_transaction(body)
