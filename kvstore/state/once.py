"""Where the results of transactions that must run only once are stored (`PutOnce` and `GetOnce`).

The store puts the name of the client's access key into the record's key, so a client needs no permission for it and
cannot name another's. Unlike the key's number, its name outlives a restore or a replacement of the key. The records
share the reserved prefix of indexes, which clients cannot write, and which scans and watches skip.
"""

from __future__ import annotations

from kvstore.protocol.indexes import ROOT
from kvstore.protocol.model import ANYBODY
from kvstore.state.access.rights import Rights

ONCE_PREFIX = ROOT + b"once/"


def once_key(rights: Rights, key: bytes) -> bytes:
    return b"%b%b/%b" % (ONCE_PREFIX, (rights.key_name or ANYBODY).encode(), key)
