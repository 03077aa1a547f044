"""The responses to a block of commands that did not run. A reply of Redis never begins with a letter."""

from __future__ import annotations

CHANGED = b"changed"
"""A watched key has changed."""

AGAIN = b"again"
"""The other blocks of the request had too much to do. Send this one again."""

TOO_LARGE = b"too large"
"""The replies do not fit into a result. Nothing was changed. Ask for less at a time."""

NEEDS_LOG = b"needs log"
"""A read met a key that has expired by the clock, but no log entry has this time yet. Send the block as a write: if the
read hid the key, another node could show it again."""

REFUSED = b"refused "
"""The store refused the whole block. The text of the error follows."""

STATISTICS = ((b"_STATISTICS",),)
"""The commands of a read with which a gateway asks for statistics. The response is a list in Redis's protocol: the
bytes of all records of Redis keys, and for each database that has keys a list of its number, its keys, and those with a
time to live. A database is left out, and the bytes are null, unless the client may read all that they count."""

DEFERRED = b"deferred "
"""The block writes a key for which another client has a turn. The key of its record follows. Send the block again, in a
request that may wait."""
