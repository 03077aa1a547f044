"""The packed record format: a header (format, revisions, version, lease) followed by the value.

The state machine stores records in this format. Digests are computed over it, so clients also need it to create and
verify backups.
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
    """Return the packed form of a record, which excludes the key."""
    header = pack_header(FORMAT, record.create_revision, record.mod_revision, record.version, record.lease)
    return header + record.value
