"""Reads both services' records and turns them into rows.

An order's records sort like the order itself, so they are joined by scanning their prefixes side by side, with one page
of each in memory. Only the ids of erased accounts are held in full, as the user service does itself.

A person counts as erased as soon as either service has a marker, because the other may not have received the event or
run its job yet, or may have been restored. Their data is then left out even where the shop still retains it, in open
orders and on invoices.

Unreadable records are added to the views' findings, so that one run reports all of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import msgspec

import kvstore
from services.admin.audit.view import KEYS_PER_READ, UNREADABLE, GroupedScan, View, batched
from services.admin.sql_export import tables
from services.admin.sql_export.files import Files
from services.contracts.addresses import PostalAddress
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.invoices import format_document_number
from services.contracts.orders import is_guest
from services.orders.privacy.erasure import CLOSED_STATES
from services.orders.records import invoices, orders, prices, products
from services.orders.records.invoices import Buyer
from services.orders.records.orders import Order, ShipTo
from services.orders.records.stock import units_in_flight
from services.orders.records.texts import decrypt_metadata, unseal_text
from services.shared.auth.tokens import Role
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, erased_key
from services.shared.store.records import encode
from services.shared.store.sealing import DECODE_ERRORS, DataKey, R, is_blank, sealed_part, unseal
from services.users import credit
from services.users.records import ERASED_CONTACTS, ERASED_ORDERS, USERS, Address, User, redacted_user

ORDERS: Final = b"orders/order/"
_CUSTOMER_KEYS_PER_READ: Final = 250  # well within the 1,024 operations that every cluster version accepts


@contextmanager
def _report_damage(view: View, record: kvstore.Record) -> Iterator[None]:
    try:
        yield
    except (*DECODE_ERRORS, ValueError) as error:
        view.findings.add(UNREADABLE, record.key, "a valid record", error)


def _user_id(record: kvstore.Record) -> int:
    """Return the id in a key such as `users/address/7/…`. Raises ValueError."""
    return int(record.key.split(b"/")[2])


def _json(value: object) -> str | None:
    return encode(value).decode() if value else None


async def read_erased_accounts(view: View, service: Service) -> set[int]:
    user_ids = set()
    async for record in view.scan(service.prefix + b"erased-user/", keys_only=True):
        with _report_damage(view, record):
            user_ids.add(_user_id(record))
    return user_ids


class AccountRows:
    """Writes the user service's tables."""

    def __init__(self, files: Files, store: kvstore.Client, view: View, erased_accounts: set[int]) -> None:
        self._files = files
        self._store = store
        self._view = view
        self._erased_accounts = erased_accounts
        self._codec = PersonalData(store, Service.USERS)

    async def write_customers(self, *, decrypts: bool) -> None:
        if decrypts:
            async for _, user in self._scan_decrypted(USERS, User):
                self._add_customer(user)
        else:
            async for record in self._view.scan(USERS):
                with _report_damage(self._view, record):
                    self._add_customer(redacted_user(record.value))

    def _add_customer(self, user: User) -> None:
        if user.id not in self._erased_accounts:
            # Cracking a staff member's hash would endanger the whole shop, and they can easily choose a new password.
            password_hash = user.password_hash if user.role is Role.CUSTOMER else None
            self._files[tables.CUSTOMERS].add(user, age=user.age or None, password_hash=password_hash)

    async def write_addresses(self) -> None:
        async for user_id, address in self._scan_decrypted(b"users/address/", Address):
            if user_id not in self._erased_accounts:
                self._files[tables.ADDRESSES].add(address, customer_id=user_id)

    async def write_credit(self) -> None:
        async for record in self._view.scan(credit.ACCOUNTS):
            with _report_damage(self._view, record):
                account = msgspec.json.decode(record.value, type=credit.CreditAccount)
                for currency, balance in account.balances.items():
                    self._files[tables.CREDIT_BALANCES].add(balance, customer_id=_user_id(record), currency=currency)
        async for record in self._view.scan(credit.ENTRIES):
            with _report_damage(self._view, record):
                entry = msgspec.json.decode(record.value, type=credit.CreditEntry)
                order_id = int(entry.key.partition(":")[0])
                self._files[tables.CREDIT_ENTRIES].add(entry, customer_id=_user_id(record), order_id=order_id)

    async def _scan_decrypted(self, prefix: bytes, kind: type[R]) -> AsyncIterator[tuple[int, R]]:
        """Yield (user id, record), except for accounts that have been erased since the view's revision."""
        async for batch in batched(self._view.scan(prefix), _CUSTOMER_KEYS_PER_READ):
            for user_id, decrypted in await self._decrypt(batch, kind):
                if not is_blank(decrypted):
                    yield user_id, decrypted
                elif await self._store.get(erased_key(Service.USERS, user_id)) is None:
                    key = b"%b%d" % (prefix, user_id)
                    self._view.findings.add(UNREADABLE, key, "a valid record", "its customer's key is missing")

    async def _decrypt(self, records: Sequence[kvstore.Record], kind: type[R]) -> list[tuple[int, R]]:
        try:
            decrypted = await self._codec.decode_all(kind, [record.value for record in records])
            return list(zip(map(_user_id, records), decrypted, strict=True))
        except (*DECODE_ERRORS, ValueError):  # repeat one at a time, to report the right records
            intact = []
            for record in records:
                with _report_damage(self._view, record):
                    intact.append((_user_id(record), await self._codec.decode(kind, record.value)))
            return intact


async def write_catalogue(files: Files, view: View) -> None:
    """Write the currencies, products, variants and coupons."""
    for code, digits in sorted(MINOR_DIGITS.items()):
        files[tables.CURRENCIES].add(code=code, minor_units=10**digits)
    async for record in view.scan(products.PRODUCTS):
        if product := view.decode(products.decode_product, record):
            files[tables.PRODUCTS].add(product, tags=_json(product.tags), metadata=_json(product.metadata))
            for variant in product.variants:
                options = _json(dict(zip(product.options, variant.options, strict=False)))
                files[tables.VARIANTS].add(variant, product_id=product.id, currency=product.currency, options=options)
    async for batch in batched(view.scan(prices.COUPONS), KEYS_PER_READ):
        coupons = [coupon for record in batch if (coupon := view.decode(prices.decode_coupon, record))]
        uses = await _read_counters(view, prices.uses_key, [coupon.code for coupon in coupons])
        for coupon in coupons:
            files[tables.COUPONS].add(coupon, used=uses[coupon.code])


async def write_stock(files: Files, view: View, in_flight: Counter[str]) -> None:
    """Write the levels that `services/orders/records/stock.py` defines."""
    async for batch in batched(view.scan(products.ITEMS), KEYS_PER_READ):
        items = {item.sku: item for record in batch if (item := view.decode(products.decode_item, record))}
        on_hand = await _read_counters(view, products.on_hand_key, list(items))
        reservations = await _read_counters(view, products.reserved_key, list(items))
        totals = await _read_counters(view, products.total_key, list(items))
        for sku, item in items.items():
            reserved = reservations[sku] + in_flight[sku]
            allocated = totals[sku] - on_hand[sku] - reserved
            files[tables.STOCK].add(item, on_hand=on_hand[sku], reserved=reserved, allocated=allocated)


async def _read_counters(view: View, build_key: Callable[[str], bytes], names: list[str]) -> dict[str, int]:
    records = await view.get([build_key(name) for name in names])
    return {name: view.decode_int(record) if record else 0 for name, record in zip(names, records, strict=True)}


async def write_orders(
    files: Files, view: View, users: View, erased_accounts: set[int], shop_key: DataKey | None
) -> Counter[str]:
    """Write the orders and their parts, with personal data if `shop_key` is given. Return units in flight by SKU."""

    def report_orphan(record: kvstore.Record) -> None:
        view.findings.add(UNREADABLE, record.key, "a valid record", "its order is missing or unreadable")

    # Markers may refer to orders that a restore has lost, and buyers are skipped unless they are exported.
    sparse_scan = partial(GroupedScan, on_orphan=lambda _: None)
    erased_guests = sparse_scan(users, ERASED_ORDERS)
    erased_contacts = sparse_scan(users, ERASED_CONTACTS)
    addresses = sparse_scan(view, orders.ADDRESSES)
    buyers = sparse_scan(view, invoices.BUYERS)
    part_scans = [(GroupedScan(view, prefix, report_orphan), add_part) for prefix, add_part in _PARTS.items()]
    in_flight: Counter[str] = Counter()
    async for record in view.scan(ORDERS):
        order = view.decode(orders.decode_order, record)
        if order is None:
            continue
        order_id = record.key.rpartition(b"/")[2]
        address_records = await addresses.take(order_id)
        is_erased = bool(
            order.forget_by_ms
            or order.user_id in erased_accounts
            or await erased_contacts.take(order_id)
            or (is_guest(order.user_id) and await erased_guests.take(order_id))
            # 1.0.0 erased a guest by deleting the address, and left no marker.
            or (is_guest(order.user_id) and order.state in CLOSED_STATES and not address_records)
        )
        rows = _OrderRows(files, order, None if is_erased else shop_key)
        if shop_key is not None and not is_erased:
            if not address_records and (order.is_mailed or is_guest(order.user_id)):  # other orders may have none
                view.findings.add(UNREADABLE, orders.address_key(order.id), "a valid record", "it is missing")
            for address in address_records:
                rows.ship_to = view.decode(partial(_unseal, ShipTo, shop_key), address)
            for buyer in await buyers.take(order_id):
                rows.buyers[buyer.key] = view.decode(partial(_unseal, Buyer, shop_key), buyer)
        with _report_damage(view, record):
            rows.add_order(is_erased=is_erased)
        for scan, add_part in part_scans:
            for part in await scan.take(order_id):
                with _report_damage(view, part):
                    add_part(rows, part.value)
        in_flight.update(units_in_flight(order))
    for scan, _ in part_scans:
        await scan.finish()
    return in_flight


def _unseal(kind: type[R], shop_key: DataKey, value: bytes) -> R:
    return unseal(kind, value, sealed_part(value), shop_key)


class _OrderRows:
    """Writes the rows of one order. Without `shop_key`, its free text is left out."""

    def __init__(self, files: Files, order: Order, shop_key: DataKey | None) -> None:
        self._files = files
        self._order = order
        self._shop_key = shop_key
        self.ship_to: ShipTo | None = None
        self.buyers: dict[bytes, Buyer | None] = {}  # by record key

    def add_order(self, *, is_erased: bool) -> None:
        order = self._order
        self._files[tables.ORDERS].add(
            order,
            # A guest's number is derived from an IP address, and does not identify a customer.
            customer_id=None if is_guest(order.user_id) else order.user_id,
            is_erased=is_erased,
            email=self.ship_to.email if self.ship_to and not order.is_email_wrong else None,
            buyer_name=self.ship_to.buyer_name if self.ship_to else None,
            note=self.ship_to.note if self.ship_to else None,
            cancel_reason=self._decrypt(order.cancel_reason),
            metadata=_json(decrypt_metadata(self._shop_key, order)) if self._shop_key else None,
        )
        for number, line in enumerate(order.lines, 1):
            self._files[tables.ORDER_LINES].add(line, order_id=order.id, number=number)
        if self.ship_to:
            self._add_address(self.ship_to, "shipping")
            self._add_address(self.ship_to.bill_to, "billing")

    def add_payment(self, value: bytes) -> None:
        self._add_part(tables.PAYMENTS, orders.decode_payment(value))

    def add_grant(self, value: bytes) -> None:
        grant = orders.decode_grant(value)
        self._add_part(tables.GRANTS, grant, tax=sum(share.tax for share in grant.by_rate))

    def add_refund(self, value: bytes) -> None:
        refund = orders.decode_refund(value)
        self._add_part(tables.REFUNDS, refund, grant_number=refund.grant or None)

    def add_shipment(self, value: bytes) -> None:
        shipment = orders.decode_shipment(value)
        self._add_part(tables.SHIPMENTS, shipment)
        for line in shipment.lines or shipment.replacements:
            self._files[tables.SHIPMENT_LINES].add(
                line, order_id=shipment.order_id, shipment_number=shipment.number, is_replacement=not shipment.lines
            )

    def add_invoice(self, value: bytes) -> None:
        document = invoices.decode_document(value)
        summary = document.summary
        self._files[tables.INVOICES].add(
            summary,
            printed_number=format_document_number(summary.number),
            refers_to=summary.refers_to.number if summary.refers_to else None,
            tax=sum(share.tax for share in summary.by_rate),
        )
        for number, line in enumerate(document.lines, 1):
            self._files[tables.INVOICE_LINES].add(line, invoice_number=summary.number, number=number)
        if summary.kind.is_for_customer:
            buyer = self.buyers.get(invoices.buyer_key(summary.order_id, document.edition))
            if buyer is None and self.ship_to:  # see `services/orders/invoices/buyers.py`
                buyer = Buyer.from_ship_to(self.ship_to)
            self._add_address(buyer, "invoice", summary.number)

    def _add_address(self, address: PostalAddress | None, kind: str, invoice_number: int | None = None) -> None:
        if address is not None and not is_blank(address):
            file = self._files[tables.ORDER_ADDRESSES]
            file.add(address, order_id=self._order.id, kind=kind, invoice_number=invoice_number)

    def _add_part(self, table: tables.Table, part: orders.Part, **values: object) -> None:
        texts = {name: self._decrypt(getattr(part, name)) for name in table.personal_columns}
        self._files[table].add(part, **texts, **values)

    def _decrypt(self, text: str) -> str | None:
        return unseal_text(self._shop_key, self._order.id, self._order.text_key, text) if self._shop_key else None


_PARTS: Final = {
    orders.PAYMENTS: _OrderRows.add_payment,
    b"orders/grant/": _OrderRows.add_grant,
    b"orders/refund/": _OrderRows.add_refund,
    b"orders/shipment/": _OrderRows.add_shipment,
    invoices.DOCUMENTS: _OrderRows.add_invoice,
}
