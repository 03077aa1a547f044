"""The cluster version: the number of the rules by which log entries are applied, and how a cluster moves to new rules.

Version 13 is release 2.0.0. Version 14 changes one error code (`state/leases.py`), and adds the messages for
repairs and scrubs. `server/upgrade.py` converts older data directories. A rolling upgrade works like this:

- A node tells the others its `VERSION` in the handshake. It has the rules of all versions from `OLDEST` up to this one.
- The cluster version is part of the state. A new or restored cluster begins at `OLDEST`. When all members know a newer
  version, the leader raises it by a log entry. It never falls.
- A log entry carries the cluster version at the time of its proposal. A node refuses an entry or a state of a version
  whose rules it lacks (`data_format_newer`, `data_format_older`).
- The leader refuses a request that needs a newer version than the cluster has (`upgrade_pending`).

Members can therefore be upgraded one after the other, in any order. While one old member is left, all can go back.

To add a request, raise `VERSION` and name the request in `SINCE`, for example `{model.Rename: 15}`. To change a
decision inside `apply`, raise `VERSION` and keep the old decision for entries with `entry.version < 15`. The text of a
refusal is such a decision, because sessions store responses.
"""

from __future__ import annotations

from kvstore.protocol import model
from kvstore.protocol.errors import StartupError, Unavailable

VERSION = 14
OLDEST = 13
SINCE: dict[type, int] = {}
"""The requests and operations that need a newer version than `OLDEST`."""


def needed_by(mutation: model.Mutation) -> int:
    """Return the version that a cluster must have for this request."""
    if isinstance(mutation, model.Txn):
        return max(map(needed_by, (*mutation.success, *mutation.failure)), default=OLDEST)
    return SINCE.get(type(mutation), OLDEST)


def check(mutation: model.Mutation, cluster_version: int) -> None:
    """Raise `Unavailable(upgrade_pending)` if the request needs a newer version than the cluster has."""
    needed = needed_by(mutation)
    if needed > cluster_version:
        raise Unavailable(
            f"this request needs version {needed} on all members, and the cluster is at {cluster_version}; the leader "
            "raises it within a second once the last member is upgraded and can be reached",
            code="upgrade_pending",
        )


def check_known(what: str, version: int) -> None:
    """Raise `StartupError` if this program lacks the rules of a state or a log entry. `what` names it."""
    if version > VERSION:
        message = f"{what} is of version {version}, and this program knows versions up to {VERSION}: run a newer one"
        raise StartupError(message, code="data_format_newer")
    if version < OLDEST:
        raise StartupError(
            f"{what} is of version {version}, and this program knows versions from {OLDEST} on: use the program that "
            'has written it, or see "Upgrade" in docs/operate/operations.md',
            code="data_format_older",
        )
