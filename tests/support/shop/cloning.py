"""Grows a shop quickly, by copying its orders into the past under other customers' names.

The result passes the audit without the provider's books. The provider does not know the clones' charges, so
reconciliation polls them at its usual limited rate and changes nothing. Clones have no jobs and none of the records
that expire, such as events, stored responses and audit entries. They therefore cause no emails or webhooks.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import closing
from datetime import date
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

import kvstore
from bench.rig.environment import SECRETS
from demo.seed.people import SeedUser, generate_user
from services.admin.audit.orders.orders import ORDERS
from services.contracts.invoices import Reference
from services.contracts.orders import GUEST_IDS, is_guest
from services.orders.records import invoices
from services.orders.records.invoices import StoredDocument, StoredSummary
from services.orders.records.orders import Order, ShipTo, address_key, decode_order, encode_descending
from services.orders.records.prices import customer_uses_key, uses_key
from services.orders.records.products import on_hand_key, total_key
from services.orders.records.texts import seal_text
from services.orders.staff.index import POSITION_KEY
from services.shared.auth.tokens import Role
from services.shared.store.ids import first_id, order_number, timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode
from services.shared.store.sealing import DataKey, seal
from services.users import records as users
from services.users.accounts.accounts import account_puts
from services.users.accounts.address_list import new_address
from services.users.authentication.passwords import Passwords
from services.users.email_index import email_key

PASSWORD: Final = SECRETS["SEED_PASSWORD"]  # of every account
_SEED: Final = 84  # differs from the demo's, so that no email address is taken
_PERIOD_MS: Final = 730 * 24 * 3_600_000
_EARLIEST_MS: Final = 1_761_000_000_000  # October 2025. Earlier ids are shorter, so their keys would not sort by time
_REPEAT_SHARE: Final = 0.5  # of the orders placed with an account
_WRITES_PER_TXN: Final = 900  # one more order still fits within the limit of 1,024
_TXNS_IN_FLIGHT: Final = 4  # keeps the node busy while the next transaction is built
_TXN_TIMEOUT_S: Final = 300.0  # the storage engine stalls writes when its compaction falls behind
_NOT_CLONED: Final = (b"orders/job/", b"orders/begun/", b"orders/audit", b"orders/order-index", b"orders/idem/")
_SEPARATOR: Final = b"\n"  # occurs in neither keys nor compact JSON
_LONG_NUMBER: Final = re.compile(rb"[0-9]{13,}")
# What differs between clones: encrypted text, the sandbox's ids, order numbers, ids and times.
_VARIABLE: Final = re.compile(rb'("\\u0001[^"]+"|"(?:ch|re)_[^"]+"|"\w{4}-\w{4}-\w{4}"|\b[0-9]{13,16}\b)')


def cloned_customer(number: int) -> SeedUser:
    """Return the buyer of clone `number`, counting from 0, unless a returning customer placed that order."""
    return generate_user(_SEED, number + 1, PASSWORD)


def tracking_number(clone: Order) -> str:
    return f"P{clone.created_ms}"


async def clone_orders(store: kvstore.Client, total: int, on_progress: Callable[[int], None] = lambda _: None) -> None:
    """Add clones until there are `total` orders, and schedule a rebuild of the staff index.

    The shop must be idle and small, its orders paid and without returns, and both master keys in the environment.
    `on_progress` receives the number of orders so far.
    """
    templates = await _read_templates(store)
    with closing(Passwords()) as passwords:
        password_hash = await passwords.hash_new(PASSWORD, "")
    cloner = _Cloner(store, await personal_data(store, Service.ORDERS).shop_key(), password_hash)
    # Invoice numbers must be chronological, so the templates' documents are written again after those of the clones.
    for template in templates:
        await store.txn(success=[kvstore.Delete(put.key) for put in _renumbered(template.documents, 0)])

    in_flight: list[asyncio.Task[kvstore.TxnResult]] = []
    batch: list[kvstore.Operation] = []
    async with asyncio.TaskGroup() as group:
        async for writes in cloner.writes(templates, total - len(templates)):
            batch += writes
            if len(batch) >= _WRITES_PER_TXN:
                in_flight.append(group.create_task(store.txn(success=batch, timeout=_TXN_TIMEOUT_S)))
                batch = []
                await (in_flight.pop(0) if len(in_flight) >= _TXNS_IN_FLIGHT else asyncio.sleep(0))
                on_progress(len(templates) + cloner.clone_count)
    await store.txn(success=[*batch, kvstore.Delete(POSITION_KEY)], timeout=_TXN_TIMEOUT_S)


class _Template:
    """An order with its address, its documents, and every other record whose key contains its id."""

    def __init__(self, order: Order, ship_to: ShipTo, records: dict[bytes, bytes]) -> None:
        self.order = order
        self.ship_to = ship_to
        self.documents: list[StoredDocument] = []
        keys_and_values: list[bytes] = []
        for key, value in records.items():
            if key.startswith(invoices.DOCUMENTS):
                self.documents.append(invoices.decode_document(value))
            else:
                keys_and_values += key, value
        self._pieces = _VARIABLE.split(_SEPARATOR.join(keys_and_values))  # the variables are at the odd positions

    def copy_records(self, clone: Order, shop_key: DataKey) -> Iterator[kvstore.Put]:
        """Return the clone's records, apart from its address and documents."""
        replacements = dict(zip(_identifiers(self.order), _identifiers(clone), strict=True))
        variables = self._pieces[1::2]
        for variable in set(variables) - replacements.keys():
            replacements[variable] = self._vary(variable, clone, shop_key)
        pieces = self._pieces.copy()
        pieces[1::2] = [replacements[variable] for variable in variables]
        keys_and_values = b"".join(pieces).split(_SEPARATOR)
        return map(kvstore.Put, keys_and_values[::2], keys_and_values[1::2])

    def copy_documents(self, clone: Order, first_number: int) -> Iterator[kvstore.Put]:
        issued_at = timestamp(clone.created_ms)
        day = date.fromisoformat(issued_at[:10])
        for number, document in enumerate(self.documents, first_number):
            summary = replace(
                document.summary,
                number=number,
                issued_at=issued_at,
                issued_on=day,
                order_id=clone.id,
                charge=_provider_id(document.summary.charge, clone),
                refers_to=document.summary.refers_to and Reference(first_number, day),
            )
            delivered_on = document.delivered_on and day
            yield from _document_puts(
                replace(document, summary=summary, order_number=clone.number, delivered_on=delivered_on)
            )

    def _vary(self, variable: bytes, clone: Order, shop_key: DataKey) -> bytes:
        if variable.isdigit():
            is_time = abs(int(variable) - self.order.created_ms) < _PERIOD_MS
            shift_ms = clone.created_ms - self.order.created_ms if is_time else 0
            return b"%0*d" % (len(variable), int(variable) + shift_ms)
        text = msgspec.json.decode(variable, type=str)
        if text.isprintable():
            return encode(_provider_id(text, clone))
        # All free text becomes a tracking number, which is the only kind that staff can search for.
        return encode(seal_text(shop_key, clone.id, clone.text_key, tracking_number(clone)))


class _Cloner:
    def __init__(self, store: kvstore.Client, shop_key: DataKey, password_hash: str) -> None:
        self.clone_count = 0
        self._store = store
        self._shop_key = shop_key
        self._password_hash = password_hash
        self._rng = random.Random(_SEED)
        self._document_count = 0
        self._counter_deltas: Counter[bytes] = Counter()
        self._accounts: list[tuple[int, int]] = []  # (user id, number for `cloned_customer`)

    async def writes(self, templates: Sequence[_Template], count: int) -> AsyncIterator[Sequence[kvstore.Operation]]:
        """Yield the writes for `count` clones in small groups, followed by those that correct the shop's counters."""
        end_ms = templates[0].order.created_ms
        start_ms = max(end_ms - _PERIOD_MS, _EARLIEST_MS)
        # As in a real shop, the open orders are the newest.
        choices = sorted(self._rng.choices(templates, k=count), key=lambda template: template.order.is_in_progress)
        for number, template in enumerate(choices):
            yield await self._clone(template, start_ms + (end_ms - start_ms) * number // count)
        for key, delta in self._counter_deltas.items():
            yield [kvstore.Add(key, delta)]
        for template in templates:
            yield list(_renumbered(template.documents, self._document_count))
        if record := await self._store.get(invoices.COUNTER_KEY):
            counter = invoices.decode_counter(record.value)
            yield [kvstore.Put(record.key, encode(replace(counter, number=counter.number + self._document_count)))]

    async def _clone(self, template: _Template, created_ms: int) -> list[kvstore.Operation]:
        writes: list[kvstore.Operation] = []
        if is_guest(template.order.user_id):
            user_id = self._rng.choice(GUEST_IDS)
            customer = cloned_customer(self.clone_count)
        elif self._accounts and self._rng.random() < _REPEAT_SHARE:
            user_id, number = self._rng.choice(self._accounts)
            customer = cloned_customer(number)
        else:
            user_id = first_id(created_ms - 1)
            customer = cloned_customer(self.clone_count)
            self._accounts.append((user_id, self.clone_count))
            writes += await self._account_writes(user_id, customer, created_ms - 1)

        order_id = self._rng.randrange(first_id(created_ms), first_id(created_ms + 1))
        clone = replace(
            template.order, id=order_id, number=order_number(order_id), user_id=user_id, created_ms=created_ms
        )
        address = replace(customer.addresses[0], country=template.ship_to.country)  # which determined the tax
        ship_to = replace(template.ship_to, **asdict(address), email=customer.account.email)
        writes.append(kvstore.Put(address_key(order_id), seal(ship_to, self._shop_key.owner, self._shop_key)))
        writes += template.copy_records(clone, self._shop_key)
        writes += template.copy_documents(clone, self._document_count + 1)
        self._take_stock_and_coupon(clone)
        self._document_count += len(template.documents)
        self.clone_count += 1
        return writes

    def _take_stock_and_coupon(self, clone: Order) -> None:
        for line in clone.lines:
            if line.is_counted:
                self._counter_deltas[on_hand_key(line.sku)] -= line.held + line.shipped
                self._counter_deltas[total_key(line.sku)] -= line.shipped
        if clone.quote.coupon:
            self._counter_deltas[uses_key(clone.quote.coupon)] += 1
        if clone.coupon_limit:
            self._counter_deltas[customer_uses_key(clone.quote.coupon, clone.user_id)] += 1

    async def _account_writes(self, user_id: int, customer: SeedUser, created_ms: int) -> list[kvstore.Operation]:
        account = customer.account
        user = users.User(
            user_id, account.email, account.name, account.age, Role.CUSTOMER, self._password_hash, created_ms
        )
        *writes, _event = await account_puts(self._store, user, await email_key(self._store, user.email))
        address = new_address(user_id, customer.addresses[0], created_ms)
        value = await personal_data(self._store, Service.USERS).encode(address, user_id)
        return [*writes, kvstore.Put(users.address_key(user_id, address.id), value)]


async def _read_templates(store: kvstore.Client) -> list[_Template]:
    """Return a template for each order, oldest first."""
    records_by_number: defaultdict[bytes, dict[bytes, bytes]] = defaultdict(dict)
    async for record in store.scan(prefix=Service.ORDERS.prefix):
        if not record.key.startswith(_NOT_CLONED):
            for number in _LONG_NUMBER.findall(record.key):
                records_by_number[number][record.key] = record.value
    templates = []
    async for record in store.scan(prefix=ORDERS):
        order = decode_order(record.value)
        records = records_by_number[b"%d" % order.id] | records_by_number[encode_descending(order.id)]
        ship_to = await personal_data(store, Service.ORDERS).decode(ShipTo, records.pop(address_key(order.id)))
        templates.append(_Template(order, ship_to, records))
    return templates


def _identifiers(order: Order) -> tuple[bytes, ...]:
    """Return the forms in which keys and values refer to an order and its customer."""
    return (
        b"%d" % order.id,
        b"%d" % order.user_id,
        encode(order.number),
        encode_descending(order.id),
        encode_descending(order.created_ms),
    )


def _provider_id(original: str, clone: Order) -> str:
    return f"{original}{clone.created_ms:x}"


def _renumbered(documents: Sequence[StoredDocument], offset: int) -> Iterator[kvstore.Put]:
    for document in documents:
        summary = document.summary
        refers_to = summary.refers_to and replace(summary.refers_to, number=summary.refers_to.number + offset)
        summary = replace(summary, number=summary.number + offset, refers_to=refers_to)
        yield from _document_puts(replace(document, summary=summary))


def _document_puts(document: StoredDocument) -> Iterator[kvstore.Put]:
    summary = document.summary
    yield kvstore.Put(invoices.document_key(summary.order_id, summary.number), encode(document))
    yield kvstore.Put(invoices.summary_key(summary.number), encode(StoredSummary(**asdict(summary))))
