"""Markdown that GitHub and Sphinx display alike."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join([_row(header), "|---" * len(header) + "|", *map(_row, rows)])


def _row(cells: Sequence[object]) -> str:
    return "| " + " | ".join(prose(str(cell)).replace("|", r"\|") for cell in cells) + " |"


def prose(text: str) -> str:
    """Put text from the code on one line, and keep `<name>` from becoming a tag and `--option` from becoming a dash."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    parts[::2] = [re.sub(r"--[a-z][a-z0-9-]+", r"`\g<0>`", part).replace("<", r"\<") for part in parts[::2]]
    return "".join(parts)
