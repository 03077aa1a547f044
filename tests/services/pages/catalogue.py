"""Brings the catalogues of the pages up to date: `python -m tests.services.pages.catalogue [NEW_LANGUAGE]`.

New texts are added without a translation, and unused ones are deleted.
"""

from __future__ import annotations

import sys
from pathlib import Path

from babel.messages import Catalog, pofile
from babel.messages.extract import extract_from_dir

from demo.sandbox.adapter import CARD, PAGE, QR_CODE
from services.contracts.catalogue.imports import REASONS
from services.contracts.catalogue.obstacles import OBSTACLES
from services.pages.visitor.localization import CATALOGUES, LANGUAGES
from tests.support.imports import ROOT

_READERS = [("**.py", "python"), ("**.html", "jinja2.ext:babel_extract")]
# Each folder of catalogues, with its texts that are not marked.
FOLDERS = {
    CATALOGUES: [*REASONS.values(), *OBSTACLES.values()],
    ROOT / "demo/page/locale": [method.title for method in (CARD, PAGE, QR_CODE)],
}


def messages(folder: Path) -> list[str]:
    """Return all texts that the files beside a folder of catalogues mark for translation, in the order of the files."""
    found = extract_from_dir(folder.parent, _READERS, {"**.html": {"silent": "false"}}, {"_": None, "N_": None})
    return list(dict.fromkeys([*(str(message) for _, _, message, _, _ in found), *FOLDERS[folder]]))


def translated(folder: Path, language: str) -> dict[str, str]:
    """Return the translations of a catalogue, by English text."""
    path = folder / f"{language}.po"
    if not path.exists():
        return {}
    with path.open("rb") as file:
        return {str(one.id): str(one.string) for one in pofile.read_po(file) if one.id}


def write(folder: Path, language: str, known: dict[str, str]) -> int:
    """Write a catalogue. Return the number of texts that lack a translation."""
    catalogue, wanted = Catalog(language), messages(folder)
    for message in wanted:
        catalogue.add(message, known.get(message, ""))
    with (folder / f"{language}.po").open("wb") as file:
        file.write(b"# The texts of the pages. `python -m tests.services.pages.catalogue` adds new ones.\n")
        file.write(b'msgid ""\nmsgstr "Content-Type: text/plain; charset=utf-8\\n"\n\n')
        pofile.write_po(file, catalogue, width=120, omit_header=True)
    return sum(not known.get(message) for message in wanted)


if __name__ == "__main__":
    for name in {*LANGUAGES, *sys.argv[1:]} - {"en"}:
        for folder in FOLDERS:
            print(f"{folder / name}.po: {write(folder, name, translated(folder, name))} texts lack a translation")
