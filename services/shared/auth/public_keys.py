"""Public keys for verifying access tokens.

Only the user service can sign tokens. It publishes its Ed25519 public keys as a JSON Web Key Set (RFC 7517, RFC 8037),
which the order service consumes through `FetchedKeys`:

1. Keys are fetched in the background every `FETCH_EVERY_S`. A key is published a day before its first use, so requests
   normally never wait for the user service.
2. A copy is kept in the store, so the service can start while the user service is down. A copy restored from a backup
   is ignored, because it may contain a key that has since been revoked.
3. A token with an unknown key waits for the next fetch, because a compromised key is replaced without notice. Fetches
   are at least `FETCH_INTERVAL_MIN_S` apart and at most `WAITERS_MAX` requests wait, so forged tokens cannot overload
   either service.
4. Such a token is rejected only if the key set was fetched after it arrived. If that fetch fails, the response is 503.
"""

from __future__ import annotations

import asyncio
import base64
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Annotated, Final, Literal

import aiohttp
import msgspec
import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from msgspec import Meta, Struct

import kvstore
from services.shared.http.retries import retry_repeatable
from services.shared.metering import unpaused
from services.shared.problems import Problem
from services.shared.store.records import encode, record_of, revision_of

ALGORITHM: Final = "EdDSA"
JWKS_PATH: Final = "/.well-known/jwks.json"
COPY_KEY: Final = b"orders/public-keys"
FETCH_EVERY_S: Final = 30.0  # a removed key may still be accepted for this long
FETCH_INTERVAL_MIN_S: Final = 1.0
WAITERS_MAX: Final = 256  # a small fraction of the in-flight request limit
_FETCH_TIMEOUT: Final = aiohttp.ClientTimeout(total=3.0)
_RESPONSE_BYTES_MAX: Final = 64 * 1024  # about 500 keys; two or three is typical

log = structlog.get_logger("services")


class PublicKey(Struct, frozen=True):
    """A JSON Web Key. `x` is the public key, in base64url."""

    kty: Literal["OKP"]
    crv: Literal["Ed25519"]
    alg: Literal["EdDSA"]
    use: Literal["sig"]
    kid: str
    x: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_-]{43}\Z")]


class KeySet(Struct, frozen=True):
    """All keys that may have signed a valid token, and the one that will sign next."""

    keys: tuple[PublicKey, ...]


class PublicKeys(ABC):
    """A cache of public keys. Create one per process."""

    def __init__(self, store: kvstore.Client, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.store = store
        self.generation = 0  # incremented whenever a key is removed
        self._clock_s = clock_s
        self._keys: dict[str, Ed25519PublicKey] = {}
        self._load_lock = asyncio.Lock()
        self._last_started_load = self._last_finished_load = 0  # sequence numbers of loads
        self._outcome: bool | kvstore.KvError = False
        self._reload_at_s = float("inf")

    @property
    def is_due(self) -> bool:
        """Whether `renew` must be called before the keys are used."""
        return self._clock_s() > self._reload_at_s

    async def renew(self) -> None:
        if self.is_due and not self._load_lock.locked():
            await self.reload()

    async def find(self, kid: str) -> Ed25519PublicKey | None:
        """Return the key with this id, or None if it is not in use. Raises `Problem` `keys_unavailable`."""
        if kid not in self._keys and not await self._load_unknown(kid) and kid not in self._keys:
            raise Problem("keys_unavailable", "Cannot fetch this token's key from the user service; try again")
        return self._keys.get(kid)

    async def reload(self, kid: str | None = None) -> bool:
        """Load the keys and return whether the source responded. Raises `kvstore.KvError`.

        Concurrent callers share one load, but never one that started before their call, as its result could be stale.
        The load is skipped if the key `kid` is already cached.
        """
        started_before_call = self._last_started_load
        async with unpaused(), self._load_lock:
            if kid in self._keys:
                return True
            if self._last_finished_load <= started_before_call:
                await self._throttle()
                self._last_started_load += 1
                try:
                    self._outcome = await self._load()
                # Share the error, so that callers do not each wait for the store in turn.
                except kvstore.KvError as error:
                    self._outcome = error
                self._last_finished_load = self._last_started_load
            if isinstance(self._outcome, kvstore.KvError):
                raise self._outcome
            return self._outcome

    async def _load_unknown(self, kid: str) -> bool:
        """Try to load an unknown key. Return whether the result is conclusive."""
        return await self.reload(kid)

    async def _throttle(self) -> None:  # noqa: B027
        """Wait until the source may be queried again."""

    @abstractmethod
    async def _load(self) -> bool:
        """Pass the current keys to `_set_keys`, and return whether the source responded."""

    def _set_keys(self, key_set: KeySet) -> None:
        keys = {
            key.kid: Ed25519PublicKey.from_public_bytes(base64.urlsafe_b64decode(key.x + "=")) for key in key_set.keys
        }
        if any(keys.get(kid) != key for kid, key in self._keys.items()):
            self.generation += 1
        self._keys = keys


class FetchedKeys(PublicKeys):
    """Keys fetched from the user service at `users_url`.

    Tests and benchmarks may pass an empty URL and write the keys to `COPY_KEY` themselves.
    """

    def __init__(self, store: kvstore.Client, users_url: str, clock_s: Callable[[], float] = time.monotonic) -> None:
        super().__init__(store, clock_s)
        self._url = users_url and users_url.rstrip("/") + JWKS_PATH
        self._fetched_at_s = float("-inf")
        self._copy_revision = 0
        self._waiter_count = 0
        self._is_failing = False

    async def run(self) -> None:
        """Keep the keys up to date until cancelled."""
        while True:
            try:
                await self.reload()
            except kvstore.KvError as error:
                log.warning("cannot access the stored copy of the public keys", code=error.code)
            await asyncio.sleep(FETCH_EVERY_S if self._keys or not self._url else FETCH_INTERVAL_MIN_S)

    async def _load_unknown(self, kid: str) -> bool:
        if self._waiter_count >= WAITERS_MAX:
            return False
        self._waiter_count += 1
        try:
            if not self._keys:  # the process has just started, and the user service may be slow
                await self._read_copy()
            return kid in self._keys or await self.reload(kid)
        finally:
            self._waiter_count -= 1

    async def _throttle(self) -> None:
        if self._url:
            await asyncio.sleep(self._fetched_at_s + FETCH_INTERVAL_MIN_S - self._clock_s())

    async def _load(self) -> bool:
        copy, revision = await self._read_copy(adopt=not self._url)
        if not self._url:
            return True
        self._fetched_at_s = self._clock_s()
        key_set = await self._fetch()
        if key_set is None:
            await self._read_copy(adopt=True)
            return False
        self._set_keys(key_set)
        self._copy_revision = max(self._copy_revision, revision)
        if key_set != copy:  # write conditionally, because another process may have stored newer keys
            await self.store.txn([kvstore.unchanged(COPY_KEY, revision)], [kvstore.Put(COPY_KEY, encode(key_set))])
        return True

    async def _read_copy(self, *, adopt: bool = False) -> tuple[KeySet | None, int]:
        """Return the stored copy and its revision.

        A copy that is new to this process is installed only if `adopt` is set or no keys are loaded. This prevents a
        stale copy from reviving a removed key while the user service is reachable.
        """
        result = await self.store.range(COPY_KEY)
        record = record_of(result)
        if record is None or result.is_from_backup(record):
            return None, revision_of(record)
        try:
            copy = msgspec.json.decode(record.value, type=KeySet)
        except (msgspec.DecodeError, UnicodeDecodeError):
            log.error("ignoring the damaged copy of the public keys in the store")
            return None, record.mod_revision
        if (adopt or not self._keys) and record.mod_revision > self._copy_revision:
            self._copy_revision = record.mod_revision
            self._set_keys(copy)
        return copy, record.mod_revision

    async def _fetch(self) -> KeySet | None:
        try:
            async with aiohttp.request(
                "GET", self._url, timeout=_FETCH_TIMEOUT, allow_redirects=False, middlewares=[retry_repeatable]
            ) as response:
                response.raise_for_status()
                body = b""
                while len(body) < _RESPONSE_BYTES_MAX and not response.content.at_eof():
                    body += await response.content.read(_RESPONSE_BYTES_MAX)
            key_set = msgspec.json.decode(body, type=KeySet)
        except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
            if not self._is_failing:
                log.warning("cannot fetch the public keys; using cached keys", url=self._url, error=repr(error))
            key_set = None
        self._is_failing = key_set is None
        return key_set
