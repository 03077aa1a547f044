"""Generates keys for encrypted backups."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.backup.encryption import Identity

pyrage = pytest.importorskip("pyrage")  # optional in a client-only installation


def generate_key(path: Path) -> str:
    """Write a new private key as `age-keygen` does, and return its write key."""
    identity = pyrage.x25519.Identity.generate()
    path.write_text(f"# created: today\n{identity}\n")
    path.chmod(0o600)
    (write_key,) = Identity(str(path)).write_keys
    return f"{write_key.recipient}:{write_key.secret}"
