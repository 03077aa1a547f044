"""The version of the replicated state, and how a cluster begins to use a new one: when all its members understand it.

- A node tells the others its `VERSION` in the handshake. It understands this version and all before.
- The cluster has a version as well, which is part of the state. It begins at 1. When all members understand a newer
  one, the leader raises it by a log entry. It never falls.
- A log entry carries the version that the cluster had when the entry was proposed. A node that does not know this
  version refuses the entry (`data_format_newer`). It does the same with a state of such a version.
- The leader refuses a request that needs a newer version than the cluster has (`upgrade_pending`).

So members can be upgraded one after the other, in any order. As long as one old member is left, all can go back.

| version | adds |
|---|---|
| 1 | records, transactions, sessions |
| 2 | leases, and records under them |
| 3 | one budget for all that a request scans and replaces (`state/budget.py`); a full lease takes its own records |
| 4 | access keys. An entry says for each request who sent it |
| 5 | Redis commands |
| 6 | more Redis commands; their work counts in the budget; records of Redis keys cannot be forged |
| 7 | each access key has a share of sessions, answers and leases; all work counts; only admins choose Redis's root |
| | certificates can be revoked; a lease is renewed only with the right to write its records |

Since version 7, nodes also sign their handshakes. That begins when all members have shown a key (`raft/proofs.py`).

To add a version, write its line here, raise `VERSION`, and name the requests that need it in `_SINCE`. A change of a
decision inside `apply` needs a version, but no line in `_SINCE`: every replica applies an entry by the rules of the
entry's own version. The words of a refusal are such a decision, because sessions store answers.
"""

from __future__ import annotations

from functools import cache

from kvstore.protocol import model
from kvstore.protocol.errors import Unavailable

VERSION = 7
FIRST = 1
_WITH_LEASES = 2
WITH_BUDGETS = 3
WITH_ACCESS = 4
_WITH_COMMANDS = 5
WITH_REDIS_GUARDS = 6
WITH_SHARES = 7
WITH_WORK = 7
WITH_REVOCATION = 7
_SINCE: dict[type, int] = {
    model.GrantLease: _WITH_LEASES,
    model.KeepLease: _WITH_LEASES,
    model.RevokeLease: _WITH_LEASES,
    model.ExpireLeases: _WITH_LEASES,
    model.RaiseVersion: _WITH_LEASES,
    model.SetAccess: WITH_ACCESS,
    model.RemoveAccess: WITH_ACCESS,
    model.AddSecret: WITH_ACCESS,
    model.EndSecret: WITH_ACCESS,
    model.RevokeCertificates: WITH_REVOCATION,
}
_COMMANDS_SINCE = dict.fromkeys(
    b"BITCOUNT BITFIELD BITFIELD_RO BITOP BITPOS GETBIT SETBIT LCS PFADD PFCOUNT PFMERGE GEOADD GEODIST GEOHASH GEOPOS "
    b"GEORADIUS GEORADIUS_RO GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO GEOSEARCH GEOSEARCHSTORE".split(),
    6,
)
NEWEST_NEED = max(*_SINCE.values(), *_COMMANDS_SINCE.values())
"""No request needs a newer version than this one."""


def needed_by(operation: object) -> int:
    """Return the version that a cluster must have for this request."""
    if isinstance(operation, model.Txn):
        return max(
            (needed_by(inner) for branch in (operation.success, operation.failure) for inner in branch), default=1
        )
    if isinstance(operation, model.Put):
        return _WITH_LEASES if operation.lease else FIRST
    if isinstance(operation, model.RunCommands):
        names = [args[0].upper() for block in operation.blocks for args in block.commands]
        return max([_COMMANDS_SINCE.get(name, _WITH_COMMANDS) for name in names], default=_WITH_COMMANDS)
    return _SINCE.get(type(operation), FIRST)


@cache
def commands_after(version: int) -> frozenset[bytes]:
    """Return the names of the Redis commands that were added after this version. The first ones are not among them."""
    return frozenset(name for name, since in _COMMANDS_SINCE.items() if since > version)


def check(mutation: model.Mutation, cluster_version: int) -> None:
    """Raise `Unavailable(upgrade_pending)` if the request needs a newer version than the cluster has."""
    needed = needed_by(mutation)
    if needed > cluster_version:
        raise Unavailable(
            f"this request needs version {needed} on all members, and the cluster is at {cluster_version}; the leader "
            "raises it within a second once the last member is upgraded and can be reached",
            code="upgrade_pending",
        )
