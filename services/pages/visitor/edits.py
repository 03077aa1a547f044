"""Keep a form that edits a record from overwriting changes that its user has not seen.

    record, etag = await visit.orders.find_with_etag(path, Body)    # the page
    {% call(f) forms.form("save", etag=etag) %}                     # its template
    await visit.save(visit.orders, "PUT", path, body)               # its action

The form carries its *base*: the record's ETag, and a checksum of each field's stored value. If the record has changed
since, the save fails and the form is redisplayed, merged field by field:

| the user | someone else | the field shows |
|---|---|---|
| left it | anything | the stored value |
| edited it | left it | the user's entry |
| edited it | edited it differently | the user's entry, and the stored value as a conflict |

The base is renewed only once that failure has been reported, so saving again replaces only what the user has seen.

The cart does not interrupt a customer. Its ETag is `*`, and its action applies only the fields that were edited.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Final, NamedTuple

from services.pages.visitor.backend import Refusal
from services.shared.typed_text import clean_text

_CONFLICT_CODES: Final = ("precondition_failed", "outdated_form")
_ANY_VERSION: Final = "*"


class MergedField(NamedTuple):
    value: object
    has_conflict: bool = False


class Edits:
    """Merges the submitted form with the stored values while a page is rendered. The form macros call it."""

    def __init__(self, submitted: Mapping[str, str], refusal: Refusal | None = None) -> None:
        self._submitted = submitted
        self._is_conflict_reported = refusal is not None and refusal.code in _CONFLICT_CODES
        self._base = dict(pair.partition("-")[::2] for pair in submitted.get("checksums", "").split("."))
        self._stored: dict[str, dict[str, object]] = {}

    def is_edited(self, name: str) -> bool:
        """Return whether the user changed a field of the submitted form, or may have, because it has no checksums."""
        return not self._submitted.get("checksums") or _checksum(self._submitted.get(name, "")) != self._original(name)

    def field(self, form_id: str, name: str, stored: object) -> MergedField:
        """Return what to show in a field whose stored or default value is `stored`."""
        self._stored.setdefault(form_id, {})[name] = stored
        if self._submitted.get("form") != form_id:
            return MergedField(stored)
        entry = self._submitted.get(name, "")
        if not self._submitted.get("etag"):  # the form edits no record
            return MergedField(entry)
        if not self.is_edited(name):
            return MergedField(stored)
        is_changed_differently = _checksum(stored) not in (self._original(name), _checksum(entry))
        return MergedField(entry, has_conflict=self._is_conflict_reported and is_changed_differently)

    def base(self, form_id: str, etag: str) -> dict[str, str]:
        """Return the form's hidden fields. Call it after rendering its other fields, with the record's current ETag."""
        if self._submitted.get("form") == form_id and not self._is_conflict_reported and etag != _ANY_VERSION:
            return {name: self._submitted.get(name, "") for name in ("etag", "checksums")}
        stored = self._stored.get(form_id, {})
        pairs = (f"{_checksum(name)}-{_checksum(value)}" for name, value in stored.items() if value != "")
        return {"etag": etag, "checksums": ".".join(pairs) or "none"}

    def _original(self, name: str) -> str:
        return self._base.get(_checksum(name), _checksum(""))


def _checksum(value: object) -> str:
    text = clean_text(str(value), is_multiline=True)
    return f"{zlib.crc32(text.encode(errors='replace')):x}"
