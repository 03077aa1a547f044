"""Checks order numbers and the order indexes.

The per-order checks find missing index entries, while `IndexEntries` finds stale ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.admin.audit.view import KEYS_PER_READ, View, batched
from services.orders.records.orders import Order, decode_order

ATTENTION: Final = b"orders/order-attention/"
OPEN_RETURNS: Final = b"orders/open-return/"
STATES: Final = b"orders/order-state/"
USERS: Final = b"orders/user-orders/"
ID_MAX: Final = 2**53 - 1  # keys store this minus the id, so that the newest order sorts first

# Section of the open returns index -> the return states that it covers.
_RETURN_SECTIONS: Final = {"decision": ("requested",), "goods": ("approved", "partially_received")}

# Order numbers use Crockford's base 32, with a check digit calculated in the finite field GF(32).
_DIGITS: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_MODULUS: Final = 0b100101


def encode_descending(number: int) -> str:
    """Encode a number as a key segment, such that larger numbers sort first."""
    return f"{ID_MAX - number:016d}"


def state_index_key(order: Order) -> bytes:
    return b"%b%b/%b" % (STATES, order.state.encode(), encode_descending(order.id).encode())


def user_index_key(order: Order) -> bytes:
    return f"orders/user-orders/{order.user_id}/{encode_descending(order.created_ms)}/{order.id}".encode()


def attention_index_key(order: Order) -> bytes:
    return ATTENTION + encode_descending(order.id).encode()


def return_index_keys(order: Order) -> dict[bytes, tuple[str, ...]]:
    """Map each of the order's possible keys in the open returns index to the return states that it covers."""
    if not order.returns:
        return {}
    return {
        OPEN_RETURNS + f"{section}/{encode_descending(order.id)}".encode(): states
        for section, states in _RETURN_SECTIONS.items()
    }


def expected_order_number(order_id: int) -> str:
    """Return the order number for an id: eleven base-32 digits and a check digit.

    The check digit is the sum, in GF(32), of each digit multiplied by α raised to the digit's position.
    """
    values = [order_id // 32**place % 32 for place in range(10, -1, -1)]
    check_digit = 0
    power = 1
    for value in reversed(values):
        power = _multiply_by_alpha(power)
        check_digit ^= _multiply(value, power)
    text = "".join(_DIGITS[value] for value in [*values, check_digit])
    return f"{text[:4]}-{text[4:8]}-{text[8:]}"


def _multiply_by_alpha(value: int) -> int:
    value *= 2
    return value ^ _MODULUS if value >= 32 else value


@cache  # there are only 32 × 32 products
def _multiply(left: int, right: int) -> int:
    product = 0
    for bit in range(5):
        if left >> bit & 1:
            product ^= right
        right = _multiply_by_alpha(right)
    return product


@ORDER_CHECKS("order_number")
def order_number(case: OrderRecords) -> Iterator[Difference]:
    """Each order number is derived from the order's id, and is therefore unique."""
    expected = expected_order_number(case.order.id)
    if case.order.number != expected:
        yield Difference(case.key, expected, case.order.number)


@ORDER_CHECKS("state_index")
def state_index(case: OrderRecords) -> Iterator[Difference]:
    """The state index lists each order under its state, and contains nothing else."""
    if not case.in_state_index:
        yield Difference(state_index_key(case.order), "an entry", "none")


@ORDER_CHECKS("user_index")
def user_index(case: OrderRecords) -> Iterator[Difference]:
    """The user index lists each order under its user, and contains nothing else."""
    if not case.in_user_index:
        yield Difference(user_index_key(case.order), "an entry", "none")


@ORDER_CHECKS("attention_index")
def attention_index(case: OrderRecords) -> Iterator[Difference]:
    """The attention index lists exactly the orders that need attention, with their reasons."""
    expected = case.order.needs_attention or None
    if case.attention_entry != expected:
        yield Difference(attention_index_key(case.order), expected or "no entry", case.attention_entry or "no entry")


@ORDER_CHECKS("return_index")
def return_index(case: OrderRecords) -> Iterator[Difference]:
    """The open returns index lists exactly the orders with a return that awaits a decision or the goods."""
    for key, states in return_index_keys(case.order).items():
        is_expected = any(return_.state in states for return_ in case.returns)
        if is_expected != (key in case.open_returns):
            yield Difference(key, "an entry" if is_expected else "no entry", "none" if is_expected else "an entry")


class IndexEntries:
    """Counts the index entries that belong to an order. An index that has no others need not be searched."""

    def __init__(self) -> None:
        self._matched: Counter[bytes] = Counter()

    def add(self, case: OrderRecords) -> None:
        order_id = case.order.id
        # A copy of an order under another key would count its entries twice, and so hide a stale one.
        if case.key != b"orders/order/%d" % order_id or not 0 <= order_id <= ID_MAX:
            return
        self._matched[STATES] += case.in_state_index
        self._matched[USERS] += case.in_user_index
        self._matched[ATTENTION] += case.attention_entry is not None
        self._matched[OPEN_RETURNS] += len(case.open_returns)

    async def check(self, view: View) -> int:
        """Check that every entry matches an order, and return the number of entries. Add all orders first."""
        total = 0
        codes = {STATES: "state_index", USERS: "user_index", ATTENTION: "attention_index", OPEN_RETURNS: "return_index"}
        for prefix, code in codes.items():
            count = await view.count(prefix)
            if count != self._matched[prefix]:
                await _report_stale_entries(view, prefix, code)
            total += count
        return total


async def _report_stale_entries(view: View, prefix: bytes, code: str) -> None:
    async for batch in batched(view.scan(prefix, keys_only=True), KEYS_PER_READ):
        keys = [record.key for record in batch]
        order_records = await view.get([b"orders/order/%d" % _parse_order_id(key) for key in keys])
        for key, record in zip(keys, order_records, strict=True):
            if record is None:
                view.findings.add(code, key, "an existing order", "no such order")
                continue
            order = view.decode(decode_order, record)
            if order is not None and key not in (
                state_index_key(order), user_index_key(order), attention_index_key(order),
                *return_index_keys(order),
            ):  # fmt: skip
                view.findings.add(code, key, "an entry that matches its order", f"the order is {order.state}")


def _parse_order_id(key: bytes) -> int:
    """Extract the order id from an index key. Return 0 if the key is malformed."""
    segment = key.rpartition(b"/")[2]
    if not segment.isdigit():
        return 0
    return int(segment) if key.startswith(USERS) else ID_MAX - int(segment)
