"""Backup signatures. Encryption alone does not authenticate a backup, because anyone can encrypt to a public key.

A **write key** is an age public key plus a secret derived from the private key by a one-way function. Its holder can
encrypt and sign, but not decrypt. A restore derives the same secret, so only the private key has to be stored.

A backup carries one HMAC-SHA256 per write key, so any one of the private keys can verify it.

Whether signatures are required depends only on the reader's keys, never on the backup, because an attacker could
otherwise strip them.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import msgpack

from kvstore.protocol.errors import Refused, StartupError

# In a private key file, this line disables --allow-unauthenticated. age ignores it as a comment.
SIGNED_ONLY_LINE: Final = "# signed-backups-only"


@dataclass(frozen=True)
class WriteKey:
    recipient: str
    secret: str = field(repr=False)

    @classmethod
    def derive(cls, recipient: str, private_key: str) -> WriteKey:
        return cls(recipient, hmac.digest(private_key.encode(), b"kvstore backup write key", "sha256").hex())

    @classmethod
    def parse(cls, text: str) -> WriteKey:
        """Parse `RECIPIENT:SECRET`. Raises `StartupError`, without revealing the secret in its message."""
        if (match := re.fullmatch(r"(age1[0-9a-z]+):([0-9a-f]{64})", text)) is None:
            message = "malformed write key: use the complete output of `kvstore backup --print-write-key age.key`"
            raise StartupError(message, code="key_unusable")
        return cls(match[1], match[2])


def sign(keys: Sequence[WriteKey], *message: str | bytes) -> bytes:
    """Return one signature per key, separated by spaces. Start `message` with a tag for domain separation."""
    encoded = msgpack.encode(message)
    return b" ".join(hmac.digest(key.secret.encode(), encoded, "sha256").hex().encode() for key in keys)


def is_signed(trusted_keys: Sequence[WriteKey], signatures: bytes, *message: str | bytes) -> bool:
    """Return whether a trusted key signed the message. Always true if `trusted_keys` is empty."""
    expected = sign(trusted_keys, *message).split()
    return not trusted_keys or any(
        hmac.compare_digest(valid, actual) for valid in expected for actual in signatures.split()
    )


def unauthenticated_error(name: str) -> Refused:
    return Refused(
        f"{name} is not signed with your key: it may be forged, or you may have the wrong key. Try another copy. "
        "Backups from 2.0.0 or earlier, and those taken without keys, are unsigned. If that applies here and nobody "
        "else had write access, pass --allow-unauthenticated",
        code="backup_unauthenticated",
    )
