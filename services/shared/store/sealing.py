"""Field-level encryption (*sealing*) of records. Mark the fields to encrypt as `Personal`:

    class Address(Struct, frozen=True, tag_field="v", tag=1):
        id: int
        city: Personal[str]

In the stored JSON, these fields are replaced by `sealed`, which holds the owner's id and the fields encrypted with
AES-256-GCM. Services use `encode` and `decode` from `personal_data.py`, which manages the keys.

- A record whose personal fields are all blank is stored without `sealed`.
- `decode_redacted` needs no key, and leaves personal fields blank: empty, 0, or None if that is the default.
- Once the owner's key is deleted, the personal fields are permanently blank.

Random nonces limit each key to about four billion encryptions (NIST SP 800-38D). The shop key encrypts a few values per
order, and customer keys far fewer.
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
SEALED_STRING_PREFIX: Final = b'"\\u0001'  # the start of an individually encrypted string in JSON

T = TypeVar("T")
R = TypeVar("R", bound=Struct)
Personal = Annotated[T, Meta(extra={"is_personal": True})]

_encode: Final = msgspec.json.Encoder().encode


class DecryptionError(ValueError):
    """Encrypted data is damaged, or was encrypted with another key."""


# Raised when decoding a damaged record.
DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, DecryptionError)


class DataKey:
    """An encryption key bound to one owner: a customer id, or 0 for the shop."""

    __slots__ = ("_cipher", "_context", "owner")

    def __init__(self, owner: int, secret: bytes) -> None:
        self.owner = owner
        self._context = b"%d" % owner
        self._cipher = AESGCM(secret)

    def encrypt(self, plain: bytes) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, plain, self._context)

    def decrypt(self, data: bytes) -> bytes:
        try:
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], self._context)
        except (InvalidTag, ValueError):
            raise DecryptionError(f"cannot decrypt data for owner {self.owner} with the current key") from None


class Sealed(Struct, frozen=True):
    """A record's encrypted fields. `data` is empty if the owner's key had already been deleted."""

    owner: int
    data: bytes


class _Envelope(Struct):
    sealed: Sealed | None = None


_decode_envelope: Final = msgspec.json.Decoder(_Envelope).decode


def is_blank(record: Struct) -> bool:
    return not any(_shape_of(type(record)).read_personal(record))


def seal(record: Struct, owner: int, key: DataKey | None) -> bytes:
    """Encode a record with its personal fields encrypted, or dropped if there is no key."""
    shape = _shape_of(type(record))
    data = key.encrypt(_encode(shape.personal(*shape.read_personal(record)))) if key is not None else b""
    return _encode(shape.others(*shape.read_others(record), Sealed(owner, data)))


def sealed_part(value: bytes) -> Sealed | None:
    """Return the encrypted fields of a stored record, or None if it is in plaintext. Raises `msgspec.DecodeError`."""
    return _decode_envelope(value).sealed


def has_plaintext(kind: type[Struct], value: bytes) -> bool:
    """Return whether a stored record contains unencrypted personal data. Raises `msgspec.DecodeError`."""
    return sealed_part(value) is None and not is_blank(msgspec.json.decode(value, type=kind))


def unseal(kind: type[R], value: bytes, sealed: Sealed | None, key: DataKey | None) -> R:
    """Decode a stored record, given its `sealed_part`. Without a key, encrypted fields are left blank.

    Raises `DecryptionError` or `msgspec.DecodeError`.
    """
    shape = _shape_of(kind)
    if sealed is not None:
        personal = key.decrypt(sealed.data) if key is not None and sealed.data else shape.blank
        if personal != b"{}":
            value = value[:-1] + b"," + personal[1:]  # merge the two JSON objects
    record: R = shape.decode(value)
    return record


def decode_redacted(kind: type[R], value: bytes) -> R:
    """Decode a record with its encrypted fields blank. Never write the result back. Raises `msgspec.DecodeError`."""
    return unseal(kind, value, sealed_part(value), None)


def personal_fields(kind: type[Struct]) -> dict[str, Any]:
    """Map each personal field of a record type to its blank value."""
    blanks: dict[str, Any] = {}
    for field in msgspec.structs.fields(kind):
        base_type, *metas = get_args(field.type) or (None,)
        if any(isinstance(meta, Meta) and (meta.extra or {}).get("is_personal") for meta in metas):
            blanks[field.name] = None if field.default is None else (get_origin(base_type) or base_type)()
    return blanks


class _Shape(NamedTuple):
    """A record type split into its personal and other fields, with a struct and a getter for each.

    `blank` is the JSON for all-blank personal fields.
    """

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
        if field.name in blanks:  # empty optional strings are omitted
            personal.append((field.name, Any, "" if field.default == "" else msgspec.UNSET))
        else:
            # Every field needs a default, because it may follow a field that has one.
            default = None if field.default is NODEFAULT else field.default
            if field.default_factory is not NODEFAULT:
                default = msgspec.field(default_factory=field.default_factory)
            others.append((field.name, Any, default))
    config = kind.__struct_config__
    stored_names = {field.name: field.encode_name for field in msgspec.structs.fields(kind)}
    return _Shape(
        msgspec.defstruct("Personal", personal, omit_defaults=True, rename=stored_names),
        _tuple_getter(list(blanks)),
        msgspec.defstruct(
            "Others", [*others, ("sealed", Any, None)], tag_field=config.tag_field, tag=config.tag,
            omit_defaults=config.omit_defaults, rename=stored_names,
        ),
        _tuple_getter([name for name, *_ in others]),
        _encode({stored_names[name]: blank for name, blank in blanks.items()}),
        msgspec.json.Decoder(kind).decode,
    )  # fmt: skip


def _tuple_getter(names: list[str]) -> Callable[[Struct], tuple[Any, ...]]:
    if len(names) > 1:
        return attrgetter(*names)
    return lambda record: tuple(getattr(record, name) for name in names)
