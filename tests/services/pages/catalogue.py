"""Brings the catalogues of the pages up to date: `python -m tests.services.pages.catalogue [NEW_LANGUAGE]`.

New texts are added without a translation, and unused ones are deleted.
"""

from __future__ import annotations

import sys

from babel.messages import Catalog, pofile
from babel.messages.extract import extract_from_dir

from services.contracts.catalogue.imports import REASONS
from services.contracts.catalogue.obstacles import OBSTACLES
from services.pages.visitor.localization import CATALOGUES, LANGUAGES

_READERS = [("**.py", "python"), ("**.html", "jinja2.ext:babel_extract")]


def messages() -> list[str]:
    """Return all texts that the pages mark for translation, in the order of the files."""
    found = extract_from_dir(CATALOGUES.parent, _READERS, {"**.html": {"silent": "false"}}, {"_": None, "N_": None})
    return list(
        dict.fromkeys([*(str(message) for _, _, message, _, _ in found), *REASONS.values(), *OBSTACLES.values()])
    )


def translated(language: str) -> dict[str, str]:
    """Return the translations of a catalogue, by English text."""
    path = CATALOGUES / f"{language}.po"
    if not path.exists():
        return {}
    with path.open("rb") as file:
        return {str(one.id): str(one.string) for one in pofile.read_po(file) if one.id}


def write(language: str, known: dict[str, str]) -> int:
    """Write a catalogue. Return the number of texts that lack a translation."""
    catalogue, wanted = Catalog(language), messages()
    for message in wanted:
        catalogue.add(message, known.get(message, ""))
    with (CATALOGUES / f"{language}.po").open("wb") as file:
        file.write(b"# The texts of the pages. `python -m tests.services.pages.catalogue` adds new ones.\n")
        file.write(b'msgid ""\nmsgstr "Content-Type: text/plain; charset=utf-8\\n"\n\n')
        pofile.write_po(file, catalogue, width=120, omit_header=True)
    return sum(not known.get(message) for message in wanted)


if __name__ == "__main__":
    for name in {*LANGUAGES, *sys.argv[1:]} - {"en"}:
        print(f"services/pages/locale/{name}.po: {write(name, translated(name))} texts lack a translation")
