"""The store's replies to a block of commands that did not run. Unlike Redis's replies, they begin with a letter."""

from __future__ import annotations

CHANGED = b"changed"
"""A watched key has changed."""

AGAIN = b"again"
"""The other blocks of the request had too much to do. Retry this one."""

TOO_LARGE = b"too large"
"""The replies do not fit into a result. Nothing was changed. Ask for less at a time."""

NEEDS_LOG = b"needs log"
"""A read met a key that has expired by the clock, but no log entry has this time yet. Send the block as a write: if the
read hid the key, another node could show it again."""

REFUSED = b"refused "
"""The store refused the whole block. The text of the error follows."""

STATISTICS = ((b"_STATISTICS",),)
"""The commands of a read with which a gateway asks for statistics. The reply is a list in Redis's protocol: the
bytes of all records of Redis keys, and for each database that has keys a list of its number, its keys, and those with a
time to live. A database is left out, and the bytes are null, unless the client may read all that they count."""

DEFERRED = b"deferred "
"""The block writes a key on which another client holds a write intent. The key of its record follows. Retry the block
in a request that may wait."""
