"""Field-level encryption (*sealing*): a record is stored with its personal fields encrypted.

The author of a record only says which of its fields are personal:

    class Address(Struct, frozen=True, tag_field="v", tag=1):
        id: int
        city: Personal[str]

The stored record is JSON as always, but without these fields. In their place it has `sealed`: the owner's id, and the
fields as JSON, encrypted by AES-256-GCM. `personal_data.py` has the keys, and services use its `encode` and `decode`.

- A record whose personal fields are all blank is stored without `sealed`.
- `outline` reads a record without any key. Its personal fields are blank: an empty text, 0, an empty list, or
  None if that is their default.
- If the owner's key was deleted, the personal fields are blank for ever.

The nonces are random. So one key may encrypt some four billion records (NIST SP 800-38D). The shop's own key encrypts
one record for each order with an address, and a customer's key far fewer.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Annotated, Any, Final, NamedTuple, TypeVar, get_args, get_origin

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import NODEFAULT, Meta, Struct

KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12
SEALED_TEXT: Final = b'"\\u0001'  # in JSON, a single text that is encrypted begins with this

T = TypeVar("T")
R = TypeVar("R", bound=Struct)
Personal = Annotated[T, Meta(extra={"is_personal": True})]

_encode: Final = msgspec.json.Encoder().encode


class Unreadable(ValueError):
    """Encrypted data is damaged, or was encrypted with another key."""


DAMAGED: Final = (msgspec.DecodeError, UnicodeDecodeError, Unreadable)  # what the decoding of a damaged record raises


class DataKey:
    """A key that encrypts data of one owner: a customer's id, or 0 for the shop itself."""

    __slots__ = ("_cipher", "_context", "owner")

    def __init__(self, owner: int, secret: bytes) -> None:
        self.owner = owner
        self._context = b"%d" % owner
        self._cipher = AESGCM(secret)

    def encrypt(self, plain: bytes) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, plain, self._context)

    def decrypt(self, data: bytes) -> bytes:
        """Raises `Unreadable`."""
        try:
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], self._context)
        except (InvalidTag, ValueError):
            raise Unreadable(f"encrypted data of owner {self.owner} cannot be read with the present key") from None


class Sealed(Struct, frozen=True):
    """The encrypted fields of a record. `data` is empty if the owner had no key any more."""

    owner: int
    data: bytes


class _Head(Struct):
    sealed: Sealed | None = None


_decode_head: Final = msgspec.json.Decoder(_Head).decode


def is_blank(record: Struct) -> bool:
    """Return whether a record has no personal data, because all its personal fields are blank."""
    return not any(_shape_of(type(record)).read_personal(record))


def seal(record: Struct, owner: int, key: DataKey | None) -> bytes:
    """Return the record as it is stored. Without a key, its personal fields are left out."""
    shape = _shape_of(type(record))
    data = key.encrypt(_encode(shape.personal(*shape.read_personal(record)))) if key is not None else b""
    return _encode(shape.others(*shape.read_others(record), Sealed(owner, data)))


def sealed_part(value: bytes) -> Sealed | None:
    """Return the encrypted fields of a stored record, or None if it is in plaintext. Raises `msgspec.DecodeError`."""
    return _decode_head(value).sealed


def is_clear(kind: type[Struct], value: bytes) -> bool:
    """Return whether a stored record has personal data in plaintext. Raises `msgspec.DecodeError`."""
    return sealed_part(value) is None and not is_blank(msgspec.json.decode(value, type=kind))


def unseal(kind: type[R], value: bytes, sealed: Sealed | None, key: DataKey | None) -> R:
    """Return a stored record with all its fields. `sealed` is its `sealed_part`. Without a key, the encrypted fields
    are blank. Raises `Unreadable` and `msgspec.DecodeError`."""
    shape = _shape_of(kind)
    if sealed is not None:
        personal = key.decrypt(sealed.data) if key is not None and sealed.data else shape.blank
        if personal != b"{}":
            value = value[:-1] + b"," + personal[1:]  # one JSON object from two
    record: R = shape.decode(value)
    return record


def outline(kind: type[R], value: bytes) -> R:
    """Return a stored record without its encrypted fields: they are blank. Never store this again. Raises
    `msgspec.DecodeError`."""
    return unseal(kind, value, sealed_part(value), None)


def personal_fields(kind: type[Struct]) -> dict[str, Any]:
    """Return the names of the personal fields of a record, each with its blank value."""
    blanks: dict[str, Any] = {}
    for field in msgspec.structs.fields(kind):
        plain, *metas = get_args(field.type) or (None,)
        if any(isinstance(meta, Meta) and (meta.extra or {}).get("is_personal") for meta in metas):
            blanks[field.name] = None if field.default is None else (get_origin(plain) or plain)()
    return blanks


class _Shape(NamedTuple):
    """The two parts of a kind of record: types with the same fields, and functions that read their values. `blank` is
    the part with personal fields, all blank, as JSON."""

    personal: type[Struct]
    read_personal: Callable[[Struct], tuple[Any, ...]]
    others: type[Struct]
    read_others: Callable[[Struct], tuple[Any, ...]]
    blank: bytes
    decode: Callable[[bytes], Any]


@cache
def _shape_of(kind: type[Struct]) -> _Shape:
    blanks = personal_fields(kind)
    others: list[tuple[str, Any, Any]] = []
    personal: list[tuple[str, Any, Any]] = []
    for field in msgspec.structs.fields(kind):
        if field.name in blanks:  # an optional text takes no room while it is empty
            personal.append((field.name, Any, "" if field.default == "" else msgspec.UNSET))
        else:
            # Each field needs a default, because others may come before it that have one.
            default = None if field.default is NODEFAULT else field.default
            if field.default_factory is not NODEFAULT:
                default = msgspec.field(default_factory=field.default_factory)
            others.append((field.name, Any, default))
    config = kind.__struct_config__
    return _Shape(
        msgspec.defstruct("Personal", personal, omit_defaults=True),
        _reader(list(blanks)),
        msgspec.defstruct(
            "Others", [*others, ("sealed", Any, None)], tag_field=config.tag_field, tag=config.tag,
            omit_defaults=config.omit_defaults,
        ),
        _reader([name for name, *_ in others]),
        _encode(blanks),
        msgspec.json.Decoder(kind).decode,
    )  # fmt: skip


def _reader(names: list[str]) -> Callable[[Struct], tuple[Any, ...]]:
    """Return a function that returns the values of these fields."""
    if len(names) > 1:
        return attrgetter(*names)
    return lambda record: tuple(getattr(record, name) for name in names)
