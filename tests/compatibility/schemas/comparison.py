"""Finds the differences between two listings that could break either release while both run."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from tests.compatibility.schemas.listing import ENCODING, STRICT, TYPE_NAME, Listing, Role, Schema


class Risk(Enum):
    """What can go wrong, in the words of the failure message."""

    NEW_FIELD = "is a new field, which the last release ignores, and drops when it rewrites the value"
    REJECTED_FIELD = "is a new field, which makes the last release reject the whole value"
    NEW_VALUE = "is new, so the last release rejects or ignores it"
    CHANGED = "has changed, so the releases may reject or misread each other's values"
    REQUIRED = "is now required, but the last release may omit it. Give it a default"
    REMOVED = (
        "was removed or renamed, but the last release uses it. Keep it for one more release. To rename a field only "
        "in Python, use `msgspec.field(name=…)`"
    )

    @property
    def can_be_gated(self) -> bool:
        return self not in (Risk.REQUIRED, Risk.REMOVED)


class Change(NamedTuple):
    name: str
    risk: Risk
    detail: str = ""


def find_changes(old: Listing, new: Listing) -> Iterator[Change]:
    old = _follow_renames(old, new)
    for name in sorted(old.keys() | new.keys()):
        if name in old and name in new:
            yield from _compare_members(name, old[name], new[name])
        elif name in new and new[name].role is Role.RECORD:  # other new types are reported where they are used
            yield Change(name, Risk.NEW_VALUE)
        elif name in old and old[name].role in (Role.RECORD, Role.SHARED):
            yield Change(name, Risk.REMOVED)


def _compare_members(name: str, old: Schema, new: Schema) -> Iterator[Change]:
    for member in sorted(old.members.keys() | new.members.keys()):
        before = old.members.get(member)
        after = new.members.get(member)
        if after is None:
            yield Change(f"{name}.{member}", Risk.REMOVED)
        elif before is None:
            if risk := _risk_of_addition(old, after):
                yield Change(f"{name}.{member}", risk)
        elif before != after:
            risk = Risk.REQUIRED if _has_default(before) and not _has_default(after) else Risk.CHANGED
            yield Change(f"{name}.{member}", risk, f"It was `{before}`, and is now `{after}`.")


def _risk_of_addition(old: Schema, member_text: str) -> Risk | None:
    is_field = ENCODING in old.members
    if is_field and not _has_default(member_text):
        return Risk.REQUIRED  # in responses too, because a retry replays the response that the last release stored
    if old.role is Role.REQUEST:
        return None  # the pages are never newer than the services
    if not is_field:
        return Risk.NEW_VALUE
    if STRICT in old.members[ENCODING]:
        return Risk.REJECTED_FIELD
    return None if old.role is Role.RESPONSE else Risk.NEW_FIELD


def _has_default(member_text: str) -> bool:
    return " = " in member_text


def _follow_renames(old: Listing, new: Listing) -> Listing:
    """Return `old` with the current names of the classes that were renamed or moved, since names are not encoded."""
    candidates = [
        (_similarity(before, old[before], after, new[after]), before, after)
        for before in old.keys() - new.keys()
        for after in new.keys() - old.keys()
    ]
    renames: dict[str, str] = {}
    for similarity, before, after in sorted(candidates, reverse=True):
        if any(similarity) and before not in renames and after not in renames.values():
            renames[before] = after

    def rename(text: str) -> str:
        return TYPE_NAME.sub(lambda match: renames.get(match[0], match[0]), text)

    return {
        rename(name): Schema(schema.role, {member: rename(text) for member, text in schema.members.items()})
        for name, schema in old.items()
    }


def _similarity(old_name: str, old: Schema, new_name: str, new: Schema) -> tuple[float, bool]:
    """Return the fraction of members in common, and whether the class name is the same. A match is still compared."""
    before = old.members.keys() - {ENCODING}
    after = new.members.keys() - {ENCODING}
    common = 1.0 if before == after else len(before & after) / len(before | after)
    return common, old_name.rpartition(".")[2] == new_name.rpartition(".")[2]
