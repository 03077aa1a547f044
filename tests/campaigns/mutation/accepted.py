"""The faults that may survive, each with its reason: `accepted.toml`.

An entry names the function and the line before and after the change. So it stays valid when other lines change. When
the line itself changes, the entry accepts nothing any more, and `make verify NAME=mutation` and a test report it.
"""

from __future__ import annotations

import tomllib
from pathlib import Path

import msgspec
from msgspec import Struct

from tests.campaigns.mutation.mutants import Mutant

FILE = Path(__file__).with_name("accepted.toml")


class Accepted(Struct, frozen=True, forbid_unknown_fields=True):
    """One accepted fault. In the function `where` (`module::function`), the line `was` may become one of `becomes`."""

    where: str
    was: str
    becomes: list[str]
    reason: str


def read_accepted(file: Path = FILE) -> dict[tuple[str, str, str], str]:
    """Return the reasons by (where, was, becomes)."""
    entries = msgspec.convert(tomllib.loads(file.read_text()).get("accepted", []), list[Accepted])
    return {(entry.where, entry.was, becomes): entry.reason for entry in entries for becomes in entry.becomes}


def name_of(mutant: Mutant) -> tuple[str, str, str]:
    return f"{mutant.module}::{mutant.function}", mutant.was, mutant.becomes
