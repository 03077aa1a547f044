"""The version of the replicated state, and how a cluster begins to use a new one: when all its members understand it.

- A node tells the others its `VERSION` in the handshake. It understands all versions from `OLDEST` up to this one.
- The cluster has a version as well, which is part of the state. It is `UNAGREED` until the leader has heard from all
  members. When all of them understand a newer one, the leader raises it by a log entry. It never falls.
- A log entry carries the version that the cluster had when the entry was proposed, and at least `OLDEST`. A node that
  does not know this version refuses the entry (`data_format_newer`). It does the same with a state of such a version.
- The leader refuses a request that needs a newer version than the cluster has (`upgrade_pending`).

So members can be upgraded one after the other, in any order. As long as one old member is left, all can go back.

| version | adds |
|---|---|
| 6 | the oldest: records, transactions, sessions, leases, access keys, Redis commands |
| 7 | each access key has a share of sessions, answers and leases; all work counts; only admins choose Redis's root |
| | certificates can be revoked; a lease is renewed only with the right to write its records |
| 8 | the right to append only; the operation `Append`; a recovery skips revisions and ids of leases |
| 9 | the cluster knows the time of its last backup |
| | a time to live in `Put` and `Append` |
| 10 | Redis commands know the version of their entry |
| | large Redis commands: uploads, wider limits, smaller numbers for their work; the storage writes them in steps |
| | DBSIZE does not read the keys, and counts those that have expired until they are deleted |
| | the commands `_ENDS` and `_MEMBERS_AT`, with which scripts need fewer requests |
| | the leader defers blocks of Redis commands during a turn |
| | Redis keys have a time of their own, which the clocks of a majority confirm |
| 11 | a gateway may follow the changes of Redis keys (`_CHANGES`), and commit the effects of scripts (`_EFFECTS`) |
| | the calls of TIME in one entry get different microseconds |
| | the writes of a script are refused if its time is much later than that of their entry |
| 12 | history has a checksum, and the ids of sessions and leases depend on it |
| | each access key has the time of its last change |
| | the commit of a script checks the keys that the script has listed (`_LISTED`) |

Since version 7, nodes also sign their handshakes. That begins when all members have shown a key
(`raft/membership/proofs.py`).

To add a version, write its line here, raise `VERSION`, and name the requests that need it in `_SINCE`. A change of a
decision inside `apply` needs a version, but no line in `_SINCE`: every replica applies an entry by the rules of the
entry's own version. The words of a refusal are such a decision, because sessions store answers.
"""

from __future__ import annotations

from kvstore.protocol import model
from kvstore.protocol.errors import StartupError, Unavailable

VERSION = 12
OLDEST = 6
UNAGREED = 1
WITH_SHARES = 7
WITH_WORK = 7
WITH_REVOCATION = 7
WITH_APPEND = 8
WITH_BACKUP_NOTES = 9
WITH_TTL = 9
WITH_REDIS_LOAD = 10
WITH_EFFECTS = 11
WITH_CHECKSUM = 12
WITH_LISTINGS = 12
_SINCE: dict[type, int] = {
    model.RevokeCertificates: WITH_REVOCATION,
    model.SetAppendAccess: WITH_APPEND,
    model.Append: WITH_APPEND,
    model.NoteBackup: WITH_BACKUP_NOTES,
}
NEWEST_NEED = max(WITH_TTL, WITH_EFFECTS, *_SINCE.values())
"""No request needs a newer version than this one."""


def needed_by(mutation: model.Mutation) -> int:
    """Return the version that a cluster must have for this request."""
    if isinstance(mutation, model.Txn):
        return max(map(needed_by, (*mutation.success, *mutation.failure)), default=OLDEST)
    if isinstance(mutation, (model.Put, model.Append)) and mutation.lease < 0:
        return WITH_TTL
    if isinstance(mutation, model.RunCommands):
        has_effects = any(block.commands and block.commands[0][0] == model.EFFECTS for block in mutation.blocks)
        return WITH_EFFECTS if has_effects else OLDEST
    return _SINCE.get(type(mutation), OLDEST)


def check(mutation: model.Mutation, cluster_version: int) -> None:
    """Raise `Unavailable(upgrade_pending)` if the request needs a newer version than the cluster has."""
    needed = needed_by(mutation)
    if needed > cluster_version:
        raise Unavailable(
            f"this request needs version {needed} on all members, and the cluster is at {cluster_version}; the leader "
            "raises it within a second once the last member is upgraded and can be reached",
            code="upgrade_pending",
        )


def too_old(what: str) -> StartupError:
    """Return the error for a file or log entry that only a program before version `OLDEST` can read."""
    return StartupError(
        f"{what} is from before version {OLDEST}, which is the oldest that this program reads: start the store with "
        "the program that last ran it, make a backup, and restore that with this program",
        code="data_format_older",
    )
