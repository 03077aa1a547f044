"""Checks that the audit log records every price and role change, and that only staff performed staff actions.

Each entry holds an old and a new value, so the entries must form a chain that ends at the current value. A break in the
chain reveals an unlogged change. Clock skew makes the order of entries unreliable, so the chain is verified by counting
values instead.

Two kinds of gap are allowed:
- Entries expire after 180 days, so the successor of an entry older than that may be missing.
- Operator commands such as `seed` do not log price changes. The products that they write have no `changed_by`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from typing import Final, NamedTuple

from services.admin.audit.findings import declare
from services.admin.audit.view import KEYS_PER_READ, View, chunks
from services.orders.records.orders import decode_payment
from services.orders.records.products import decode_product, product_key
from services.shared.auth.tokens import Role
from services.shared.store.audit_log import RETENTION_S, AuditEntry, decode_entry, entries_prefix
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.users.records import USERS, redacted_user

UNRECORDED_PRICE: Final = declare(
    "unrecorded_price", "The audit log records every price change, except those made by operator commands."
)
UNRECORDED_ROLE: Final = declare(
    "unrecorded_role", "The audit log records every role change and every new staff account."
)
FORGED_ROLE: Final = declare(
    "forged_role", "Every staff action in the order service was taken by a current or former staff member."
)
ADMIN_REQUIRED: Final = declare(
    "admins_decision",
    "Only admins have taken financial actions on their own orders, or refunded a bank transfer or cash as store "
    "credit.",
)
_FINANCIAL_ACTIONS: Final = (
    "mark_paid", "accept_late_transfer", "refund_order", "pay_grant", "withdraw_grant", "mark_refund_failed",
    "cancel_lines", "write_off_order", "lose_shipment", "take_back_shipment", "receive_return", "release_order",
    "send_replacement",
    "settle_refund_outside",  # until 2.0.0
)  # fmt: skip


class CurrentValue(NamedTuple):
    """A current value, and whether its last change must appear in the audit log."""

    value: object
    is_recorded: bool


class AuditTrail:
    """The logged changes to one value.

    `_balance` counts how often each value appears as the new value, minus how often as the old one. `unlogged_writes`
    counts the writes by operator commands, each of which may have changed the value.
    """

    def __init__(self) -> None:
        self._balance: Counter[object] = Counter()
        self._new_values: set[object] = set()
        self.unlogged_writes = 0

    def add(self, before: object, after: object, *, is_expired: bool) -> None:
        self._balance[before] -= 1
        self._balance[after] += not is_expired
        self._new_values.add(after)

    def leads_to(self, current: CurrentValue) -> bool:
        """Return whether the changes form a chain that ends at the current value."""
        gaps = (self._balance - Counter([current.value])).total()
        allowed_gaps = self.unlogged_writes + (not current.is_recorded)
        return gaps <= allowed_gaps and (allowed_gaps > 0 or current.value in self._new_values)


async def check_recorded_changes(orders: View, users: View) -> int:
    """Check all logged price and role changes, and return their count. `users` must not be older than `orders`."""
    # Keyed by product id and SKU.
    prices: defaultdict[int, defaultdict[str, AuditTrail]] = defaultdict(lambda: defaultdict(AuditTrail))
    unlogged_writes: Counter[int] = Counter()
    roles: defaultdict[str, AuditTrail] = defaultdict(AuditTrail)
    staff_actions: dict[int, bytes] = {}  # user id -> the key of an entry that requires staff
    admin_actions: dict[int, bytes] = {}  # user id -> the key of an entry that requires an admin
    oldest_ms = now_ms() - int(RETENTION_S * 1000)
    count = 0
    async for record in orders.scan(entries_prefix(Service.ORDERS)):
        if (entry := orders.decode(decode_entry, record)) is None:
            continue
        if entry.at_ms >= oldest_ms:
            staff_actions[entry.actor] = record.key
            if await _needs_admin(orders, entry):
                admin_actions[entry.actor] = record.key
        kind, _, target_id = entry.target.partition("/")
        if kind != "products" or not target_id.isdecimal():
            continue
        unlogged_writes[int(target_id)] += entry.before.get("changed_by") == 0
        for sku, after in entry.after.get("variants", {}).items():
            if after is None or "price" in after:  # the price of a nonexistent variant is None
                before = entry.before.get("variants", {}).get(sku)
                old_price, new_price = ((fields or {}).get("price") for fields in (before, after))
                prices[int(target_id)][sku].add(old_price, new_price, is_expired=entry.at_ms < oldest_ms)
                count += 1
    async for record in users.scan(entries_prefix(Service.USERS)):
        # Few entries concern roles, so filter before decoding.
        if b'"role' not in record.value or (entry := users.decode(decode_entry, record)) is None:
            continue
        if entry.action == "role_changed":
            change = entry.details.get("from"), entry.details.get("to")
        elif entry.action == "registered" and "role" in entry.details:
            change = Role.CUSTOMER.value, entry.details["role"]
        else:
            continue
        if Role.ADMIN.value in change:
            admin_actions.pop(entry.subject, None)
        roles[f"users/user/{entry.subject}"].add(*change, is_expired=entry.at_ms < oldest_ms)
        count += 1
    await _compare_prices(orders, prices, unlogged_writes)
    await _compare_roles(users, roles)
    await _check_actors(users, roles, staff_actions, admin_actions, oldest_ms)
    return count


async def _check_actors(
    users: View, roles: Container[str], staff_actions: dict[int, bytes], admin_actions: dict[int, bytes], oldest_ms: int
) -> None:
    """Report actions that the actor's role does not allow, and new staff accounts that have no trail in `roles`."""
    for user_id, key in admin_actions.items():
        (account,) = await users.get([b"%b%d" % (USERS, user_id)])
        if account and (user := users.decode(redacted_user, account)) and user.role is not Role.ADMIN:
            users.findings.add(ADMIN_REQUIRED, key, "an action by an admin", f"an action by user {user_id}")
    async for record in users.scan(USERS):
        if record.key.decode(errors="replace") in roles or (user := users.decode(redacted_user, record)) is None:
            continue
        if user.role is not Role.CUSTOMER and user.created_ms >= oldest_ms:
            users.findings.add(
                UNRECORDED_ROLE, record.key, "an entry granting the role", f"unlogged role {user.role.value}"
            )
        elif user.role is Role.CUSTOMER and user.id in staff_actions:
            users.findings.add(
                FORGED_ROLE, staff_actions[user.id], "an action by staff", f"an action by customer {user.id}"
            )


async def _needs_admin(orders: View, entry: AuditEntry) -> bool:
    """Return whether an entry is a financial action on the actor's own order, or refunds a manual payment as credit."""
    if entry.action in _FINANCIAL_ACTIONS and entry.actor == entry.subject:
        return True
    if not any(name.startswith("refund ") and fields.get("to_credit") for name, fields in entry.after.items()):
        return False
    payments = orders.scan(b"orders/payment/%b/" % entry.target.removeprefix("orders/").encode())
    return any([(payment := orders.decode(decode_payment, record)) and payment.reference async for record in payments])


async def _compare_prices(
    view: View, trails: Mapping[int, Mapping[str, AuditTrail]], unlogged_writes: Counter[int]
) -> None:
    """Compare the trails with the current prices. `unlogged_writes` counts operator writes per product."""
    for ids in chunks(list(trails), KEYS_PER_READ):
        for record in filter(None, await view.get([product_key(product_id) for product_id in ids])):
            if (product := view.decode(decode_product, record)) is None:
                continue
            prices = {variant.sku: variant.price for variant in product.variants}
            for sku, trail in trails[product.id].items():
                trail.unlogged_writes = unlogged_writes[product.id]
                if not trail.leads_to(CurrentValue(prices.get(sku), product.changed_by > 0)):
                    actual = f"unlogged price {prices.get(sku)} for {sku}"
                    view.findings.add(UNRECORDED_PRICE, record.key, "an entry for each change", actual)


async def _compare_roles(view: View, trails: Mapping[str, AuditTrail]) -> None:
    """Compare the trails, indexed by account key, with the current roles. Erased accounts are skipped."""
    for keys in chunks(list(trails), KEYS_PER_READ):
        for record in filter(None, await view.get([key.encode() for key in keys])):
            user = view.decode(redacted_user, record)
            if user is not None and not trails[record.key.decode()].leads_to(CurrentValue(user.role.value, True)):
                view.findings.add(
                    UNRECORDED_ROLE, record.key, "an entry for each change", f"unlogged role {user.role.value}"
                )
