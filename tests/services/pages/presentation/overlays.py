"""Writes the templates and translations with which a shop overrides the built-in ones."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from bench.rig.environment import ROOT

HOME_TEMPLATE = "templates/shop/products.html"


def docs_example(page: str, syntax: str) -> str:
    text = (ROOT / "docs/shop" / page).read_text(encoding="utf-8")
    return str(re.findall(rf"```{syntax}\n(.*?)```", text, re.DOTALL)[0])


def po_entry(message: str, text: str) -> str:
    return f'msgid "{message}"\nmsgstr "{text}"\n'


def write_files(directory: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8", errors="surrogateescape")
    return directory
