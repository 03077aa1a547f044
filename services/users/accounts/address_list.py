"""A user's saved postal addresses. Each address has its own ETag."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.contracts import events
from services.contracts.addresses import AddressInput, validate_address
from services.contracts.users import AddressBody
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.problems import Problem
from services.shared.store.audit_log import AuditLog, Origin
from services.shared.store.ids import IdGenerator
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import body_of, write
from services.users.audit_log import Action
from services.users.authentication.credentials import read_user
from services.users.public_events import address_event
from services.users.records import EVENTS, Address, address_key, addresses_prefix

ADDRESSES_MAX: Final = 20  # enough for homes, offices and relatives


class StoredAddress(Struct, frozen=True):
    address: Address
    revision: int


class PostalAddresses:
    def __init__(self, store: kvstore.Client, audit: AuditLog, clock_ms: Callable[[], int]) -> None:
        self._store = store
        self._audit = audit
        self._clock_ms = clock_ms
        self._ids = IdGenerator(clock_ms)

    async def page(self, user_id: int, query: PageQuery) -> Page[AddressBody]:
        page = await read_page(self._store, addresses_prefix(user_id), query)
        addresses = await personal_data(self._store, Service.USERS).decode_all(
            Address, [record.value for record in page.data]
        )
        return page.with_items(body_of(AddressBody, address) for address in addresses)

    async def read(self, user_id: int, address_id: int) -> StoredAddress:
        return await self._decode_or_raise(await self._store.get(address_key(user_id, address_id)))

    async def add(self, user_id: int, fields: AddressInput, origin: Origin) -> Address:
        """Add an address to the list. Raises `Problem`: `too_many_addresses`, `invalid_body`, `unusable_value`."""
        fields = validate_address(fields)

        async def body(txn: kvstore.Transaction) -> Address:
            await read_user(self._store, txn, user_id)  # guards against a concurrent erasure
            existing = await txn.range(prefix=addresses_prefix(user_id), keys_only=True)
            if existing.count >= ADDRESSES_MAX:
                raise Problem("too_many_addresses", f"You can save at most {ADDRESSES_MAX} addresses; delete one first")
            address = new_address(self._ids.next(), fields, self._clock_ms())
            key = address_key(user_id, address.id)
            if any(record.key == key for record in existing.records):
                raise Problem("contended", "Try again")  # another process generated the same id
            txn.put(key, await personal_data(self._store, Service.USERS).encode(address, user_id))
            EVENTS.emit(txn, *address_event(events.ADDRESS_ADDED, user_id, address.id))
            write(txn, await self._audit.puts(Action.ADDRESS_ADDED, origin, user_id, {"address": str(address.id)}))
            return address

        return await self._store.run_transaction(body)

    async def change(
        self, user_id: int, address_id: int, fields: AddressInput, origin: Origin, check_revision: Callable[[int], None]
    ) -> Address:
        """Replace an address. `check_revision` receives its current revision, and may raise."""
        fields = validate_address(fields)

        async def body(txn: kvstore.Transaction) -> Address:
            stored = await self._decode_or_raise(await txn.get(address_key(user_id, address_id)))
            check_revision(stored.revision)
            address = new_address(address_id, fields, stored.address.created_ms)
            txn.put(
                address_key(user_id, address_id),
                await personal_data(self._store, Service.USERS).encode(address, user_id),
            )
            EVENTS.emit(txn, *address_event(events.ADDRESS_CHANGED, user_id, address_id))
            write(txn, await self._audit.puts(Action.ADDRESS_CHANGED, origin, user_id, {"address": str(address_id)}))
            return address

        return await self._store.run_transaction(body)

    async def delete(
        self, user_id: int, address_id: int, origin: Origin, check_revision: Callable[[int], None]
    ) -> None:
        """Delete an address. `check_revision` receives its revision, and may raise. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> None:
            stored = await self._decode_or_raise(await txn.get(address_key(user_id, address_id)))
            check_revision(stored.revision)
            txn.delete(address_key(user_id, address_id))
            EVENTS.emit(txn, *address_event(events.ADDRESS_DELETED, user_id, address_id))
            write(txn, await self._audit.puts(Action.ADDRESS_DELETED, origin, user_id, {"address": str(address_id)}))

        await self._store.run_transaction(body)

    async def _decode_or_raise(self, record: kvstore.Record | None) -> StoredAddress:
        if record is None:
            raise Problem("not_found", "Address not found")
        return StoredAddress(
            await personal_data(self._store, Service.USERS).decode(Address, record.value), record.mod_revision
        )


def new_address(address_id: int, fields: AddressInput, created_ms: int) -> Address:
    return Address(id=address_id, created_ms=created_ms, **msgspec.structs.asdict(fields))
