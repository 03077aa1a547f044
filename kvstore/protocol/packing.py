"""Packed records: a header (format, revisions, version, lease), then the value.

The state machine stores records in this form. The digest of a store is a hash over it, so clients that make or check a
backup need it as well.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from kvstore.protocol.model import Record

FORMAT = 1

# Format, create_revision, mod_revision, version, lease.
_HEADER = struct.Struct(">BQQQQ")
HEADER_BYTES = _HEADER.size
pack_header = _HEADER.pack
unpack_header: Callable[[bytes], tuple[int, int, int, int, int]] = _HEADER.unpack_from


def pack(record: Record) -> bytes:
    """Return a record in its packed form, which does not have the key."""
    header = pack_header(FORMAT, record.create_revision, record.mod_revision, record.version, record.lease)
    return header + record.value
