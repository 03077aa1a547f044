"""Where the results of transactions that must run only once are stored (`PutOnce` and `GetOnce`).

The store puts the name of the client's access key into the record's key, so a client needs no permission for it and
cannot name another's. Unlike the key's number, its name outlives a restore or a replacement of the key. The records
share the reserved prefix of indexes, which clients cannot write, and which scans and watches skip.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from kvstore.protocol.codec import BatchItem
from kvstore.protocol.indexes import ROOT
from kvstore.protocol.model import ACCESS_KEYS_MAX, ANYBODY, PutOnce, Txn
from kvstore.state.access.keys import Access

ONCE_PREFIX = ROOT + b"once/"


@lru_cache(maxsize=ACCESS_KEYS_MAX)
def once_prefix(key_name: str) -> bytes:
    return b"%b%b/" % (ONCE_PREFIX, (key_name or ANYBODY).encode())


def predict_once_keys(items: Iterable[BatchItem], access: Access) -> list[bytes]:
    """Return the keys of the results that an entry will probably store, like `prefetch.predict_keys`."""
    return [
        once_prefix(rights.key_name) + last.key
        for item in items
        if type(txn := item.request) is Txn
        and txn.success
        and type(last := txn.success[-1]) is PutOnce
        and (rights := access.rights(item.credential_id))
    ]
