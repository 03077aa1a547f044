"""The store's workloads. Requests are encoded in advance, so that sending them is cheap.

- `put`: write a 100-byte value to one of `keys` keys. Each connection visits them in its own random order.
- `get`, `get-local`: read one of these keys, linearizably or from the contacted node's state.
- `get-during-puts`: `get`, while other connections send puts at a fixed rate (see `load.py`).
- `order-hot`, `order-1000`: a transaction that takes one unit from stock, and writes an order, an index entry and an
  idempotency record. The orders are for a single product, or spread over 1,000.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from enum import StrEnum
from functools import cache
from itertools import cycle

from bench.store import etcd_grpc
from kvstore.protocol import codec
from kvstore.protocol.model import Add, Put, Range, Txn

VALUE_BYTES = 100
PRODUCTS = 1000
# Far more than any run sells, because a rejected order fails the run.
STOCK = 10**12
# Stands in for the order id during encoding. It is as long as an id, and occurs nowhere else in the request.
_ID_PLACEHOLDER = b"@@@@/@@@@@@@@@@"
# The tags of successful results, from `kvstore.protocol.model`.
_PUT_RESULT = 1
_RANGE_RESULT = 3
_TXN_RESULT = 5


class Kind(StrEnum):
    PUT = "put"
    GET = "get"
    GET_LOCAL = "get-local"
    GET_DURING_PUTS = "get-during-puts"
    ORDER_HOT = "order-hot"
    ORDER_MANY = "order-1000"


READ_LEVELS = {Kind.GET: codec.ReadLevel.LINEARIZABLE, Kind.GET_LOCAL: codec.ReadLevel.LOCAL}
RESULT_TAGS = {
    Kind.PUT: _PUT_RESULT,
    Kind.GET: _RANGE_RESULT,
    Kind.GET_LOCAL: _RANGE_RESULT,
    Kind.ORDER_HOT: _TXN_RESULT,
    Kind.ORDER_MANY: _TXN_RESULT,
}


@cache  # all connections use the same values, and regenerating them would take seconds
def nth_value(number: int) -> bytes:
    """Return a deterministic value of VALUE_BYTES that compresses about as poorly as real data."""
    return random.Random(number).randbytes(VALUE_BYTES * 3 // 4).hex().encode()[:VALUE_BYTES]


def nth_key(number: int) -> bytes:
    return b"bench/key/%06d" % number


def stock_key(product: int) -> bytes:
    return b"bench/stock/%04d" % product


def initial_records(keys: int) -> Iterator[Put]:
    for number in range(keys):
        yield Put(nth_key(number), nth_value(number))
    for product in range(PRODUCTS):
        yield Put(stock_key(product), b"%d" % STOCK)


def requests(kind: Kind, keys: int, connection: int, run: int) -> Iterator[bytes]:
    """Return an endless iterator over one connection's encoded requests.

    `run` keeps order ids unique across runs on the same store. It and `connection` must be below 10,000.
    """
    if kind in (Kind.ORDER_HOT, Kind.ORDER_MANY):
        products = [0] if kind is Kind.ORDER_HOT else list(range(PRODUCTS))
        random.Random(connection).shuffle(products)
        return _orders([_order_parts(product) for product in products], b"%04d/%04d" % (connection, run))
    numbers = _shuffled_key_numbers(keys, connection)
    if kind is Kind.PUT:
        return cycle([codec.encode_request(Put(nth_key(number), nth_value(number))) for number in numbers])
    return cycle([codec.encode_request(Range(nth_key(number))) for number in numbers])


def etcd_requests(kind: Kind, keys: int, connection: int) -> Iterator[bytes]:
    """Yield the same puts or gets as `requests`, encoded for etcd."""
    numbers = _shuffled_key_numbers(keys, connection)
    if kind is Kind.PUT:
        return cycle([etcd_grpc.put(nth_key(number), nth_value(number)) for number in numbers])
    return cycle([etcd_grpc.get(nth_key(number)) for number in numbers])


def _shuffled_key_numbers(keys: int, connection: int) -> list[int]:
    numbers = list(range(keys))
    random.Random(connection).shuffle(numbers)
    return numbers


def _orders(templates: list[list[bytes]], prefix: bytes) -> Iterator[bytes]:
    number = 0
    while True:
        for parts in templates:
            number += 1
            yield (prefix + b"%06d" % number).join(parts)


def _order_parts(product: int) -> list[bytes]:
    """Encode an order and split it around its id, so that `order_id.join(parts)` builds a request."""
    order = b'{"id":"%b","product":%d,"quantity":1,"status":"pending_payment","total":"19.90"}' % (
        _ID_PLACEHOLDER,
        product,
    )
    parts = codec.encode_request(
        Txn(
            success=(
                Add(stock_key(product), -1, min=0),
                Put(b"bench/order/" + _ID_PLACEHOLDER, order.ljust(VALUE_BYTES)),
                Put(b"bench/user-order/" + _ID_PLACEHOLDER, b""),
                Put(b"bench/idempotency/" + _ID_PLACEHOLDER, b"%032x" % product),
            )
        )
    ).split(_ID_PLACEHOLDER)
    assert len(parts) == 5, "the id must occur four times: in three keys and in the order's value"
    return parts
