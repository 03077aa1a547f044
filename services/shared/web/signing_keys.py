"""The keys that sign access tokens. They are random, and the store keeps them.

Rules
1. There is no default key. The first process that needs one creates it. If several start at the same moment, all get
   the same key.
2. A key signs tokens for a day. Then the next process that signs replaces it. Backups contain the keys, so a stolen
   backup is soon of no use to sign tokens.
3. No process uses a key that comes from a backup. After a restore, the first process that signs creates a new key. So
   somebody who has the backup cannot sign tokens for the restored shop.
4. A key that was replaced still verifies tokens, for as long as a valid token can have its signature: processes may
   sign with a cached key for `CURRENT_AGE_S`, and a token lives for ten minutes. Then a lease deletes the key, and
   processes notice that within another `CURRENT_AGE_S`.
5. Processes read the keys again after `CURRENT_AGE_S`. For an unknown id they do so at once, but at most once in
   `REFRESH_INTERVAL_S`. So forged tokens cannot overload the store.

The algorithm is HS256. So every process that verifies tokens has the secret, and could also sign them.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.shared.store.ids import now_ms

ALGORITHM: Final = "HS256"
REFRESH_INTERVAL_S: Final = 1.0
CURRENT_AGE_S: Final = 60.0
SIGNS_S: Final = 24 * 3600.0
OLD_KEPT_S: Final = 2 * CURRENT_AGE_S + 610.0  # a token lives for 600 s, and clocks may differ by 10 s

KEY_PREFIX: Final = b"users/signing-key/"
CURRENT_KEY: Final = b"users/signing-key-current"

Also = Callable[[kvstore.Transaction, str], Awaitable[None]]


class SigningKey(Struct, frozen=True, tag_field="v", tag=1):
    """A key as the store keeps it. Anybody who can read this record can sign tokens."""

    kid: str
    algorithm: str
    secret: bytes
    created_ms: int


_decode_key = msgspec.json.Decoder(SigningKey).decode


class SigningKeys:
    """A cache of the store's keys. Make one per process."""

    def __init__(self, store: kvstore.Client, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.store = store
        self._clock_s = clock_s
        self._keys: dict[str, SigningKey] = {}
        self._current = ""
        self._loaded_at = float("-inf")
        self._loading = asyncio.Lock()
        self.generation = 0  # counts changes of the set of keys

    async def find(self, kid: str) -> SigningKey | None:
        """Return the key with this id, or None. For an unknown id, it reads the store again (rule 5)."""
        key = self._keys.get(kid)
        if key is None:
            await self._refresh(REFRESH_INTERVAL_S)
            key = self._keys.get(kid)
        return key

    @property
    def is_due(self) -> bool:
        """Whether it is time to read the keys again."""
        return self._clock_s() - self._loaded_at > CURRENT_AGE_S

    async def renew(self) -> None:
        """Read the keys again if that is due. While one request reads them, others use the present ones."""
        if self.is_due and not self._loading.locked():
            await self._refresh(CURRENT_AGE_S)

    async def current(self) -> SigningKey:
        """Return the key that signs new tokens. If there is none yet, or if it is a day old, create a new one."""
        if not self._current or self.is_due:
            await self._refresh(CURRENT_AGE_S if self._current else 0.0)
        key = self._keys.get(self._current)
        if key is None or now_ms() - key.created_ms >= SIGNS_S * 1000:
            await self._replace(self._current)
            await self._refresh(0.0)
        return self._keys[self._current]

    async def _refresh(self, at_most_every_s: float) -> None:
        async with self._loading:  # if another task has just read the keys, there is nothing left to do
            if self._clock_s() - self._loaded_at < at_most_every_s:
                return
            ranges = [kvstore.Range(KEY_PREFIX, kvstore.prefix_end(KEY_PREFIX)), kvstore.Range(CURRENT_KEY)]
            keys, current = (await self.store.txn(success=ranges)).ranges
            decoded = [_decode_key(record.value) for record in keys.records if not keys.is_from_backup(record)]
            fresh = {key.kid: key for key in decoded}
            if fresh != self._keys:
                self._keys = fresh
                self.generation += 1
            self._current = current.records[0].value.decode() if current.records else ""
            self._loaded_at = self._clock_s()

    async def _replace(self, seen: str) -> None:
        """Create a new key, unless another process has done so since this one saw that `seen` is the current one."""
        key = _new_key()

        async def body(txn: kvstore.Transaction) -> None:
            current = await txn.get(CURRENT_KEY)
            if (current.value.decode() if current is not None else "") == seen:
                await _put_current(self.store, txn, key, drop_old=False)

        await self.store.run_transaction(body)


async def rotate(store: kvstore.Client, *, drop_old: bool = False, also: Also | None = None) -> str:
    """Create a new key, make it the current one, and return its id. `also` gets the transaction and that id, and may
    add writes, such as an entry in the audit log. Raises `kvstore.Refused` (conflict) if others keep rotating keys.

    With `drop_old`, older keys are deleted at once. That is for a key that may have been stolen. Its access tokens are
    refused within `CURRENT_AGE_S`. Users stay signed in: clients get new access tokens with their refresh tokens, which
    need no such key.
    """
    key = _new_key()

    async def body(txn: kvstore.Transaction) -> None:
        await _put_current(store, txn, key, drop_old)
        if also is not None:
            await also(txn, key.kid)

    await store.run_transaction(body)
    return key.kid


def _new_key() -> SigningKey:
    return SigningKey(secrets.token_hex(8), ALGORITHM, secrets.token_bytes(32), now_ms())


async def _put_current(store: kvstore.Client, txn: kvstore.Transaction, key: SigningKey, drop_old: bool) -> None:
    """Write the new current key within `txn`. Older keys go, or get a lease (rule 4). If two processes do this at the
    same moment, the second one starts again, because the range of keys has changed."""
    found = await txn.range(prefix=KEY_PREFIX)
    lease = 0
    for record in found.records:
        if drop_old or found.is_from_backup(record):
            txn.delete(record.key)
        elif not record.lease:  # a key with a lease was replaced before
            lease = lease or (await store.grant_lease(OLD_KEPT_S)).lease
            txn.put(record.key, record.value, lease=lease)
    txn.put(KEY_PREFIX + key.kid.encode(), msgspec.json.encode(key))
    txn.put(CURRENT_KEY, key.kid.encode())
