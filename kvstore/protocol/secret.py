"""Generation, validation and hashing of access key secrets."""

from __future__ import annotations

import hashlib
import re
import secrets

# These characters need no quoting in URLs, shells or files. 32 random ones are enough to resist brute force.
_SECRET = re.compile(r"[A-Za-z0-9_.~-]{32,256}")
_POSSIBLE_SECRET = re.compile(r"[A-Za-z0-9_.~-]{32,}")
# 256 random bits cannot be brute-forced, even by an attacker who knows the hash.
_SECRET_BYTES = 32


def new_secret() -> str:
    return secrets.token_urlsafe(_SECRET_BYTES)


def check_secret(secret: str) -> str:
    """Validate the format of `secret` and return it. Raises `ValueError`, without including the secret."""
    if not _SECRET.fullmatch(secret):
        raise ValueError(
            "an access key secret must be 32 to 256 letters, digits, '-', '.', '_' or '~', chosen at random: "
            "generate one with `openssl rand -hex 32`"
        )
    return secret


def redact_secrets(text: str) -> str:
    """Replace anything in `text` that looks like a secret with `…`."""
    return _POSSIBLE_SECRET.sub("…", text)


def hash_secret(secret: str) -> bytes:
    """Return the SHA-256 that is stored in place of a secret. Random secrets do not need a slow hash."""
    return hashlib.sha256(secret.encode()).digest()
