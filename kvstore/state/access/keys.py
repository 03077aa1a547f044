"""Access keys: who a client is, and what it may do.

Without any access key, the cluster is **open**: every client may do everything. The first key must be an admin key.
From that entry on, a request needs a key, and there is always an admin key. So a cluster never becomes open again.

Each request of a log entry carries a number, its **actor**:

| actor | is |
|---|---|
| 0 | a client that has shown no key. It has the rights of the key `model.ANYBODY`, if there is one |
| 1 | the node itself (`NODE`): the expiry of leases and sessions, new versions, and the program of an embedded store |
| 2 and above | a secret, or a key that was proved by other means |

Numbers are never used again. So a request that was sent with a secret is refused as soon as an earlier entry has
revoked this secret, even if the leader that accepted it did not know that yet.

`Access` also has the revoked certificates. The ports of a node refuse them (`system/tls/trust.py`).

`Access` never changes. A request on access keys makes a new one, which counts for the next request of the same entry.
"""

from __future__ import annotations

import hmac
from copy import copy

from msgspec.structs import replace

from kvstore.protocol import model
from kvstore.protocol.digests import access_digest
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import (
    ANYBODY,
    AccessKey,
    AccessList,
    AccessSecret,
    AddSecret,
    EndSecret,
    RemoveAccess,
    SetAccess,
)
from kvstore.protocol.secret import hash_secret
from kvstore.shares import ADMINS
from kvstore.state.access.rights import EVERYTHING, Prefixes, Rights
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    ACCESS,
    ACCESS_CHANGE,
    FORMAT,
    M_ACCESS,
    REVOKED,
    AccessRecord,
    check_format,
    family_end,
)
from kvstore.state.storage.storage import Batch, Storage

NOBODY, NODE = 0, 1
# Enough to replace every key ten times while a follower of backups is unavailable.
_CHANGES_KEPT = 10 * model.ACCESS_KEYS_MAX

AccessRequest = SetAccess | RemoveAccess | AddSecret | EndSecret | model.RevokeCertificates


class Access:
    """All access keys after some request. `last_number` is the highest number that was ever given. `revoked` has
    for some names the time before which their certificates are revoked, in seconds since 1970.

    `changed_at` has for each key the store's revision and log time at its last change. From this, a restore learns
    whether a key is older than its moment. It lacks the keys that are from a backup, or from release 1.0.0.
    """

    __slots__ = ("_digest", "_hashes", "_rights", "_without", "by_name", "changed_at", "last_number", "revoked")

    def __init__(self, by_name: dict[str, AccessKey], last_number: int, revoked: dict[str, int] | None = None) -> None:
        self.by_name = by_name
        self.last_number = last_number
        self.revoked = revoked or {}
        self.changed_at: dict[str, tuple[int, int]] = {}
        self._digest = b""
        self._without = None if by_name else EVERYTHING
        self._rights: dict[int, Rights] = {}
        if by_name:
            self._rights[NODE] = EVERYTHING
        self._hashes: dict[int, bytes] = {}
        for key in by_name.values():
            rights = Rights(key)
            self._rights[key.number] = rights
            for secret in key.secrets:
                self._rights[secret.number] = rights
                self._hashes[secret.number] = secret.sha256

    @classmethod
    def load(cls, storage: Storage) -> Access:
        records = [layout.decode_access_record(encoded) for _, encoded in storage.scan(ACCESS, family_end(ACCESS))]
        for record in records:
            check_format(record.format)
        revoked = {key[1:].decode(): int(before) for key, before in storage.scan(REVOKED, family_end(REVOKED))}
        access = cls({record.key.name: record.key for record in records}, int(storage.get(M_ACCESS) or NODE), revoked)
        access.changed_at = {record.key.name: record.changed_at for record in records if record.changed_at}
        return access

    # --- who may ----------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """True if there is no access key."""
        return not self.by_name

    def rights(self, actor: int) -> Rights | None:
        """Return the rights of an actor, or None if it is unknown: its secret has expired, or its key was removed."""
        return self._rights.get(actor, self._without)

    def caller(self, actor: int) -> int:
        """Return whose fair share of a pool an actor uses (`kvstore/shares.py`). All secrets of a key use the same."""
        rights = self._rights.get(actor, self._without)
        return NOBODY if rights is None else ADMINS if rights.is_admin else rights.number

    def account(self, actor: int) -> int:
        """Return who is charged for the time of an actor (`TimeShares`): its key, even an admin key. The node itself
        and the clients of an open cluster are `ADMINS`."""
        rights = self._rights.get(actor, self._without)
        return NOBODY if rights is None else ADMINS if rights is EVERYTHING else rights.number

    def is_removed(self, number: int) -> bool:
        """Return whether the key with this number is gone. Number 0 never is: the key `anybody` may come again."""
        return number != NOBODY and self.rights(number) is None

    def prove(self, name: str, secret: str) -> int | None:
        """Return the number of this secret, or None if it does not prove the access key `name`."""
        key = self.by_name.get(name)
        shown = hash_secret(secret)
        for valid in () if key is None else key.secrets:
            if hmac.compare_digest(valid.sha256, shown):
                return valid.number
        return None

    def hash_of(self, actor: int) -> bytes:
        """Return the hash of the secret with this number. Empty if there is none."""
        return self._hashes.get(actor, b"")

    def listed(self, after: str) -> AccessList:
        """Return the keys above `after`, in the order of their names, as many as a result holds."""
        keys: list[AccessKey] = []
        size_bytes = 0
        for _, key in sorted(self.by_name.items()):
            if key.name <= after:
                continue
            size_bytes += len(layout.encode(key))
            if keys and size_bytes > model.RESULT_BYTES_MAX:
                return AccessList(tuple(keys), True)
            keys.append(key)
        return AccessList(tuple(keys))

    def digest(self) -> bytes:
        """Return a hash of all keys and revoked certificates. It is computed once."""
        self._digest = self._digest or access_digest(self.by_name.values(), self.revoked)
        return self._digest

    def due_secret(self, log_time_ms: int) -> EndSecret | None:
        """Return the request that removes an expired secret, or None if there is none."""
        for key in self.by_name.values():
            for secret in key.secrets:
                if 0 < secret.until_ms <= log_time_ms:
                    return EndSecret(key.name, secret.number)
        return None

    # --- changing ---------------------------------------------------------------------------------------------------

    def after(self, request: AccessRequest, log_time_ms: int, revision: int) -> Access:
        """Return the access keys as the request leaves them. The store's `revision` is noted in `changed_at`.
        Raises `Refused`."""
        if isinstance(request, model.RevokeCertificates):
            return self._after_revoking(request)
        by_name, last = dict(self.by_name), self.last_number
        key = by_name.get(request.name)
        if isinstance(request, SetAccess) and request.is_new:
            if key is not None:
                raise Refused(f"there is an access key {request.name!r} already", code="access_key_exists")
            if len(by_name) >= model.ACCESS_KEYS_MAX:
                raise Refused(f"there are {len(by_name)} access keys; remove some first", code="too_many_access_keys")
            number, secrets = NOBODY, tuple[AccessSecret, ...]()
            if request.name != ANYBODY:
                number = last = last + 1
            if request.secret:
                last += 1
                secrets = (AccessSecret(last, request.secret),)
            rights = request.read or (), request.write or (), bool(request.admin)
            by_name[request.name] = _with_append(AccessKey(request.name, number, *rights, secrets), request)
        elif key is None:
            raise Refused(f"there is no access key {request.name!r}", code="access_key_unknown")
        elif isinstance(request, SetAccess):
            changed = replace(
                key,
                read=key.read if request.read is None else request.read,
                write=key.write if request.write is None else request.write,
                admin=key.admin if request.admin is None else request.admin,
            )
            by_name[key.name] = _with_append(changed, request)
        elif isinstance(request, AddSecret):
            if len(key.secrets) != 1:
                raise _cannot_rotate(key)
            last += 1
            old = replace(key.secrets[0], until_ms=log_time_ms + request.overlap_ms)
            by_name[key.name] = replace(key, secrets=(old, AccessSecret(last, request.secret)))
        elif isinstance(request, EndSecret):
            left = [secret for secret in key.secrets if secret.number != request.number]
            if len(key.secrets) != 2 or len(left) != 1:
                raise Refused(f"{key.name!r} has no second secret that could end", code="invalid_request")
            by_name[key.name] = replace(key, secrets=(replace(left[0], until_ms=0),))
        else:
            del by_name[key.name]
        if not any(key.admin for key in by_name.values()):
            raise Refused(
                "there would be no admin key, and then nobody could change access any more: create one first",
                code="admin_key_needed",
            )
        after = Access(by_name, last, self.revoked)
        after.changed_at = {name: at for name, at in self.changed_at.items() if name in by_name}
        if by_name.get(request.name) not in (None, key):
            after.changed_at[request.name] = revision, log_time_ms
        return after

    def _after_revoking(self, request: model.RevokeCertificates) -> Access:
        after = copy(self)
        after._digest = b""
        revoked = after.revoked = dict(self.revoked)
        before_s = revoked.pop(request.name, 0)
        if request.before_s:
            revoked[request.name] = max(before_s, request.before_s)
        if len(revoked) > model.REVOKED_NAMES_MAX:
            raise Refused(
                f"the certificates of {len(self.revoked)} names are revoked; `kvstore certs revoke NAME --undo` "
                "forgets a name whose certificates have all expired",
                code="too_many_revocations",
            )
        return after

    def changed_since(self, before: Access) -> list[str]:
        """Return the names of the keys that were created, changed or removed since `before`, in order."""
        names = self.by_name.keys() | before.by_name.keys()
        return sorted(name for name in names if self.by_name.get(name) != before.by_name.get(name))

    def may_end_rights_of(self, before: Access) -> bool:
        """Return whether anything has changed since `before`, except that further keys were added."""
        is_changed = any(self.by_name.get(name) != key for name, key in before.by_name.items())
        return is_changed or self.is_open != before.is_open or self.revoked != before.revoked

    def prepare(self, batch: Batch, before: Access) -> None:
        """Put all changes since `before` into the write batch of the storage."""
        undone = {name for name, _ in self.changed_at.items() - before.changed_at.items()}  # within one entry
        for name in sorted(undone.union(self.changed_since(before))):
            key = self.by_name.get(name)
            if key is None:
                batch.delete(ACCESS + name.encode())
            else:
                record = AccessRecord(FORMAT, key, self.changed_at.get(name))
                batch.put(ACCESS + name.encode(), layout.encode(record))
        if self.revoked is not before.revoked:
            for name in sorted(before.revoked.keys() - self.revoked.keys()):
                batch.delete(REVOKED + name.encode())
            for name, before_s in sorted(self.revoked.items() - before.revoked.items()):
                batch.put(REVOKED + name.encode(), b"%d" % before_s)
        batch.put(M_ACCESS, b"%d" % self.last_number)

    def observable(self) -> list[AccessKey]:
        """Return all keys, in order."""
        return [key for _, key in sorted(self.by_name.items())]


def last_change(storage: Storage) -> model.Fingerprint:
    """Return the number and the checksum of the last change of access keys or revocations. These take no revision."""
    for key, checksum in storage.scan(ACCESS_CHANGE, family_end(ACCESS_CHANGE), reverse=True):
        return int.from_bytes(key[1:], "big"), int(checksum)
    return 0, 0


def note_change(batch: Batch, last: model.Fingerprint, checksum: int) -> model.Fingerprint:
    """Put the change after `last` into the write batch of the storage, and return it."""
    number = last[0] + 1
    batch.put(ACCESS_CHANGE + layout.pack_u64(number), b"%d" % checksum)
    batch.delete(ACCESS_CHANGE + layout.pack_u64(max(0, number - _CHANGES_KEPT)))
    return number, checksum


def check_not_reserved(request: AccessRequest, prefix: bytes) -> None:
    """Raise `Refused` if the request would make keys below the extension's prefix append-only. A command also changes
    records that it does not name, such as those that have expired."""
    if Prefixes(getattr(request, "append", None) or ()).overlap(prefix, model.prefix_end(prefix)):
        raise Refused(f"the keys below {prefix.decode()} cannot be append-only: choose a prefix that has none of them")


def is_change_lost(storage: Storage, last: model.Fingerprint, seen: model.Fingerprint) -> bool:
    """Return whether a rollback of the disks has undone the change `seen`. False if it is too old to tell."""
    stored = None if seen == last else storage.get(ACCESS_CHANGE + layout.pack_u64(seen[0]))
    return seen[0] > last[0] or (stored is not None and int(stored) != seen[1])


def _with_append(key: AccessKey, request: SetAccess) -> AccessKey:
    """Return the key with the right to append that the request gives it. Raises `Refused` if that could not be kept."""
    key = replace(
        key,
        append=key.append if request.append is None else request.append,
        retention_ms=key.retention_ms if request.retention_ms is None else request.retention_ms,
    )
    if key.append and key.admin:
        raise Refused("an admin key may do everything, so it cannot be limited to appending: give only one of the two")
    return key


def _cannot_rotate(key: AccessKey) -> Refused:
    if not key.secrets:
        return Refused(f"the access key {key.name!r} has no secret", code="invalid_request")
    return Refused(f"the access key {key.name!r} has two secrets already: end one first", code="access_key_rotating")
