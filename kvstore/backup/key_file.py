"""Parses a file of age private keys, as `age-keygen` writes it or as a password manager or an editor returns it.

The encoding, line breaks, spaces, quotes and letter case may all have changed. This is safe to accept, because a key
has a fixed length and a checksum.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from typing import Final

from kvstore.backup.authentication import SIGNED_ONLY_LINE

# A key may be wrapped. One that is too short matches too, so that it is reported as damaged instead of being skipped.
_KEY: Final = re.compile(r"AGE-SECRET-KEY-(?:\s*[0-9A-Z]){0,59}", re.IGNORECASE)
_SIGNED_ONLY: Final = re.compile(rf"\W*{SIGNED_ONLY_LINE.removeprefix('# ')}\W*")


@dataclass(frozen=True)
class KeyFile:
    """The keys in a file, whose checksums are not yet verified, and whether it has the `SIGNED_ONLY_LINE`."""

    keys: tuple[str, ...] = field(repr=False)
    is_signed_only: bool

    @classmethod
    def parse(cls, content: bytes) -> KeyFile:
        text = content.decode(json.detect_encoding(content), "replace")  # UTF-8, UTF-16 or UTF-32
        text = "\n".join(text.splitlines()).strip()
        matches = list(_KEY.finditer(text))
        prefixes = {match: text[: match.start()].rpartition("\n")[2] for match in matches}
        keys = [match for match in matches if "#" not in prefixes[match]]
        # A key in a comment is disabled, unless the file has lost the line breaks that ended its comments.
        if is_joined := not keys or "\n" not in text:
            keys = [match for match in matches if not prefixes[match].rstrip().endswith("#")]
        lines = [line.split("#") for line in _KEY.sub("\n", text).splitlines()]
        comments = [part for parts in lines for part in (parts if is_joined else parts[:2])]
        return cls(
            keys=tuple("".join(key[0].split()).upper() for key in keys),
            is_signed_only=any(map(_SIGNED_ONLY.fullmatch, comments)),
        )

    def encode(self) -> bytes:
        """Return a file with these contents that age can read too."""
        mark = [SIGNED_ONLY_LINE] if self.is_signed_only else []
        lines = [*mark, "# Keep a copy of these keys, separately from the backups.", *self.keys]
        return "".join(f"{line}\n" for line in lines).encode()
