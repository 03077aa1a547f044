"""The store's replies for a block that did not run. Unlike RESP replies, they start with a letter."""

from __future__ import annotations

CHANGED = b"changed"
"""A precondition failed: a watched key or listed range has changed, or the block's time is no longer valid."""

AGAIN = b"again"
"""Other blocks used up the request's budget. Retry this block."""

TOO_LARGE = b"too large"
"""The replies exceed the result size limit, and nothing was changed. Request less data at a time."""

NEEDS_LOG = b"needs log"
"""A read depends on a time that is not yet in the log. Resend the block as a write. See `TimeNotCommitted`."""

REFUSED = b"refused "
"""The store rejected the whole block. The error message follows."""

STATISTICS = ((b"_STATISTICS",),)
"""The read block with which a gateway requests statistics.

The RESP reply contains the total size of all Redis records, and `[number, keys, keys with a TTL]` for each non-empty
database. Databases that the client cannot fully read are omitted, and the size is null unless it can read the whole
root.
"""

DEFERRED = b"deferred "
"""The block writes a key on which another client holds a write intent. The record key follows. Retry the block in a
request that is allowed to wait."""
