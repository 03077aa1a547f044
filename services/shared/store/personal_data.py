"""Encryption of personal data, with one key per customer.

    codec = personal_data(store, Service.USERS)
    value = await codec.encode(address, user_id)  # `Personal` fields are encrypted (`sealing.py`)
    address = await codec.decode(Address, value)

| key | value |
|---|---|
| `{service}/keys` | `ShopKeys`: the service's keys, wrapped with its master key (`master_keys.py`) |
| `{service}/first-start` | empty; prevents lost keys from being silently regenerated |
| `{service}/customer-key/{user}` | `CustomerKey`: a customer's key, wrapped with one of the service's keys |

Services have separate keys, so one cannot read another's personal data, even from a backup.

**Erasure.** Erasing an account deletes the customer's key, so the data encrypted with it is unreadable. Other
processes drop the key within `CACHE_TTL_S`. They cannot store readable data with it in the meantime: such a transaction
either reads the deleted account, or writes an audit entry whose IP address then cannot be decrypted.

**The shop key** (owner 0) encrypts data that must outlive an account or has no owner, such as delivery addresses on
orders and the IP addresses of staff and anonymous clients. Orders therefore need no key lookup.

**Pseudonyms.** In record keys, email addresses are replaced by an HMAC, and IP addresses are encrypted
deterministically with AES-SIV.

**Bootstrap.** The first process to connect to a new store generates its service's keys. Every process rereads them
every `POLL_EVERY_S`.

**Restores.** A backup may contain the keys of customers who have since been erased, so customer keys stay locked until
the user service has reapplied those erasures (`services/users/erasure/erased_list.py`). Orders are unaffected. Every
read of a customer key also checks the lock (`key_reads`).

**Cost.** Under 10 µs per record, plus one request per customer every `CACHE_TTL_S`.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog
from cachetools import TTLCache
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC
from msgspec import Struct

import kvstore
from services.shared.metering import unpaused
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.master_keys import SecretMasterKey, load_master_key
from services.shared.store.owners import Service
from services.shared.store.records import encode, record_of
from services.shared.store.sealing import KEY_BYTES, DataKey, R, is_blank, seal, sealed_part, unseal

SHOP: Final = 0
POLL_EVERY_S: Final = 60.0
CACHE_TTL_S: Final = 60.0
_CACHE_SIZE: Final = 10_000  # customers; about 4 MB
_LOCKED_MESSAGE: Final = (
    "The store was restored from a backup. Accounts are unavailable until the user service has reapplied recent "
    "erasures. Try again in a minute"
)
_ENCRYPTED_PREFIX: Final = "hidden-"
_PSEUDONYM_BYTES: Final = 16
# An attempt fails only if another process creates the same key concurrently.
_ATTEMPTS_MAX: Final = 4

log = structlog.get_logger("services.store")


class ShopKeys(Struct, frozen=True, tag_field="v", tag=1):
    """The stored service keys. `wrapped` is a `_Secrets` encrypted with the master key."""

    wrapped: bytes
    created_ms: int


class CustomerKey(Struct, frozen=True, tag_field="v", tag=1):
    wrapped: bytes


class _Secrets(Struct, frozen=True):
    """Key material: `customers` wraps customer keys, `shop` encrypts shop data, and `names` derives pseudonyms."""

    customers: bytes
    shop: bytes
    names: bytes


class _Keys(NamedTuple):
    """The unwrapped service keys. `are_locked` is true after a restore, until erasures are reapplied."""

    secrets: _Secrets
    shop: DataKey
    name_cipher: AESSIV
    name_hmac: HMAC  # copied for each use, which is much faster than creating one
    stored: ShopKeys
    are_locked: bool


decode_shop_keys: Final = msgspec.json.Decoder(ShopKeys).decode
_decode_customer_key: Final = msgspec.json.Decoder(CustomerKey).decode
_decode_secrets: Final = msgspec.msgpack.Decoder(_Secrets).decode
_encode_secrets: Final = msgspec.msgpack.Encoder().encode

_instances: Final = {service: weakref.WeakKeyDictionary[kvstore.Client, "PersonalData"]() for service in Service}


def shop_keys_key(service: Service) -> bytes:
    return service.prefix + b"keys"


def customer_key(service: Service, user_id: int) -> bytes:
    return b"%bcustomer-key/%d" % (service.prefix, user_id)


def key_reads(service: Service, *user_ids: int) -> list[kvstore.Range]:
    """Return reads for customer keys, preceded by one that detects a restore. Run them in a single transaction."""
    customer_reads = (kvstore.Range(customer_key(service, user_id)) for user_id in user_ids)
    return [kvstore.Range(shop_keys_key(service), keys_only=True), *customer_reads]


def erased_key(service: Service, user_id: int) -> bytes:
    return b"%berased-user/%d" % (service.prefix, user_id)


def personal_data(store: kvstore.Client, service: Service) -> PersonalData:
    """Return the shared `PersonalData` instance for a client and service."""
    instance = _instances[service].get(store)
    if instance is None:
        instance = _instances[service][store] = PersonalData(store, service)
    return instance


class PersonalData:
    """Encrypts and decrypts personal data. Use `personal_data` to get an instance."""

    def __init__(
        self,
        store: kvstore.Client,
        service: Service,
        clock_s: Callable[[], float] = time.monotonic,
        *,
        ignores_lock: bool = False,
    ) -> None:
        """`ignores_lock` is for reapplying erasures after a restore."""
        self._store = weakref.proxy(store)  # otherwise `_instances` would keep the client alive
        self._service = service
        self._record_key = shop_keys_key(service)
        self._ignores_lock = ignores_lock
        self._clock_s = clock_s
        self._keys: _Keys | None = None
        self._polled_at_s = float("-inf")
        self._poll_lock = asyncio.Lock()
        self._customer_keys: TTLCache[int, DataKey] = TTLCache(_CACHE_SIZE, CACHE_TTL_S, clock_s)

    # --- records and strings ------------------------------------------------------------------------------------------

    async def encode(self, record: Struct, owner: int) -> bytes:
        """Encode a record, encrypting its personal fields for `owner`, a user id or `SHOP`.

        If the owner has been erased, the personal fields are dropped.
        """
        keys = await self._shop_keys()
        if is_blank(record):
            return encode(record)
        return seal(record, owner, await self._get_or_create_key(keys, owner))

    async def decode(self, kind: type[R], value: bytes) -> R:
        """Decode a record, with blank personal fields if its owner has been erased.

        Raises `DecryptionError` or `msgspec.DecodeError`.
        """
        part = sealed_part(value)
        if part is None:
            return unseal(kind, value, None, None)
        return unseal(kind, value, part, self._cached_key(part.owner) or (await self._load({part.owner}))[part.owner])

    async def decode_all(self, kind: type[R], values: Sequence[bytes]) -> list[R]:
        """Decode several records, fetching all uncached keys in one request."""
        parts = [sealed_part(value) for value in values]
        keys_by_owner = await self._load({part.owner for part in parts if part is not None})
        keys = [keys_by_owner[part.owner] if part is not None else None for part in parts]
        return [unseal(kind, *args) for args in zip(values, parts, keys, strict=True)]

    async def shop_key(self) -> DataKey:
        """Return the shop key, for synchronous code."""
        return (await self._shop_keys()).shop

    async def seal_json(self, body: bytes) -> bytes:
        """Encrypt a JSON object with the shop key, and return it as a JSON string."""
        return encode((await self._shop_keys()).shop.encrypt(body))

    async def open_json(self, body: bytes) -> bytes:
        """Reverse `seal_json`. Unencrypted objects are returned unchanged."""
        if body[:1] != b'"':
            return body
        return (await self._shop_keys()).shop.decrypt(msgspec.json.decode(body, type=bytes))

    async def pseudonym(self, text: str) -> str:
        """Return a keyed hash of a string."""
        keys = await self._shop_keys()
        mac = keys.name_hmac.copy()
        mac.update(text.encode("utf-8", "replace"))
        return mac.finalize()[:_PSEUDONYM_BYTES].hex()

    async def encrypt_name(self, text: str) -> str:
        """Encrypt a string deterministically, giving a pseudonym that `decrypt_name` can reverse."""
        keys = await self._shop_keys()
        return _ENCRYPTED_PREFIX + keys.name_cipher.encrypt(text.encode(), None).hex()

    async def decrypt_name(self, name: str) -> str:
        keys = await self._shop_keys()
        if not name.startswith(_ENCRYPTED_PREFIX):
            return name
        return keys.name_cipher.decrypt(bytes.fromhex(name.removeprefix(_ENCRYPTED_PREFIX)), None).decode()

    # --- customer keys ------------------------------------------------------------------------------------------------

    async def new_key(self, user_id: int) -> list[kvstore.Put]:
        """Generate a key for a new account, and return the write to include in the transaction that creates it."""
        keys = await self._shop_keys()
        key, put = _new_key(self._service, keys, user_id)
        self._add_to_cache(key)  # safe before the commit, because the user id is not yet known elsewhere
        return [put]

    async def prime_cache(self, user_id: int, results: Sequence[kvstore.RangeResult]) -> None:
        """Cache a customer key from the results of `key_reads`, which saves a separate request."""
        await self._cache_results(await self._shop_keys(), [user_id], results)

    def forget(self, user_id: int) -> None:
        """Evict an erased account's key from the cache. Call after the erasure commits."""
        self._customer_keys.pop(user_id, None)

    async def _get_or_create_key(self, keys: _Keys, owner: int) -> DataKey | None:
        """Return the owner's key, creating it if needed, or None if the account has been erased."""
        for _ in range(_ATTEMPTS_MAX):
            existing = (await self._load({owner}))[owner]
            if existing is not None:
                return existing
            key, put = _new_key(self._service, keys, owner)
            guards = [
                kvstore.absent(customer_key(self._service, owner)),
                kvstore.absent(erased_key(self._service, owner)),
            ]
            with self._store.outside():  # the key is cached, so it must exist even if the caller's transaction fails
                result = await self._store.txn(guards, [put], [kvstore.Range(erased_key(self._service, owner))])
            if result.succeeded:
                self._add_to_cache(key)
                return key
            if result.ranges[0].records:
                return None
        raise RuntimeError(f"too many conflicts while creating the key for user {owner}")

    async def _load(self, owners: Iterable[int]) -> dict[int, DataKey | None]:
        """Return each owner's key, or None. Use the result, because cache entries may be evicted during the read."""
        by_owner = {owner: self._cached_key(owner) for owner in owners}
        missing = [owner for owner, key in by_owner.items() if key is None]
        if not missing:
            return by_owner
        keys = await self._shop_keys()
        by_owner[SHOP] = keys.shop
        missing = [owner for owner in missing if owner != SHOP]
        if missing:
            with self._store.outside():  # the cache is no part of the transaction that fills it
                results = (await self._store.txn(success=key_reads(self._service, *missing))).ranges
            loaded = await self._cache_results(keys, missing, results)
            if loaded is None:
                raise Problem("store_unavailable", _LOCKED_MESSAGE)
            by_owner |= loaded
        return by_owner

    async def _cache_results(
        self, keys: _Keys, user_ids: Sequence[int], results: Sequence[kvstore.RangeResult]
    ) -> dict[int, DataKey] | None:
        """Unwrap, cache and return the customer keys read by `key_reads`. Return None if they are locked."""
        shop_keys, *records = results
        are_locked = _are_locked(shop_keys)
        if not shop_keys.records or are_locked is not keys.are_locked:
            await self.poll()  # the store has just been restored or unlocked
            keys = self._keys or keys
        if are_locked and not self._ignores_lock:
            return None
        loaded: dict[int, DataKey] = {}
        for user_id, record in zip(user_ids, map(record_of, records), strict=True):
            if record is None:
                self.forget(user_id)  # the account was erased, or the store was restored
            else:
                loaded[user_id] = _unwrap_customer_key(keys, user_id, record)
                self._add_to_cache(loaded[user_id])
        return loaded

    def _cached_key(self, owner: int) -> DataKey | None:
        if owner == SHOP:
            return self._keys.shop if self._keys is not None else None
        try:
            return self._customer_keys[owner]  # faster than `get`, which reads the clock more often
        except KeyError:
            return None

    def _add_to_cache(self, key: DataKey) -> None:
        self._customer_keys[key.owner] = key

    # --- shop keys ----------------------------------------------------------------------------------------------------

    async def poll(self) -> None:
        """Reload the shop keys, generating them for a new store.

        Raises `kvstore.StartupError` if the master key is missing or wrong, or if the store has lost the keys.
        """
        self._polled_at_s = float("-inf")
        await self._shop_keys()

    @property
    def are_locked(self) -> bool:
        """Whether customer keys were locked at the last poll."""
        return self._keys is not None and self._keys.are_locked

    async def unlock(self) -> None:
        """Unlock customer keys after a restore.

        Restored shop keys are rewrapped with the current master key, so that the operator can safely delete an old one.

        This must also be called daily, or the key record grows so old that `RangeResult.is_from_backup` mistakes it for
        a restored one.
        """
        keys = await self._shop_keys()
        previous = keys.stored.wrapped
        wrapped = await _try_rewrap(self._service, previous) if keys.are_locked else previous
        await self._rewrite(
            lambda stored: msgspec.structs.replace(stored, wrapped=wrapped) if stored.wrapped == previous else stored,
            unlocks=True,
        )

    async def check_unlocked(self) -> None:
        await self.poll()
        if self.are_locked:
            raise Problem("store_unavailable", _LOCKED_MESSAGE)

    async def uses_current_master_key(self) -> bool:
        """Return whether the shop keys are known to be wrapped with the current key. A KMS does not reveal that."""
        master_key = load_master_key(self._service, create=False)
        keys = await self._shop_keys()
        return isinstance(master_key, SecretMasterKey) and master_key.is_current(keys.stored.wrapped)

    async def rewrap(self) -> None:
        """Rewrap the shop keys with the current master key. Call `check_unlocked` first."""
        assert self._keys is not None
        wrapped = await load_master_key(self._service, create=False).wrap(_encode_secrets(self._keys.secrets))
        await self._rewrite(lambda stored: msgspec.structs.replace(stored, wrapped=wrapped))

    async def _rewrite(self, change: Callable[[ShopKeys], ShopKeys], *, unlocks: bool = False) -> None:
        """Update the `ShopKeys` record. Any write lifts the restore lock, so a locked record requires `unlocks`."""

        async def body(txn: kvstore.Transaction) -> None:
            result = await txn.range(self._record_key)
            for record in result.records:
                if _are_locked(result) and not unlocks:
                    raise Problem("store_unavailable", _LOCKED_MESSAGE)
                txn.put(self._record_key, encode(change(decode_shop_keys(record.value))))

        await self._store.run_transaction(body)
        await self.poll()

    async def _shop_keys(self) -> _Keys:
        """Return the shop keys, reloading them if due. Concurrent requests use the cached keys."""
        if self._clock_s() - self._polled_at_s > POLL_EVERY_S and not (
            self._poll_lock.locked() and self._keys is not None
        ):
            async with unpaused(), self._poll_lock:
                if self._clock_s() - self._polled_at_s > POLL_EVERY_S:
                    with self._store.outside():  # the cache is no part of the transaction that refreshes it
                        self._keys = await self._read()
                    self._polled_at_s = self._clock_s()
        assert self._keys is not None
        return self._keys

    async def _read(self) -> _Keys:
        self._customer_keys.expire()  # drop expired keys from memory, as their owners may have been erased
        result = await self._store.range(self._record_key)
        if not result.records or _are_locked(result):
            self._customer_keys.clear()  # the restored store may not have these keys
        if not result.records:
            await self._create_shop_keys()
            result = await self._store.range(self._record_key)
        if not result.records:
            raise kvstore.StartupError(
                f"the store has lost the key record {self._record_key.decode()}: restore a backup that contains it, or "
                "start with an empty store"
            )
        stored = decode_shop_keys(result.records[0].value)
        are_locked = _are_locked(result)
        if self._keys is not None:
            cached = self._keys.stored
            # Rotation changes only `wrapped`, so keep the cached keys. This process may not have the new master key.
            if cached.wrapped == stored.wrapped or cached.created_ms == stored.created_ms:
                return self._keys._replace(stored=stored, are_locked=are_locked)
        material = _decode_secrets(await load_master_key(self._service, create=False).unwrap(stored.wrapped))
        name_cipher = AESSIV(hmac.digest(material.names, b"hide", "sha512"))
        return _Keys(
            material, DataKey(SHOP, material.shop), name_cipher, HMAC(material.names, SHA256()), stored, are_locked
        )

    async def _create_shop_keys(self) -> None:
        """Write the missing key record. Never generate replacements for lost keys, which existing records need."""
        marker_key = self._service.prefix + b"first-start"
        if self._keys is not None:
            # The restored backup predates the cached keys, which new records already depend on.
            wrapped = self._keys.stored.wrapped
        elif await self._store.get(marker_key) is None:
            material = _Secrets(*(secrets.token_bytes(KEY_BYTES) for _ in range(3)))
            wrapped = await load_master_key(self._service, create=True).wrap(_encode_secrets(material))
        else:
            return
        puts = [kvstore.Put(self._record_key, encode(ShopKeys(wrapped, now_ms()))), kvstore.Put(marker_key, b"")]
        await self._store.txn([kvstore.absent(self._record_key)], puts)


async def _try_rewrap(service: Service, wrapped: bytes) -> bytes:
    """Rewrap the shop keys, or return them unchanged on failure: this process may have an older master key."""
    try:
        master_key = load_master_key(service, create=False)
        return await master_key.wrap(await master_key.unwrap(wrapped))
    except Exception as error:  # a KMS may raise anything, and customers must not stay locked out
        log.warning("cannot rewrap the shop's keys; they still need the backup's master key", error=str(error))
        return wrapped


def _are_locked(shop_keys: kvstore.RangeResult) -> bool:
    return any(map(shop_keys.is_from_backup, shop_keys.records))


def _new_key(service: Service, keys: _Keys, user_id: int) -> tuple[DataKey, kvstore.Put]:
    secret = secrets.token_bytes(KEY_BYTES)
    wrapped = DataKey(user_id, keys.secrets.customers).encrypt(secret)
    return DataKey(user_id, secret), kvstore.Put(customer_key(service, user_id), encode(CustomerKey(wrapped)))


def _unwrap_customer_key(keys: _Keys, user_id: int, record: kvstore.Record) -> DataKey:
    wrapped = _decode_customer_key(record.value).wrapped
    return DataKey(user_id, DataKey(user_id, keys.secrets.customers).decrypt(wrapped))
