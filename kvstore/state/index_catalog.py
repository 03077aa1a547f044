"""The definitions of all indexes, as of one revision.

3.6.0 restores a backup with indexes, and then writes without maintaining them. Its cluster version is below 16, and
raising that marks all indexes as stale (`steps.enable`). A later backup of such a store is recognised by its revision:
a restore skips `RESTORED_AHEAD` revisions, and only a release with indexes then rewrites the catalog.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from kvstore.protocol.indexes import ROOT, StoredIndex
from kvstore.protocol.model import INT64_MAX, RESTORED_AHEAD, IndexState, IndexStatus
from kvstore.state.storage.layout import HEADER_BYTES, unpack_mod_revision

_decode_statuses = msgspec.msgpack.Decoder(list[IndexStatus]).decode


class Catalog:
    """The contents of the packed record `indexes.CATALOG`. Immutable."""

    __slots__ = ("_written_at", "maintained", "prefixes", "ready", "renew_at", "statuses")

    def __init__(self, packed: bytes | None, *, is_enabled: bool = True) -> None:
        self.statuses: dict[tuple[bytes, str], IndexStatus] = {}
        self._written_at = INT64_MAX
        if packed is not None:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # before version 16, clients could write this key
                statuses = _decode_statuses(packed[HEADER_BYTES:])
                self.statuses = {(status.prefix, status.name): status for status in statuses}
                self._written_at = unpack_mod_revision(packed)
        self.renew_at = self._written_at + RESTORED_AHEAD // 2
        """The revision at which the record must be rewritten."""
        self.maintained: list[StoredIndex] = []
        self.ready: dict[bytes, IndexStatus] = {}
        """The complete indexes, by `StoredIndex.entries`."""
        for status in self.statuses.values():
            if status.state is not IndexState.DROPPING:
                self.maintained.append(StoredIndex(status.prefix, status.name, status.spec))
            if status.state is IndexState.READY:
                self.ready[self.maintained[-1].entries] = status
        self.prefixes = (ROOT, *{index.prefix for index in self.maintained}) if is_enabled else ()
        """A write must pass `upkeep.derive` if its key starts with one of these. Empty before version 16."""

    def is_maintained_at(self, revision: int) -> bool:
        """Return whether there are indexes, and all writes up to `revision` have maintained them."""
        return bool(self.statuses) and revision < self._written_at + RESTORED_AHEAD

    def covering(self, key: bytes) -> list[StoredIndex]:
        return [index for index in self.maintained if key.startswith(index.prefix)]


DISABLED = Catalog(None, is_enabled=False)
