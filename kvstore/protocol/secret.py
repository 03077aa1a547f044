"""The secret of an access key: how it is made, its form, and its hash."""

from __future__ import annotations

import hashlib
import re
import secrets

# These characters need no quotes in a URL, a shell or a file. 32 random ones cannot be guessed, also not from the hash.
_SECRET = re.compile(r"[A-Za-z0-9_.~-]{32,256}")
_LIKE_A_SECRET = re.compile(r"[A-Za-z0-9_.~-]{32,}")
# A secret has 256 random bits. So nobody can guess it, also not from its hash.
_SECRET_BYTES = 32


def new_secret() -> str:
    """Return a new random secret. It needs no quotes in a URL, a shell or a file."""
    return secrets.token_urlsafe(_SECRET_BYTES)


def check_secret(secret: str) -> str:
    """Return the secret if its form is right. Raises `ValueError`, which does not repeat the secret."""
    if not _SECRET.fullmatch(secret):
        raise ValueError(
            "the secret of an access key has 32 to 256 letters, digits, '-', '.', '_', '~', chosen at random: "
            "`openssl rand -hex 32` makes one"
        )
    return secret


def without_secrets(text: str) -> str:
    """Return a text for an error message, with `…` in the place of everything that could be a secret."""
    return _LIKE_A_SECRET.sub("…", text)


def hash_of(secret: str) -> bytes:
    """Return the SHA-256 of a secret, which is all that the store keeps. A random secret needs no slow hash."""
    return hashlib.sha256(secret.encode()).digest()
