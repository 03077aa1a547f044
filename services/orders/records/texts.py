"""Encrypts the free texts of an order: reasons, notes of returns and refunds, carriers, tracking numbers, and
references of payments. Any of them may have a name or a phone number.

A command encrypts each such text with a key of its order (`Draft`). The field stays a string:

    "reason": "\\u0001{order}:{the encrypted text in base64}"

So rules need not know of this, and each copy is encrypted too: in the order's history, in a job, in a stored response.
The service decrypts them when it sends a response (`decrypt_strings`). Nobody can type the first character.

The order's metadata is encrypted as one text, because its keys may name a person too. The field stays an object:

    "metadata": {"\\u0001{order}:{the encrypted JSON in base64}": ""}

The key is `Order.text_key`, encrypted with the shop's key. The first text or metadata of an order makes it, so other
sales cost nothing more. Erasure removes it together with the address. From then on, all copies of both are empty.
"""

from __future__ import annotations

import base64
import re
import secrets
from typing import Any, Final

import msgspec
from msgspec.structs import replace

import kvstore
from services.orders.records.damage import readable
from services.orders.records.orders import Order, decode_order, order_key
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode
from services.shared.store.sealing import KEY_BYTES, SEALED_TEXT, DataKey, Unreadable

# The names of the fields with such texts, in an order, in its parts, and in the data of its events.
TYPED: Final = ("cancel_reason", "reason", "note", "carrier", "tracking", "reference")
_START: Final = "\x01"
_IN_JSON: Final = re.compile(re.escape(SEALED_TEXT) + rb'([0-9]{1,16}):((?:[A-Za-z0-9+/=]{4})+)"(:"")?')


def clear_texts(fields: dict[str, Any]) -> dict[str, str]:
    """Return those of the fields that have a typed text, which is not encrypted yet."""
    return {name: text for name in TYPED if (text := fields.get(name)) and not text.startswith(_START)}


def new_text_key(shop_key: DataKey) -> bytes:
    """Return a value for `Order.text_key`."""
    return shop_key.encrypt(secrets.token_bytes(KEY_BYTES))


def seal_text(shop_key: DataKey, order_id: int, text_key: bytes, text: str) -> str:
    """Return a text as it is stored."""
    encrypted = DataKey(order_id, shop_key.decrypt(text_key)).encrypt(text.encode())
    return f"{_START}{order_id}:{base64.b64encode(encrypted).decode()}"


def is_same_text(shop_key: DataKey, order_id: int, text_key: bytes, stored: str, text: str) -> bool:
    """Return whether a stored text is this one. Two encryptions of one text differ."""
    if not (text_key and stored.startswith(_START)):
        return stored == text
    key = DataKey(order_id, shop_key.decrypt(text_key))
    try:
        return key.decrypt(base64.b64decode(stored.partition(":")[2])) == text.encode()
    except Unreadable:  # its key was erased, and a later text has made another one
        return False


def with_metadata(shop_key: DataKey, order: Order, metadata: dict[str, str]) -> Order:
    """Return the order with this metadata, encrypted."""
    if not metadata:
        return replace(order, metadata={})
    text_key = order.text_key or new_text_key(shop_key)
    sealed = seal_text(shop_key, order.id, text_key, encode(metadata).decode())
    return replace(order, text_key=text_key, metadata={sealed: ""})


def metadata_of(shop_key: DataKey, order: Order) -> dict[str, str]:
    """Return the metadata of a stored order, decrypted. Raises `Unreadable`."""
    if not order.metadata:
        return {}
    [sealed] = order.metadata
    key = DataKey(order.id, shop_key.decrypt(order.text_key))
    return msgspec.json.decode(key.decrypt(base64.b64decode(sealed.partition(":")[2])), type=dict[str, str])


async def decrypt_strings(store: kvstore.Client, body: bytes, hidden_key: bytes = b"") -> bytes:
    """Return JSON with all encrypted texts and metadata in it decrypted. An erased text is empty, unless `hidden_key`
    is the `text_key` of its order's `Proof`. The texts of a damaged order are empty too. Raises `KvError`."""
    ids = list({int(found[1]) for found in _IN_JSON.finditer(body)})
    if not ids:
        return body
    shop_key = await personal_data(store, Service.ORDERS).shop_key()

    def key_in(value: bytes) -> tuple[int, DataKey | None]:
        order = decode_order(value)
        text_key = hidden_key or order.text_key
        return order.id, DataKey(order.id, shop_key.decrypt(text_key)) if text_key else None

    keys = dict(await readable(store, await store.get_many(map(order_key, ids)), key_in))

    def opened(found: re.Match[bytes]) -> bytes:
        key = keys.get(int(found[1]))
        try:
            clear = key.decrypt(base64.b64decode(found[2])) if key is not None else b""
        except Unreadable:  # its key was erased, and a later text has made another one
            clear = b""
        return clear[1:-1] if found[3] else encode(clear.decode())  # metadata has its braces already

    return _IN_JSON.sub(opened, body)


async def open_text(store: kvstore.Client, text: str) -> str:
    """Return one stored text as it was typed, or empty if it was erased. Raises `KvError`."""
    return msgspec.json.decode(await decrypt_strings(store, encode(text)), type=str)
