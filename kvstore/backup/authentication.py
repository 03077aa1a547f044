"""Signatures that prove who wrote a backup. Encryption does not, because anybody can encrypt for a public key.

A **write key** is a public key of age, plus a secret that is derived from its private key with a one-way function. Its
holder can encrypt and sign, but not decrypt. A restore derives the secret again, so the owner has nothing more to keep.

A signature is an HMAC-SHA256. There is one for each write key, so any one of the private keys can verify a backup.

Whether signatures are required depends only on the keys that the reader was given, never on the backup. Otherwise an
attacker would remove them.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec import msgpack

from kvstore.protocol.errors import Refused, StartupError


@dataclass(frozen=True)
class WriteKey:
    recipient: str
    secret: str = field(repr=False)

    @classmethod
    def derive(cls, recipient: str, private_key: str) -> WriteKey:
        return cls(recipient, hmac.digest(private_key.encode(), b"kvstore backup write key", "sha256").hex())

    @classmethod
    def parse(cls, text: str) -> WriteKey:
        """Read `RECIPIENT:SECRET`. Raises `StartupError`, whose message does not repeat the text."""
        if (found := re.fullmatch(r"(age1[0-9a-z]+):([0-9a-f]{64})", text)) is None:
            why = "a write key is malformed: use the whole output of `kvstore backup --print-write-key age.key`"
            raise StartupError(why, code="key_unusable")
        return cls(found[1], found[2])


def sign(keys: Sequence[WriteKey], *message: str | bytes) -> bytes:
    """Return the signatures of all keys, separated by spaces. Begin `message` with the kind of thing that is signed."""
    encoded = msgpack.encode(message)
    return b" ".join(hmac.digest(key.secret.encode(), encoded, "sha256").hex().encode() for key in keys)


def is_signed(trusted: Sequence[WriteKey], signatures: bytes, *message: str | bytes) -> bool:
    """Return whether one of the trusted keys has signed a message. Without trusted keys, nothing is required."""
    expected = sign(trusted, *message).split()
    return not trusted or any(hmac.compare_digest(one, found) for one in expected for found in signatures.split())


def unauthenticated(name: str) -> Refused:
    return Refused(
        f"{name} is not signed with your key: it may be forged, or the key is the wrong one. Use another copy. Backups "
        "of 2.0.0 or earlier, and those made without keys, are never signed. If this is one, and nobody else could "
        "write to it, add --allow-unauthenticated",
        code="backup_unauthenticated",
    )
