"""The secret of an access key: its form, and its hash."""

from __future__ import annotations

import hashlib
import re

# These characters need no quotes in a URL, a shell or a file. 32 random ones cannot be guessed, also not from the hash.
_SECRET = re.compile(r"[A-Za-z0-9_.~-]{32,256}")
_LIKE_A_SECRET = re.compile(r"[A-Za-z0-9_.~-]{32,}")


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
