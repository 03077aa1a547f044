"""Writes generated products and customers to the store in batched transactions.

Records are built by the services' own functions (`product_write`, `account_puts`), and come with the usual indexes.
Accounts are also audited.

Existing records are left unchanged. A product is written atomically with its stock, and an account with its addresses,
so an interrupted run can be resumed. A second pass adds images to products that have none.

All accounts share one password hash, because at 25 ms each, hashing 2,000 passwords would take a minute.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from functools import cache
from itertools import islice
from typing import Final, TypeVar

from msgspec import Struct, convert
from msgspec.structs import asdict, replace

import kvstore
from demo.seed import prices
from demo.seed.assortment import CATEGORIES
from demo.seed.drawings import Motif, draw, motif_for
from demo.seed.people import SeedUser, generate_user
from demo.seed.products import SeedProduct, generate_product
from services.contracts import events
from services.contracts.addresses import validate_address
from services.contracts.shop import TextName
from services.orders.api.invoices import InvoicingInput, validate_invoicing
from services.orders.api.prices_and_coupons import CouponInput, PriceTablesInput, validate_coupon, validate_tables
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.inputs import PictureInput, build_product, slugify, to_input
from services.orders.catalogue.prior_prices import with_confirmed_prices
from services.orders.catalogue.resizing import ResizedImage, resize_image
from services.orders.catalogue.writes import ProductWrite, StoredProduct, product_write
from services.orders.records.compliance import StoredManufacturer, manufacturer_key
from services.orders.records.home import HOME_KEY, StoredHome
from services.orders.records.invoices import SETTINGS_KEY
from services.orders.records.prices import BUMP_PRICE_VERSION, TABLES_KEY, StoredTables, coupon_key
from services.orders.records.products import Adjustment, decode_item, decode_product, item_key, product_key
from services.orders.records.settings import IDENTITY_KEY, StoredShop, StoredText, texts_prefix
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.shared.store.audit_log import OPERATOR, AuditLog
from services.shared.store.ids import IdGenerator, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode, read_values
from services.users.accounts.accounts import account_absent, account_puts
from services.users.accounts.address_list import new_address
from services.users.audit_log import Action
from services.users.authentication.passwords import Passwords, check_length
from services.users.email_index import email_key, find_account
from services.users.public_events import address_event
from services.users.records import EVENTS, NOBODY, User, address_key, user_key

_PLACEHOLDER_NOTICE: Final = "This text is an example. Shop owners can write their own in the back office, under Setup."
_TEXTS: Final = {
    TextName.TERMS: "This is a demo shop. Its products are fictional, and nothing is charged or shipped.",
    TextName.RETURNS: "To try a return, open a shipped order and request one there.",
    TextName.PRIVACY: "This shop stores what you type into its forms. Do not type real personal data.",
    TextName.IMPRINT: "Example Shop GmbH, Musterstraße 1, 10115 Berlin. This company does not exist.",
}

# Keeps a transaction to about 1,000 operations and compares. A product with nine variants needs at most 80, and an
# account with three addresses about 30.
_BATCH_SIZE: Final = 12
_CONCURRENCY: Final = 4  # batches in flight, to keep the store busy while the next is prepared
_ATTEMPTS_MAX: Final = 8  # an attempt fails only on a write conflict

T = TypeVar("T")
ProgressCallback = Callable[[int], None]
"""Receives the number of records processed since the last call."""


class LoadCounts(Struct):
    created: int = 0
    existing: int = 0


async def load_products(store: kvstore.Client, seed: int, count: int, on_progress: ProgressCallback) -> LoadCounts:
    """Create any of a seed's first `count` products that are missing. Raises `Problem` or `KvError`."""
    counts = LoadCounts()
    ids = IdGenerator()
    categories = Categories(store)
    category_ids = {category.path: await categories.ensure(category.path, None) for category in CATEGORIES[:count]}

    def build_write(item: SeedProduct) -> ProductWrite:
        now = now_ms()
        product_input = replace(item.product, category_ids=(category_ids[item.category],))
        adjustments = [Adjustment(ids.next(), sku, delta, reason, NOBODY, now) for sku, delta, reason in item.stock]
        new_product = with_confirmed_prices(build_product(product_input, None, ids.next(), now, NOBODY))
        return product_write(new_product, None, adjustments=adjustments)

    async def write(batch: list[SeedProduct]) -> int:
        records = await store.get_many([item_key(item.sku) for item in batch])
        missing = [item for item, record in zip(batch, records, strict=True) if record is None]
        return await _commit(store, [build_write(item) for item in missing])

    await _load_in_batches(
        (generate_product(seed, number) for number in range(1, count + 1)), write, counts, on_progress
    )
    return counts


async def load_prices(store: kvstore.Client) -> None:
    """Create the tax and shipping tables, coupons and invoicing settings, unless any exist. Raises `KvError`."""
    tables = StoredTables(**asdict(validate_tables(convert(prices.TABLES, PriceTablesInput))))
    writes: list[kvstore.Operation] = [kvstore.Put(TABLES_KEY, encode(tables)), BUMP_PRICE_VERSION]
    for code, coupon in prices.COUPONS.items():
        writes.append(kvstore.Put(coupon_key(code), encode(validate_coupon(code, convert(coupon, CouponInput)))))
    writes.append(kvstore.Put(SETTINGS_KEY, encode(validate_invoicing(convert(prices.INVOICING, InvoicingInput)))))
    keys = (TABLES_KEY, SETTINGS_KEY, *map(coupon_key, prices.COUPONS))
    await store.txn([kvstore.absent(key) for key in keys], writes)


async def load_texts(store: kvstore.Client) -> None:
    """Publish an example name, headline and English legal pages, unless the shop has its own. Raises `KvError`."""
    home = StoredHome("Good things for every day", "For the kitchen, the desk and the great outdoors.")
    for key, record in ((IDENTITY_KEY, StoredShop("Linden & Lark")), (HOME_KEY, home)):
        await store.txn([kvstore.absent(key)], [kvstore.Put(key, encode(record))])
    texts = {
        texts_prefix(name) + b"en": StoredText(f"{text}\n\n{_PLACEHOLDER_NOTICE}") for name, text in _TEXTS.items()
    }
    await store.txn([kvstore.absent(key) for key in texts], [kvstore.Put(key, encode(texts[key])) for key in texts])


async def load_manufacturers(store: kvstore.Client) -> None:
    """Create a fictional manufacturer for each brand, unless any brand already has one. Raises `KvError`."""
    manufacturers = {
        manufacturer_key(brand): StoredManufacturer(
            f"{brand} GmbH", "Musterstraße 2, 10115 Berlin", "DE", f"info@{slugify(brand)}.example"
        )
        for category in CATEGORIES
        for brand in category.brands
    }
    await store.txn(
        [kvstore.absent(key) for key in manufacturers],
        [kvstore.Put(key, encode(manufacturers[key])) for key in manufacturers],
    )


async def load_images(store: kvstore.Client, seed: int, count: int, on_progress: ProgressCallback) -> LoadCounts:
    """Add images to any of a seed's first `count` products that have none. Raises `Problem` or `KvError`."""
    counts = LoadCounts()
    render_tasks: dict[Motif, asyncio.Task[ResizedImage]] = {}

    async def render(motif: Motif) -> ResizedImage:
        if motif not in render_tasks:
            render_tasks[motif] = asyncio.create_task(asyncio.to_thread(seed_image, motif))
        return await render_tasks[motif]

    async def build_write(before: StoredProduct, motifs: dict[str, Motif]) -> ProductWrite:
        files = {sku: await render(motif) for sku, motif in motifs.items()}
        product_input = to_input(before.product)
        hashes = dict.fromkeys(file.hash for file in files.values())
        variants = tuple(
            replace(variant, picture=files[variant.sku].hash) if variant.sku in files else variant
            for variant in product_input.variants
        )
        product_input = replace(product_input, pictures=tuple(map(PictureInput, hashes)), variants=variants)
        return product_write(
            build_product(product_input, before.product, 0, now_ms(), NOBODY), before, files=[*files.values()]
        )

    async def write(batch: list[dict[str, Motif]]) -> int:
        by_sku = {next(iter(motifs)): motifs for motifs in batch}
        items = await read_values(store, map(item_key, by_sku), decode_item)
        by_product_id = {item.product_id: by_sku[item.sku] for item in items}
        records = filter(None, await store.get_many(map(product_key, by_product_id)))
        products = [StoredProduct(decode_product(record.value), record.mod_revision) for record in records]
        missing = [stored for stored in products if not stored.product.pictures]
        return await _commit(store, [await build_write(stored, by_product_id[stored.product.id]) for stored in missing])

    # Sort by motif, so that the products in a batch share images and far fewer files are sent to the store.
    motifs = (variant_motifs(seed, number) for number in range(1, count + 1))
    await _load_in_batches(iter(sorted(motifs, key=lambda by_sku: list(by_sku.values()))), write, counts, on_progress)
    return counts


@cache  # benchmarks seed many shops, and there are only about 700 motifs of 10 KB each
def seed_image(motif: Motif) -> ResizedImage:
    return resize_image(draw(motif))


def variant_motifs(seed: int, number: int) -> dict[str, Motif]:
    """Return the motif for each of a product's variants, by SKU.

    Products without a colour cycle through three per category, so that neighbours differ but few images are needed.
    """
    product_input = generate_product(seed, number).product
    position, category_index = divmod(number - 1, len(CATEGORIES))
    # Drop the brand and series, which may contain colour words.
    noun = product_input.name.partition(f" {product_input.tags[0]} ")[2]
    return {
        variant.sku: motif_for(", ".join((noun, *variant.options)), category_index + 2 * (position % 3))
        for variant in product_input.variants
    }


async def load_users(
    store: kvstore.Client, seed: int, count: int, password: str, on_progress: ProgressCallback
) -> LoadCounts:
    """Create any of a seed's first `count` customers that are missing. Raises `Problem` or `KvError`."""
    check_length(password)
    counts = LoadCounts()
    ids = IdGenerator()
    address_ids = IdGenerator()
    audit = AuditLog(store, Service.USERS)
    with closing(Passwords()) as passwords:
        password_hash = await passwords.hash_new(password, "")

    async def write(batch: list[SeedUser]) -> int:
        index_keys = [await email_key(store, customer.account.email) for customer in batch]
        records = await store.get_many(index_keys)
        missing = [row for row in zip(batch, index_keys, records, strict=True) if row[2] is None]
        compares: list[kvstore.Compare] = []
        operations: list[kvstore.Operation] = []
        for customer, index_key, _ in missing:
            registration, now = customer.account, now_ms()
            account = User(
                ids.next(), registration.email, registration.name, registration.age, Role.CUSTOMER, password_hash, now,
                password_changed_ms=now,
            )  # fmt: skip
            compares += account_absent(account, index_key)
            operations += await account_puts(store, account, index_key)
            operations += await audit.puts(Action.REGISTERED, OPERATOR, account.id)
            for address_input in customer.addresses:
                address = new_address(address_ids.next(), validate_address(address_input), now)
                value = await personal_data(store, Service.USERS).encode(address, account.id)
                operations.append(kvstore.Put(address_key(account.id, address.id), value))
                operations.append(EVENTS.append(address_event(events.ADDRESS_ADDED, account.id, address.id)))
                details = {"address": str(address.id)}
                operations += await audit.puts(Action.ADDRESS_ADDED, OPERATOR, account.id, details)
        if missing and not (await store.txn(compares, operations)).succeeded:
            return -1
        return len(missing)

    await _load_in_batches(
        (generate_user(seed, number, password) for number in range(1, count + 1)), write, counts, on_progress
    )
    return counts


async def can_sign_in(store: kvstore.Client, email: str, password: str) -> bool:
    """Return whether these credentials are valid. A pre-existing account may have a different password."""
    owner = await find_account(store, email)
    record = await store.get(user_key(owner)) if owner is not None else None
    if record is None:
        return False
    account = await personal_data(store, Service.USERS).decode(User, record.value)
    with closing(Passwords()) as passwords:
        return not account.is_blocked and await passwords.verify(account.password_hash, password)


async def _commit(store: kvstore.Client, writes: list[ProductWrite]) -> int:
    """Commit the writes in one transaction. Return their count, or -1 on a conflict."""
    operations = [op for write in writes for op in write.operations]
    # Deduplicate shared image files, because a transaction may write each key only once.
    puts = {op.key: op for op in operations if isinstance(op, kvstore.Put)}
    operations = [*puts.values(), *(op for op in operations if not isinstance(op, kvstore.Put))]
    compares = [compare for write in writes for compare in write.compare]
    if writes and not (await store.txn(compares, operations)).succeeded:
        return -1
    return len(writes)


async def _load_in_batches(
    items: Iterator[T], write: Callable[[list[T]], Awaitable[int]], counts: LoadCounts, on_progress: ProgressCallback
) -> None:
    """Pass `items` to `write` in batches. `write` returns the number created, or -1 to have the batch retried."""

    async def worker() -> None:
        while batch := list(islice(items, _BATCH_SIZE)):
            for _ in range(_ATTEMPTS_MAX):
                created = await write(batch)
                if created >= 0:
                    break
            else:
                raise Problem("contended", "Another process is writing the same records; run the command again")
            counts.created += created
            counts.existing += len(batch) - created
            on_progress(len(batch))

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(_CONCURRENCY):
                group.create_task(worker())
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None  # the other tasks were cancelled or failed in the same way
