"""The `DAMAGED` file in a RocksDB directory, which preserves known damage and its alarm across restarts."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from kvstore.system.files.private import private_opener


def read_damage_note(directory: str) -> str:
    """Return the description of the damage, or "" if none is recorded. Raises OSError."""
    with suppress(FileNotFoundError):
        return Path(directory, "DAMAGED").read_text(errors="replace") or f"the state in {directory} is damaged"
    return ""


def write_damage_note(directory: str, damage: str) -> None:
    """Write the file, or remove it if `damage` is empty. If a crash loses it, the damage is detected again."""
    path = Path(directory, "DAMAGED")
    if damage:
        with open(path, "w", opener=private_opener) as note:
            note.write(damage)
    else:
        path.unlink(missing_ok=True)
