"""The public keys that verify access tokens. The user service publishes them as a JSON Web Key Set (RFC 7517, with the
Ed25519 keys of RFC 8037). No other program has a key that makes tokens.

Rules for the order service (`FetchedKeys`)
1. It fetches the keys in the background, every `FETCH_EVERY_S`. The user service publishes a key a day before it signs
   with it. So no request has to wait for the user service.
2. It keeps a copy in its own store. So it can start while the user service is down. A copy from a backup is not used,
   because it may have a key that was stolen and revoked since.
3. A token with an unknown key waits for the next fetch: after a theft, a new key signs at once. Fetches are at least
   `FETCH_PAUSE_S` apart, and at most `WAITING_MAX` requests wait. So forged tokens cannot overload either service.
4. A token with an unknown key is refused only if the key set was fetched after the token arrived. If that fetch fails,
   the response is 503.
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
from services.shared.problems import Problem
from services.shared.store.records import encode, record_of, revision_of

ALGORITHM: Final = "EdDSA"
JWKS_PATH: Final = "/.well-known/jwks.json"
COPY_KEY: Final = b"orders/public-keys"
FETCH_EVERY_S: Final = 30.0  # for this long, tokens of a dropped key may still be accepted
FETCH_PAUSE_S: Final = 1.0
WAITING_MAX: Final = 256  # a small part of the requests that a process may have in flight
_FETCH_TIMEOUT: Final = aiohttp.ClientTimeout(total=3.0)
_RESPONSE_BYTES_MAX: Final = 64 * 1024  # some 500 keys. There are usually two or three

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
    """The keys that a process knows. Make one per process."""

    def __init__(self, store: kvstore.Client, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.store = store
        self.generation = 0  # counts how often keys were removed
        self._clock_s = clock_s
        self._keys: dict[str, Ed25519PublicKey] = {}
        self._loading = asyncio.Lock()
        self._loads = self._ended = 0  # the numbers of the last load that has begun, and of the last that has ended
        self._outcome: bool | kvstore.KvError = False
        self._due_s = float("inf")

    @property
    def is_due(self) -> bool:
        """Whether a request has to call `renew` before it uses the keys."""
        return self._clock_s() > self._due_s

    async def renew(self) -> None:
        """Load the keys again if that is due. While one request loads them, others use the current ones."""
        if self.is_due and not self._loading.locked():
            await self.reload()

    async def find(self, kid: str) -> Ed25519PublicKey | None:
        """Return the key with this id, or None if it is not in use. Raises `Problem` `keys_unavailable`."""
        if kid not in self._keys and not await self._look_for(kid) and kid not in self._keys:
            raise Problem("keys_unavailable", "The user service cannot be asked for this token's key now; try again")
        return self._keys.get(kid)

    async def reload(self, wanted: str | None = None) -> bool:
        """Load the keys, and return whether their source has responded. Callers at the same moment share one load,
        which begins after all of them have called. If an earlier load brings the key `wanted`, that is enough. Raises
        `kvstore.KvError`."""
        begun = self._loads
        async with self._loading:
            if wanted in self._keys:
                return True
            if self._ended <= begun:
                await self._pause()
                self._loads += 1
                try:
                    self._outcome = await self._load()
                except kvstore.KvError as error:  # otherwise each caller would wait for the store, one after the other
                    self._outcome = error
                self._ended = self._loads
            if isinstance(self._outcome, kvstore.KvError):
                raise self._outcome
            return self._outcome

    async def _look_for(self, kid: str) -> bool:
        """Try to get an unknown key. Return whether the current keys are newer than this call."""
        return await self.reload(kid)

    async def _pause(self) -> None:  # noqa: B027
        """Wait until the source may be asked again."""

    @abstractmethod
    async def _load(self) -> bool:
        """Pass the current keys to `_take`. Return whether their source has responded."""

    def _take(self, found: KeySet) -> None:
        keys = {
            key.kid: Ed25519PublicKey.from_public_bytes(base64.urlsafe_b64decode(key.x + "=")) for key in found.keys
        }
        if any(keys.get(kid) != key for kid, key in self._keys.items()):
            self.generation += 1
        self._keys = keys


class FetchedKeys(PublicKeys):
    """The keys that the user service at `users_url` publishes. If that is empty, only the store's copy is used, which
    somebody has to write to `COPY_KEY`. That is for tests and benchmarks."""

    def __init__(self, store: kvstore.Client, users_url: str, clock_s: Callable[[], float] = time.monotonic) -> None:
        super().__init__(store, clock_s)
        self._url = users_url and users_url.rstrip("/") + JWKS_PATH
        self._fetched_at_s = float("-inf")
        self._copy_revision = 0
        self._waiting = 0
        self._is_failing = False

    async def run(self) -> None:
        """Keep the keys up to date, until the task is cancelled."""
        while True:
            try:
                await self.reload()
            except kvstore.KvError as error:
                log.warning("cannot use the store's copy of the public keys", code=error.code)
            await asyncio.sleep(FETCH_EVERY_S if self._keys or not self._url else FETCH_PAUSE_S)

    async def _look_for(self, kid: str) -> bool:
        if self._waiting >= WAITING_MAX:
            return False
        self._waiting += 1
        try:
            if not self._keys:  # the process has just started, and the user service may be slow
                await self._read_copy()
            return kid in self._keys or await self.reload(kid)
        finally:
            self._waiting -= 1

    async def _pause(self) -> None:
        if self._url:
            await asyncio.sleep(self._fetched_at_s + FETCH_PAUSE_S - self._clock_s())

    async def _load(self) -> bool:
        copy, revision = await self._read_copy(takes=not self._url)
        if not self._url:
            return True
        self._fetched_at_s = self._clock_s()
        fetched = await self._fetch()
        if fetched is None:
            await self._read_copy(takes=True)
            return False
        self._take(fetched)
        self._copy_revision = max(self._copy_revision, revision)
        if fetched != copy:  # if another process has written meanwhile, its keys may be newer
            await self.store.txn([kvstore.unchanged(COPY_KEY, revision)], [kvstore.Put(COPY_KEY, encode(fetched))])
        return True

    async def _read_copy(self, *, takes: bool = False) -> tuple[KeySet | None, int]:
        """Return the store's copy and its revision. If the copy is new to this process, use its keys, but only with
        `takes`, or if there are no others. So an old copy brings no dropped key back while the user service
        responds."""
        found = await self.store.range(COPY_KEY)
        record = record_of(found)
        if record is None or found.is_from_backup(record):
            return None, revision_of(record)
        try:
            copy = msgspec.json.decode(record.value, type=KeySet)
        except (msgspec.DecodeError, UnicodeDecodeError):
            log.error("the store's copy of the public keys is damaged, and is not used")
            return None, record.mod_revision
        if (takes or not self._keys) and record.mod_revision > self._copy_revision:
            self._copy_revision = record.mod_revision
            self._take(copy)
        return copy, record.mod_revision

    async def _fetch(self) -> KeySet | None:
        """Return the keys of the user service, or None if it does not give them. Logs the first failure of a row."""
        try:
            async with aiohttp.request("GET", self._url, timeout=_FETCH_TIMEOUT, allow_redirects=False) as response:
                response.raise_for_status()
                body = b""
                while len(body) < _RESPONSE_BYTES_MAX and not response.content.at_eof():
                    body += await response.content.read(_RESPONSE_BYTES_MAX)
            fetched = msgspec.json.decode(body, type=KeySet)
        except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
            if not self._is_failing:
                log.warning("cannot fetch the public keys; the known ones stay", url=self._url, error=repr(error))
            fetched = None
        self._is_failing = fetched is None
        return fetched
