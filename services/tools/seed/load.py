"""Writes the products and customers of a seed to the store. Each transaction writes many of them.

The services' own functions make the records (`product_operations`, `adjustment_operations`, `account_puts`). So they
also have index entries, and entries in the audit log.

Existing products and accounts stay as they are. A product is written together with its stock, and an account together
with its addresses. So after an interrupted run, the next one adds what is missing. Pictures come in a second pass, for
the products that have none.

All accounts have the same password and the same hash. Hashing takes 25 ms on purpose, which would be a minute for 2,000
accounts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from itertools import islice
from typing import Final, TypeVar

from msgspec import Struct, convert
from msgspec.structs import asdict

import kvstore
from services.contracts import events
from services.contracts.addresses import checked_address
from services.orders.catalogue.api import product_of
from services.orders.catalogue.catalogue import adjustment_operations
from services.orders.catalogue.indexes import product_operations
from services.orders.catalogue.pictures import file_operations, showing_operations
from services.orders.catalogue.records import Adjustment, picture_hash_key, product_key
from services.orders.catalogue.resizing import Picture, picture_of
from services.orders.invoices.api import InvoicingInput, checked_invoicing
from services.orders.invoices.records import SETTINGS_KEY
from services.orders.prices.api import CouponInput, PriceTablesInput, checked_coupon, checked_tables
from services.orders.prices.records import NEW_VERSION, TABLES_KEY, StoredTables, coupon_key
from services.shared.problems import Problem
from services.shared.store.audit_log import AuditLog
from services.shared.store.ids import Ids, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode, read_keys
from services.shared.web.tokens import Role
from services.tools.seed import prices
from services.tools.seed.assortment import CATEGORIES
from services.tools.seed.drawings import Motif, draw, motif_of
from services.tools.seed.people import SeedUser, user
from services.tools.seed.products import SeedProduct, product
from services.users.accounts import account_absent, account_puts
from services.users.address_list import new_address
from services.users.audit_log import OPERATOR, Action
from services.users.email_index import email_key, find_account
from services.users.passwords import Passwords, check_length
from services.users.public_events import of_address
from services.users.records import EVENTS, NOBODY, User, address_key, user_key

# A product takes some 20 operations and compares, and an account with three addresses takes 18. A transaction may have
# 1,024.
_BATCH: Final = 30
_AT_ONCE: Final = 4  # batches at a time, so that the store is never idle while the next one is prepared
_ATTEMPTS_MAX: Final = 8  # an attempt fails only if somebody else writes one of the same records meanwhile

T = TypeVar("T")
Loaded = Callable[[int], None]
"""Gets the number of records that were done since the last call, for the progress bar."""


class Loading(Struct):
    """How many records were created, and how many existed before."""

    created: int = 0
    existing: int = 0


async def load_products(store: kvstore.Client, seed: int, count: int, loaded: Loaded) -> Loading:
    """Write the first `count` products of a seed, if they do not exist. Raises `Problem`, `KvError`."""
    loading, ids = Loading(), Ids()

    async def write(batch: list[SeedProduct]) -> int:
        present = await read_keys(store, [product_key(each.sku) for each in batch])
        missing = [each for each, record in zip(batch, present, strict=True) if record is None]
        operations = [operation for each in missing for operation in _product_operations(each, ids)]
        if missing:
            result = await store.txn([kvstore.absent(product_key(each.sku)) for each in missing], operations)
            if not result.succeeded:
                return -1
        return len(missing)

    await _load((product(seed, number) for number in range(1, count + 1)), write, loading, loaded)
    return loading


async def load_prices(store: kvstore.Client) -> None:
    """Write the tables of tax and shipping and the coupons, and switch invoices on, if the shop has never had any of
    them. Raises `KvError`."""
    tables = StoredTables(**asdict(checked_tables(convert(prices.TABLES, PriceTablesInput))))
    writes: list[kvstore.Operation] = [kvstore.Put(TABLES_KEY, encode(tables)), NEW_VERSION]
    for code, coupon in prices.COUPONS.items():
        writes.append(kvstore.Put(coupon_key(code), encode(checked_coupon(code, convert(coupon, CouponInput)))))
    writes.append(kvstore.Put(SETTINGS_KEY, encode(checked_invoicing(convert(prices.INVOICING, InvoicingInput)))))
    keys = (TABLES_KEY, SETTINGS_KEY, *map(coupon_key, prices.COUPONS))
    await store.txn([kvstore.absent(key) for key in keys], writes)


async def load_pictures(store: kvstore.Client, seed: int, count: int, loaded: Loaded) -> Loading:
    """Give a picture to each of the first `count` products of a seed that exists and has none. Raises `Problem`,
    `KvError`."""
    loading = Loading()
    drawn: dict[Motif, asyncio.Task[Picture]] = {}  # some 700, of 10 KB each

    async def picture(motif: Motif) -> Picture:
        if motif not in drawn:
            drawn[motif] = asyncio.create_task(asyncio.to_thread(lambda: picture_of(draw(motif))))
        return await drawn[motif]

    async def write(batch: list[tuple[Motif, str]]) -> int:
        found = await read_keys(store, [key(sku) for _, sku in batch for key in (product_key, picture_hash_key)])
        compares: list[kvstore.Compare] = []
        operations: list[kvstore.Operation] = []
        used: dict[str, Picture] = {}
        for (motif, sku), record, named in zip(batch, found[::2], found[1::2], strict=True):
            if record is not None and named is None:
                made = await picture(motif)
                used[made.hash] = made
                compares.append(kvstore.unchanged(record.key, record.mod_revision))
                operations += showing_operations(sku, record, "", made.hash)
        operations += [operation for made in used.values() for operation in file_operations(made)]
        if compares and not (await store.txn(compares, operations)).succeeded:
            return -1
        return len(compares)

    # Products with the same picture come together. Otherwise each batch would send 30 pictures to the store.
    await _load(iter(sorted(wanted_picture(seed, number) for number in range(1, count + 1))), write, loading, loaded)
    return loading


def wanted_picture(seed: int, number: int) -> tuple[Motif, str]:
    """Return the motif and the SKU of a product. If their names say no colour, the first four products of a
    category have four colours, and the others take turns with two. So neighbours differ, and there are few pictures to
    draw."""
    each, (turn, which) = product(seed, number), divmod(number - 1, len(CATEGORIES))
    return motif_of(each.product.name, which + 2 * (turn if turn < 4 else turn % 2)), each.sku


async def load_users(store: kvstore.Client, seed: int, count: int, password: str, loaded: Loaded) -> Loading:
    """Write the first `count` customers of a seed, if they do not exist. Raises `KvError`, and `Problem`, for example
    if the password is too common."""
    check_length(password)
    loading, ids, address_ids = Loading(), Ids(), Ids()
    audit = AuditLog(store, Service.USERS)
    with closing(Passwords()) as passwords:
        password_hash = await passwords.hash_new(password, "")

    async def write(batch: list[SeedUser]) -> int:
        indexes = [await email_key(store, each.account.email) for each in batch]
        present = await read_keys(store, indexes)
        missing = [each for each in zip(batch, indexes, present, strict=True) if each[2] is None]
        compares: list[kvstore.Compare] = []
        operations: list[kvstore.Operation] = []
        for each, index, _ in missing:
            given, now = each.account, now_ms()
            account = User(
                ids.next(), given.email, given.name, given.age, Role.CUSTOMER, password_hash, now,
                password_changed_ms=now,
            )  # fmt: skip
            compares += account_absent(account, index)
            operations += await account_puts(store, account, index)
            operations += await audit.puts(Action.REGISTERED, OPERATOR, account.id)
            for wanted in each.addresses:
                address = new_address(address_ids.next(), checked_address(wanted), now)
                value = await personal_data(store, Service.USERS).encode(address, account.id)
                operations.append(kvstore.Put(address_key(account.id, address.id), value))
                operations.append(EVENTS.append(of_address(events.ADDRESS_ADDED, account.id, address.id)))
                details = {"address": str(address.id)}
                operations += await audit.puts(Action.ADDRESS_ADDED, OPERATOR, account.id, details)
        if missing and not (await store.txn(compares, operations)).succeeded:
            return -1
        return len(missing)

    await _load((user(seed, number, password) for number in range(1, count + 1)), write, loading, loaded)
    return loading


async def can_sign_in(store: kvstore.Client, email: str, password: str) -> bool:
    """Return whether the account with this email has this password. An account that existed before may have another."""
    owner = await find_account(store, email)
    record = await store.get(user_key(owner)) if owner is not None else None
    if record is None:
        return False
    account = await personal_data(store, Service.USERS).decode(User, record.value)
    with closing(Passwords()) as passwords:
        return not account.is_blocked and await passwords.verify(account.password_hash, password)


def _product_operations(each: SeedProduct, ids: Ids) -> list[kvstore.Operation]:
    now = now_ms()
    operations = product_operations(product_of(each.sku, each.product, now), None)
    if each.stock:
        adjustments = [Adjustment(ids.next(), each.sku, delta, reason, NOBODY, now) for delta, reason in each.stock]
        operations += adjustment_operations(*adjustments)
    return operations


async def _load(
    items: Iterator[T], write: Callable[[list[T]], Awaitable[int]], loading: Loading, loaded: Loaded
) -> None:
    """Call `write` with all items, in batches. It returns how many of a batch it created, or -1 if it must be called
    again with the same batch."""

    async def work() -> None:
        while batch := list(islice(items, _BATCH)):
            for _ in range(_ATTEMPTS_MAX):
                created = await write(batch)
                if created >= 0:
                    break
            else:
                raise Problem("contended", "Somebody else writes the same records; run the command again")
            loading.created += created
            loading.existing += len(batch) - created
            loaded(len(batch))

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(_AT_ONCE):
                group.create_task(work())
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None  # the other tasks were cancelled, or have the same error
