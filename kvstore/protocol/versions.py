"""The cluster version, which determines the rules for applying log entries.

Stored logs may have entries of every version from `OLDEST` on. Version 14 changes one error code (`state/leases.py`).
Version 15 changes the work counted for a denied renewal (`state/leases.py`), rejects more forged records in commands,
and adds the checksum. Version 16 adds indexes and larger transactions. Version 17 adds `model.DetailedError` and
`model.PutOnce`. `server/upgrade.py` converts older data directories.

A rolling upgrade works as follows:

- Each node announces its `VERSION` in the handshake, and rejects peers that announce less than `OLDEST_PEER`.
- The cluster version is part of the state, and never decreases. It is `OLDEST` in an empty state, and in a restored
  one without indexes. Once all members support a newer version, the leader raises it through a log entry. A new leader
  does that before any other write if all members have connected, so a new cluster normally starts at `VERSION`.
- Each log entry carries the cluster version at the time it was proposed. A node rejects an entry or state with an
  unsupported version (`data_format_newer`, `data_format_older`).
- The leader rejects requests that require a newer cluster version (`upgrade_pending`).

Members can therefore be upgraded one at a time, in any order, and rolled back as long as one old member remains.

To add a request type, increment `VERSION` and list the type in `SINCE`, for example `{model.Rename: 18}`. To change the
behaviour of `apply`, increment `VERSION` and keep the old behaviour for entries with `entry.version < 18`.

An error's code and facts are replicated state, but its message is not, so rewording one needs no new version. Only
entries before `FACTS_VERSION`, and the replies inside a `CommandsResult`, must keep their wording.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.protocol import model
from kvstore.protocol.errors import StartupError, Unavailable
from kvstore.protocol.indexes import ENTRIES

VERSION = 17
OLDEST = 13
"""The oldest version of stored states and log entries. 3.6.0 writes the first entries of every cluster with it."""
OLDEST_PEER = 16
"""The `VERSION` of the previous release."""
SINCE: dict[type, int] = {model.SetIndex: 16, model.PutOnce: 17}
"""The minimum version of each request or operation type introduced after `OLDEST`."""
CHECKSUM_VERSION = 15
"""The first version that computes and compares checksums of the state (`state/checksum.py`)."""
INDEXES_VERSION = 16
"""The first version with indexes (`state/indexes/`), and with transactions above `SMALL_TXN_OPERATIONS_MAX`."""
ONCE_VERSION = 17
"""The first version that stores the results of transactions (`state/once.py`)."""
FACTS_VERSION = 17
"""The first version whose errors are `model.DetailedError`."""
SMALL_TXN_OPERATIONS_MAX = 1024
"""The largest transaction that every version accepts. It applies to a restored cluster until all members connect."""


def required_version(mutation: model.Mutation) -> int:
    """Return the minimum cluster version for this request."""
    if isinstance(mutation, model.Txn):
        parts = list(_parts(mutation))
        uses_index = any(isinstance(part, model.Compare) and part.key.startswith(ENTRIES) for part in parts)
        version = INDEXES_VERSION if uses_index or len(parts) > SMALL_TXN_OPERATIONS_MAX else OLDEST
        return max([version, *[SINCE.get(type(part), OLDEST) for part in parts]])
    return SINCE.get(type(mutation), OLDEST)


def _parts(txn: model.Txn) -> Iterator[model.Compare | model.Operation]:
    """Yield the conditions and operations of a transaction, at any depth."""
    yield from txn.compare
    for operation in (*txn.success, *txn.failure):
        yield operation
        if isinstance(operation, model.Txn):
            yield from _parts(operation)


def check(mutation: model.Mutation, cluster_version: int) -> None:
    """Raise `Unavailable(upgrade_pending)` if the request requires a newer cluster version."""
    required = required_version(mutation)
    if required > cluster_version:
        raise Unavailable(
            f"this request needs version {required} on all members, but the cluster is at {cluster_version}; the "
            "leader raises the version within a second once every member is upgraded and reachable",
            code="upgrade_pending",
        )


def check_supported(subject: str, version: int) -> None:
    """Raise `StartupError` if `version` is unsupported. `subject` describes the state or log entry that uses it."""
    if version > VERSION:
        message = (
            f"{subject} has version {version}, but this release supports versions up to {VERSION}: upgrade kvstore"
        )
        raise StartupError(message, code="data_format_newer")
    if version < OLDEST:
        raise StartupError(
            f"{subject} has version {version}, but this release requires version {OLDEST} or later: use the release "
            'that wrote it, or see "Upgrading from before 4.0.0" in `kvstore docs changelog`',
            code="data_format_older",
        )
