"""Personal data: encrypted in the store, with a key for each customer.

    personal = personal_data(store, Service.USERS)
    value = await personal.encode(address, user_id)  # `Personal` fields are encrypted (`sealing.py`)
    address = await personal.decode(Address, value)

| key | holds |
|---|---|
| `{service}/keys` | `ShopKeys`: the service's own keys, encrypted with its master key (`master_keys.py`) |
| `{service}/first-start` | nothing: the service has had keys. If they are lost, it does not make new ones |
| `{service}/customer-key/{user}` | `CustomerKey`: the key of a customer, encrypted with one of the service's keys |

Each service has its own keys. So one service cannot read the personal data of another, even from a backup.

**Erasure.** The transaction that erases an account deletes the customer's key. From then on, nobody can read what was
encrypted with it, wherever a copy is. Other processes forget the key within `KEPT_S`. They cannot store new data with
it: each such transaction reads the account, which is gone, or writes an entry of the audit log, which then has no
readable IP address.

**The shop's own key** (owner 0) encrypts data that must outlive an account, or that belongs to nobody: the delivery
addresses of orders, the IP addresses of staff and of strangers. So an order needs no additional request.

**Pseudonyms.** Keys of records hold no email, but its HMAC with a key of the shop. They hold no IP address, but
its encryption by AES-SIV, which always gives the same text.

**Bootstrap.** The first process that connects to a new store generates its service's keys. Each process reads them
again every `POLL_EVERY_S`.

**After a restore**, a backup may hold keys of customers whose accounts were erased since. So the keys of customers are
locked, until the user service has erased these accounts again (`services/users/erasure/erased_list.py`). Orders go on
meanwhile. Each read of a customer's key tells a running process whether they are locked (`key_reads`).

**Cost.** Less than 10 µs for a record, and one request for each customer in `KEPT_S`.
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
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.master_keys import open_master_key
from services.shared.store.owners import Service
from services.shared.store.records import encode, record_of
from services.shared.store.sealing import KEY_BYTES, DataKey, R, is_blank, seal, sealed_part, unseal

SHOP: Final = 0
POLL_EVERY_S: Final = 60.0
KEPT_S: Final = 60.0
_KEPT_MAX: Final = 10_000  # customers, some 4 MB
_LOCKED: Final = (
    "The store was restored from a backup. The user service has to erase some accounts again before anybody can use "
    "theirs. Try again in a minute"
)
_HIDDEN: Final = "hidden-"
_PSEUDONYM_BYTES: Final = 16
# Each attempt fails only if another process makes the same key at this moment.
_ATTEMPTS_MAX: Final = 4

log = structlog.get_logger("services.store")


class ShopKeys(Struct, frozen=True, tag_field="v", tag=1):
    """The record of the shop's keys. `wrapped` has a `_Secrets`, encrypted with the master key."""

    wrapped: bytes
    created_ms: int


class CustomerKey(Struct, frozen=True, tag_field="v", tag=1):
    wrapped: bytes


class _Secrets(Struct, frozen=True):
    """`customers` encrypts the keys of customers, `shop` the shop's own data. `names` makes pseudonyms."""

    customers: bytes
    shop: bytes
    names: bytes


class _Keys(NamedTuple):
    """`are_locked`: the store was restored, and accounts have to be erased again."""

    secrets: _Secrets
    shop: DataKey
    hiding: AESSIV
    naming: HMAC  # to copy it is much faster than to make a new one
    stored: ShopKeys
    are_locked: bool


decode_shop_keys: Final = msgspec.json.Decoder(ShopKeys).decode
_decode_customer_key: Final = msgspec.json.Decoder(CustomerKey).decode
_decode_secrets: Final = msgspec.msgpack.Decoder(_Secrets).decode
_encode_secrets: Final = msgspec.msgpack.Encoder().encode

_all: Final = {service: weakref.WeakKeyDictionary[kvstore.Client, "PersonalData"]() for service in Service}


def keys_key(service: Service) -> bytes:
    """Return the key of the record with a service's own keys."""
    return service.prefix + b"keys"


def customer_key(service: Service, user_id: int) -> bytes:
    return b"%bcustomer-key/%d" % (service.prefix, user_id)


def key_reads(service: Service, *user_ids: int) -> list[kvstore.Range]:
    """Return the reads of customers' keys. The first one tells whether the store was restored. Make all of them in one
    transaction."""
    of_customers = (kvstore.Range(customer_key(service, user_id)) for user_id in user_ids)
    return [kvstore.Range(keys_key(service), keys_only=True), *of_customers]


def erased_key(service: Service, user_id: int) -> bytes:
    """Return the key of a service's marker that an account was erased."""
    return b"%berased-user/%d" % (service.prefix, user_id)


def personal_data(store: kvstore.Client, service: Service) -> PersonalData:
    """Return the keys of a service. All parts of a process that use the same client share them."""
    found = _all[service].get(store)
    if found is None:
        found = _all[service][store] = PersonalData(store, service)
    return found


class PersonalData:
    """Encrypts and decrypts personal data. Get it with `personal_data`."""

    def __init__(
        self,
        store: kvstore.Client,
        service: Service,
        clock_s: Callable[[], float] = time.monotonic,
        *,
        ignores_lock: bool = False,
    ) -> None:
        """`ignores_lock` is for the code that erases accounts again after a restore."""
        self._store = weakref.proxy(store)  # otherwise `_all` would keep the client for ever
        self._service = service
        self._keys_key = keys_key(service)
        self._ignores_lock = ignores_lock
        self._clock_s = clock_s
        self._keys: _Keys | None = None
        self._polled_s = float("-inf")
        self._polling = asyncio.Lock()
        self._of_customers: TTLCache[int, DataKey] = TTLCache(_KEPT_MAX, KEPT_S, clock_s)

    # --- records and texts --------------------------------------------------------------------------------------------

    async def encode(self, record: Struct, owner: int) -> bytes:
        """Return a record as it is stored, with its personal fields encrypted for `owner`: a user's id, or `SHOP`. If
        that account was erased, the personal fields are left out."""
        keys = await self._shop_keys()
        if is_blank(record):
            return encode(record)
        return seal(record, owner, await self._key(keys, owner))

    async def decode(self, kind: type[R], value: bytes) -> R:
        """Return a stored record. If its owner was erased, the personal fields are blank. Raises `Unreadable`, and
        `msgspec.DecodeError`."""
        part = sealed_part(value)
        if part is None:
            return unseal(kind, value, None, None)
        return unseal(kind, value, part, self._known(part.owner) or (await self._load({part.owner}))[part.owner])

    async def decode_all(self, kind: type[R], values: Sequence[bytes]) -> list[R]:
        """Return stored records, as `decode` does. All missing keys are read with one request."""
        parts = [sealed_part(value) for value in values]
        known = await self._load({part.owner for part in parts if part is not None})
        keys = [known[part.owner] if part is not None else None for part in parts]
        return [unseal(kind, *one) for one in zip(values, parts, keys, strict=True)]

    async def shop_key(self) -> DataKey:
        """Return the shop's own key, for code that cannot wait while it encrypts."""
        return (await self._shop_keys()).shop

    async def seal_json(self, body: bytes) -> bytes:
        """Return an object in JSON as a text in JSON, encrypted with the service's key."""
        return encode((await self._shop_keys()).shop.encrypt(body))

    async def open_json(self, body: bytes) -> bytes:
        """Return the object that was given to `seal_json`. An object that is not encrypted is returned as it is."""
        if body[:1] != b'"':
            return body
        return (await self._shop_keys()).shop.decrypt(msgspec.json.decode(body, type=bytes))

    async def pseudonym(self, text: str) -> str:
        """Return a name for a text that cannot be reversed without the shop's keys."""
        keys = await self._shop_keys()
        naming = keys.naming.copy()
        naming.update(text.encode("utf-8", "replace"))
        return naming.finalize()[:_PSEUDONYM_BYTES].hex()

    async def hide(self, text: str) -> str:
        """Return a name for a text, as `pseudonym` does, but `show` can reverse it."""
        keys = await self._shop_keys()
        return _HIDDEN + keys.hiding.encrypt(text.encode(), None).hex()

    async def show(self, name: str) -> str:
        """Return the text that was given to `hide`."""
        keys = await self._shop_keys()
        if not name.startswith(_HIDDEN):
            return name
        return keys.hiding.decrypt(bytes.fromhex(name.removeprefix(_HIDDEN)), None).decode()

    # --- keys of customers --------------------------------------------------------------------------------------------

    async def new_key(self, user_id: int) -> list[kvstore.Put]:
        """Make the key of a new account. Returns its write, for the transaction that creates the account."""
        keys = await self._shop_keys()
        key, put = _new_key(self._service, keys, user_id)
        self._keep(key)  # nobody else knows this user yet
        return [put]

    async def learn(self, user_id: int, found: Sequence[kvstore.RangeResult]) -> None:
        """Take over a customer's key that the caller has read together with other records. This saves a request.
        `found` are the results of `key_reads`."""
        await self._take(await self._shop_keys(), [user_id], found)

    def forget(self, user_id: int) -> None:
        """Forget the key of an erased account. Call it after the transaction."""
        self._of_customers.pop(user_id, None)

    async def _key(self, keys: _Keys, owner: int) -> DataKey | None:
        """Return the key to encrypt with, or None if the account was erased. An owner without a key gets one."""
        for _ in range(_ATTEMPTS_MAX):
            known = (await self._load({owner}))[owner]
            if known is not None:
                return known
            made, put = _new_key(self._service, keys, owner)
            free = [
                kvstore.absent(customer_key(self._service, owner)),
                kvstore.absent(erased_key(self._service, owner)),
            ]
            result = await self._store.txn(free, [put], [kvstore.Range(erased_key(self._service, owner))])
            if result.succeeded:
                self._keep(made)
                return made
            if result.ranges[0].records:
                return None
        raise RuntimeError(f"others kept changing the key of user {owner}")

    async def _load(self, owners: Iterable[int]) -> dict[int, DataKey | None]:
        """Return the keys of these owners, and None for erased customers. Use only the result: while some keys are
        read, others may be forgotten."""
        known = {owner: self._known(owner) for owner in owners}
        missing = [owner for owner, key in known.items() if key is None]
        if not missing:
            return known
        keys = await self._shop_keys()
        known[SHOP] = keys.shop
        missing = [owner for owner in missing if owner != SHOP]
        if missing:
            found = (await self._store.txn(success=key_reads(self._service, *missing))).ranges
            taken = await self._take(keys, missing, found)
            if taken is None:
                raise Problem("store_unavailable", _LOCKED)
            known |= taken
        return known

    async def _take(
        self, keys: _Keys, user_ids: Sequence[int], found: Sequence[kvstore.RangeResult]
    ) -> dict[int, DataKey] | None:
        """Keep the customers' keys that were read by `key_reads`, and return them. Return None if they are locked."""
        shop_keys, *records = found
        are_locked = _are_locked(shop_keys)
        if not shop_keys.records or are_locked is not keys.are_locked:
            await self.poll()  # the store was restored a moment ago, or the keys were unlocked
            keys = self._keys or keys
        if are_locked and not self._ignores_lock:
            return None
        taken: dict[int, DataKey] = {}
        for user_id, record in zip(user_ids, map(record_of, records), strict=True):
            if record is None:
                self.forget(user_id)  # the account was erased, or the store was restored
            else:
                taken[user_id] = _unwrapped(keys, user_id, record)
                self._keep(taken[user_id])
        return taken

    def _known(self, owner: int) -> DataKey | None:
        if owner == SHOP:
            return self._keys.shop if self._keys is not None else None
        try:
            return self._of_customers[owner]  # faster than `get`, which asks the clock more often
        except KeyError:
            return None

    def _keep(self, key: DataKey) -> None:
        self._of_customers[key.owner] = key

    # --- keys of the shop ---------------------------------------------------------------------------------------------

    async def poll(self) -> None:
        """Read the shop's keys now. A new store gets its keys. Raises `kvstore.StartupError` if the master key is
        missing or wrong, or if the store has lost the keys."""
        self._polled_s = float("-inf")
        await self._shop_keys()

    @property
    def are_locked(self) -> bool:
        """Whether the keys of customers are locked, as `poll` has found it."""
        return self._keys is not None and self._keys.are_locked

    async def unlock(self) -> None:
        """Allow the use of customers' keys again, after a restore. Also call this once a day. Otherwise the record of
        the shop's keys gets so old that it looks like one from a backup (`RangeResult.is_from_backup`).

        A backup may have the shop's keys under an old master key. They get the current one. Otherwise, nobody could
        read the data any more when the operator deletes the old key."""
        keys = await self._shop_keys()
        was = keys.stored.wrapped
        wrapped = await _wrapped_again(self._service, was) if keys.are_locked else was
        await self._rewrite(
            lambda stored: msgspec.structs.replace(stored, wrapped=wrapped) if stored.wrapped == was else stored,
            unlocks=True,
        )

    async def check_unlocked(self) -> None:
        """Raises what `poll` raises, and `Problem` `store_unavailable` if the keys of customers are locked."""
        await self.poll()
        if self.are_locked:
            raise Problem("store_unavailable", _LOCKED)

    async def wrap_again(self) -> None:
        """Encrypt the shop's keys with the current master key. Nothing else has to change. Call `check_unlocked`
        before."""
        assert self._keys is not None
        wrapped = await open_master_key(self._service, may_make=False).wrap(_encode_secrets(self._keys.secrets))
        await self._rewrite(lambda stored: msgspec.structs.replace(stored, wrapped=wrapped))

    async def _rewrite(self, change: Callable[[ShopKeys], ShopKeys], *, unlocks: bool = False) -> None:
        """Change the record of the shop's keys. After a restore, any write of it unlocks the keys of customers, so all
        but `unlock` have to wait. Raises `Problem` `store_unavailable`."""

        async def body(txn: kvstore.Transaction) -> None:
            found = await txn.range(self._keys_key)
            for record in found.records:
                if _are_locked(found) and not unlocks:
                    raise Problem("store_unavailable", _LOCKED)
                txn.put(self._keys_key, encode(change(decode_shop_keys(record.value))))

        await self._store.run_transaction(body)
        await self.poll()

    async def _shop_keys(self) -> _Keys:
        """Return the shop's keys, and read them again if that is due. Meanwhile other requests use the known ones."""
        if self._clock_s() - self._polled_s > POLL_EVERY_S and not (self._polling.locked() and self._keys is not None):
            async with self._polling:
                if self._clock_s() - self._polled_s > POLL_EVERY_S:
                    self._keys = await self._read()
                    self._polled_s = self._clock_s()
        assert self._keys is not None
        return self._keys

    async def _read(self) -> _Keys:
        self._of_customers.expire()  # some of these customers may be erased by now
        found = await self._store.range(self._keys_key)
        if not found.records or _are_locked(found):
            self._of_customers.clear()  # the restored store may not have these keys
        if not found.records:
            await self._make_shop_keys()
            found = await self._store.range(self._keys_key)
        if not found.records:
            raise kvstore.StartupError(
                f"the store has lost the record {self._keys_key.decode()} with its keys: restore a backup "
                "that has it, or start with an empty store"
            )
        stored, are_locked = decode_shop_keys(found.records[0].value), _are_locked(found)
        if self._keys is not None:
            known = self._keys.stored
            # A new master key changes only `wrapped`. So this process goes on, even if it cannot read that key yet.
            if known.wrapped == stored.wrapped or known.created_ms == stored.created_ms:
                return self._keys._replace(stored=stored, are_locked=are_locked)
        made = _decode_secrets(await open_master_key(self._service, may_make=False).unwrap(stored.wrapped))
        hiding = AESSIV(hmac.digest(made.names, b"hide", "sha512"))
        return _Keys(made, DataKey(SHOP, made.shop), hiding, HMAC(made.names, SHA256()), stored, are_locked)

    async def _make_shop_keys(self) -> None:
        """Write the service's keys into a store that has none. Do nothing if it had keys before: records need those."""
        mark = self._service.prefix + b"first-start"
        if self._keys is not None:
            # The store was restored from a backup that is older than these keys. New records need them already.
            wrapped = self._keys.stored.wrapped
        elif await self._store.get(mark) is None:
            made = _Secrets(*(secrets.token_bytes(KEY_BYTES) for _ in range(3)))
            wrapped = await open_master_key(self._service, may_make=True).wrap(_encode_secrets(made))
        else:
            return
        puts = [kvstore.Put(self._keys_key, encode(ShopKeys(wrapped, now_ms()))), kvstore.Put(mark, b"")]
        await self._store.txn([kvstore.absent(self._keys_key)], puts)


async def _wrapped_again(service: Service, wrapped: bytes) -> bytes:
    """Return the shop's keys, encrypted with the current master key. If this process does not know the key that they
    are encrypted with, return them as they are: its present key may be older."""
    try:
        master_key = open_master_key(service, may_make=False)
        return await master_key.wrap(await master_key.unwrap(wrapped))
    except Exception as error:  # a key service may raise anything, and customers must not stay locked out
        log.warning("the shop's keys stay under the master key of the backup", error=str(error))
        return wrapped


def _are_locked(shop_keys: kvstore.RangeResult) -> bool:
    """Return whether customers' keys are locked. `shop_keys` is the result of a read of `keys_key`."""
    return any(map(shop_keys.is_from_backup, shop_keys.records))


def _new_key(service: Service, keys: _Keys, user_id: int) -> tuple[DataKey, kvstore.Put]:
    secret = secrets.token_bytes(KEY_BYTES)
    wrapped = DataKey(user_id, keys.secrets.customers).encrypt(secret)
    return DataKey(user_id, secret), kvstore.Put(customer_key(service, user_id), encode(CustomerKey(wrapped)))


def _unwrapped(keys: _Keys, user_id: int, found: kvstore.Record) -> DataKey:
    wrapped = _decode_customer_key(found.value).wrapped
    return DataKey(user_id, DataKey(user_id, keys.secrets.customers).decrypt(wrapped))
