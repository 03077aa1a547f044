"""Access keys, which identify clients and carry their permissions.

A cluster without access keys is **open**: every client has full access. The first key must be an admin key, and the
last admin key cannot be removed, so a cluster never becomes open again.

Each request in a log entry identifies its sender by a **credential id**:

| credential id | meaning |
|---|---|
| 0 | an anonymous client, with the permissions of the `model.ANYBODY` key if it exists |
| 1 | the node itself (`NODE`): lease and session expiry, version upgrades, and the application that embeds a store |
| 2 and above | a secret, or a key that was authenticated by other means |

Numbers are never reused. A request is therefore rejected if an earlier entry revoked its secret, even if the leader had
not yet applied that entry when it accepted the request.

`Access` also tracks revoked certificates, which the node's listeners reject (`system/tls/trust.py`).

`Access` is immutable. Each change creates a new instance, which applies from the next request, even within an entry.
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
from kvstore.state.access.rights import FULL_ACCESS, Prefixes, Rights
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

NOBODY = 0
NODE = 1
# Enough to replace every key ten times while a backup follower is offline.
_RETAINED_CHANGES = 10 * model.ACCESS_KEYS_MAX

AccessRequest = SetAccess | RemoveAccess | AddSecret | EndSecret | model.RevokeCertificates


class Access:
    """A snapshot of all access keys and certificate revocations.

    - `last_number`: the highest credential id assigned so far.
    - `revoked`: maps a name to a Unix time in seconds. Its certificates issued before then are revoked.
    - `changed_at`: the revision and log time of each key's last change, used to tell whether the key predates a restore
      point. Keys that came from a backup or from release 1.0.0 have no entry.
    """

    __slots__ = ("_default_rights", "_digest", "_hashes", "_rights", "by_name", "changed_at", "last_number", "revoked")

    def __init__(self, by_name: dict[str, AccessKey], last_number: int, revoked: dict[str, int] | None = None) -> None:
        self.by_name = by_name
        self.last_number = last_number
        self.revoked = revoked or {}
        self.changed_at: dict[str, tuple[int, int]] = {}
        self._digest = b""
        self._default_rights = None if by_name else FULL_ACCESS
        self._rights: dict[int, Rights] = {}
        if by_name:
            self._rights[NODE] = FULL_ACCESS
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

    @property
    def is_open(self) -> bool:
        return not self.by_name

    def rights(self, credential_id: int) -> Rights | None:
        """Return a credential's permissions, or None if its secret expired or its key was removed."""
        return self._rights.get(credential_id, self._default_rights)

    def share_owner(self, credential_id: int) -> int:
        """Return whose share of a pool (`Usage`) the client uses: its key's, or `ADMINS` for every admin key."""
        rights = self._rights.get(credential_id, self._default_rights)
        return NOBODY if rights is None else ADMINS if rights.is_admin else rights.number

    def cpu_account(self, credential_id: int) -> int:
        """Return who is charged for the client's CPU time (`TimeShares`): its key, even if that is an admin key.

        Only the node itself and the clients of an open cluster get `ADMINS`, which is never throttled.
        """
        rights = self._rights.get(credential_id, self._default_rights)
        return NOBODY if rights is None else ADMINS if rights is FULL_ACCESS else rights.number

    def is_removed(self, number: int) -> bool:
        """Return whether a key was permanently removed. Never true for 0, because `anybody` can be recreated."""
        return number != NOBODY and self.rights(number) is None

    def authenticate(self, name: str, secret: str) -> int | None:
        """Return the credential id for these credentials, or None if they are invalid."""
        key = self.by_name.get(name)
        digest = hash_secret(secret)
        for candidate in () if key is None else key.secrets:
            if hmac.compare_digest(candidate.sha256, digest):
                return candidate.number
        return None

    def secret_hash(self, credential_id: int) -> bytes:
        return self._hashes.get(credential_id, b"")

    def list_keys(self, after: str) -> AccessList:
        """Return a page of keys in name order, starting after the name `after`."""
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
        self._digest = self._digest or access_digest(self.by_name.values(), self.revoked)
        return self._digest

    def secret_expiry_request(self, log_time_ms: int) -> EndSecret | None:
        """Return the request that removes an expired secret, or None if there is none."""
        for key in self.by_name.values():
            for secret in key.secrets:
                if 0 < secret.until_ms <= log_time_ms:
                    return EndSecret(key.name, secret.number)
        return None

    def with_change(self, request: AccessRequest, log_time_ms: int, revision: int) -> Access:
        """Return a copy with the request applied, recording `revision` in `changed_at`. Raises `Refused`."""
        if isinstance(request, model.RevokeCertificates):
            return self._with_revocation(request)
        by_name = dict(self.by_name)
        last_number = self.last_number
        key = by_name.get(request.name)
        if isinstance(request, SetAccess) and request.is_new:
            if key is not None:
                raise Refused(f"there is an access key {request.name!r} already", code="access_key_exists")
            if len(by_name) >= model.ACCESS_KEYS_MAX:
                raise Refused(f"there are {len(by_name)} access keys; remove some first", code="too_many_access_keys")
            number = NOBODY
            secrets = tuple[AccessSecret, ...]()
            if request.name != ANYBODY:
                number = last_number = last_number + 1
            if request.secret:
                last_number += 1
                secrets = (AccessSecret(last_number, request.secret),)
            rights = request.read or (), request.write or (), bool(request.admin)
            by_name[request.name] = _with_append(AccessKey(request.name, number, *rights, secrets), request)
        elif key is None:
            raise Refused(f"there is no access key {request.name!r}", code="access_key_unknown")
        elif isinstance(request, SetAccess):
            updated_key = replace(
                key,
                read=key.read if request.read is None else request.read,
                write=key.write if request.write is None else request.write,
                admin=key.admin if request.admin is None else request.admin,
            )
            by_name[key.name] = _with_append(updated_key, request)
        elif isinstance(request, AddSecret):
            if len(key.secrets) != 1:
                raise _rotation_error(key)
            last_number += 1
            old = replace(key.secrets[0], until_ms=log_time_ms + request.overlap_ms)
            by_name[key.name] = replace(key, secrets=(old, AccessSecret(last_number, request.secret)))
        elif isinstance(request, EndSecret):
            remaining = [secret for secret in key.secrets if secret.number != request.number]
            if len(key.secrets) != 2 or len(remaining) != 1:
                raise Refused(f"{key.name!r} has no second secret that could end", code="invalid_request")
            by_name[key.name] = replace(key, secrets=(replace(remaining[0], until_ms=0),))
        else:
            del by_name[key.name]
        if not any(key.admin for key in by_name.values()):
            raise Refused(
                "there would be no admin key, and then nobody could change access any more: create one first",
                code="admin_key_needed",
            )
        updated = Access(by_name, last_number, self.revoked)
        updated.changed_at = {name: position for name, position in self.changed_at.items() if name in by_name}
        if by_name.get(request.name) not in (None, key):
            updated.changed_at[request.name] = revision, log_time_ms
        return updated

    def _with_revocation(self, request: model.RevokeCertificates) -> Access:
        updated = copy(self)
        updated._digest = b""
        revoked = updated.revoked = dict(self.revoked)
        before_s = revoked.pop(request.name, 0)
        if request.before_s:
            revoked[request.name] = max(before_s, request.before_s)
        if len(revoked) > model.REVOKED_NAMES_MAX:
            raise Refused(
                f"the certificates of {len(self.revoked)} names are revoked; `kvstore certs revoke NAME --undo` "
                "forgets a name whose certificates have all expired",
                code="too_many_revocations",
            )
        return updated

    def changed_since(self, before: Access) -> list[str]:
        """Return the sorted names of the keys created, changed or removed since `before`."""
        names = self.by_name.keys() | before.by_name.keys()
        return sorted(name for name in names if self.by_name.get(name) != before.by_name.get(name))

    def effects(self, before: Access) -> list[object]:
        """Return the changes since `before`, for `state/checksum.py`."""
        keys = [self.by_name.get(name, name) for name in self.changed_since(before)]
        return [self.last_number, *keys, *sorted(self.revoked.items() ^ before.revoked.items())]

    def may_revoke_permissions(self, before: Access) -> bool:
        """Return whether the changes since `before` go beyond adding keys to an already secured cluster."""
        is_changed = any(self.by_name.get(name) != key for name, key in before.by_name.items())
        return is_changed or self.is_open != before.is_open or self.revoked != before.revoked

    def prepare(self, batch: Batch, before: Access) -> None:
        # Includes changes reverted within the entry.
        touched_names = {name for name, _ in self.changed_at.items() - before.changed_at.items()}
        for name in sorted(touched_names.union(self.changed_since(before))):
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

    def logical_state(self) -> list[AccessKey]:
        return [key for _, key in sorted(self.by_name.items())]


def last_change(storage: Storage) -> model.Fingerprint:
    """Return the sequence number and checksum of the last access change. Access changes do not use revisions."""
    for key, checksum in storage.scan(ACCESS_CHANGE, family_end(ACCESS_CHANGE), reverse=True):
        return int.from_bytes(key[1:], "big"), int(checksum)
    return 0, 0


def record_change(batch: Batch, last: model.Fingerprint, checksum: int) -> model.Fingerprint:
    """Add the fingerprint that follows `last` to the write batch, and return it."""
    number = last[0] + 1
    batch.put(ACCESS_CHANGE + layout.pack_u64(number), b"%d" % checksum)
    batch.delete(ACCESS_CHANGE + layout.pack_u64(max(0, number - _RETAINED_CHANGES)))
    return number, checksum


def check_not_reserved(request: AccessRequest, prefix: bytes) -> None:
    """Raise `Refused` if the request would make keys under the extension's prefix append-only.

    This could not be enforced, because commands also modify records that they do not name, such as expired ones.
    """
    if Prefixes(getattr(request, "append", None) or ()).overlaps(prefix, model.prefix_end(prefix)):
        raise Refused(f"the keys below {prefix.decode()} cannot be append-only: choose a prefix that has none of them")


def is_change_lost(storage: Storage, last: model.Fingerprint, seen: model.Fingerprint) -> bool:
    """Return whether a disk rollback undid the change `seen`, or False if the change is too old to tell."""
    stored = None if seen == last else storage.get(ACCESS_CHANGE + layout.pack_u64(seen[0]))
    return seen[0] > last[0] or (stored is not None and int(stored) != seen[1])


def _with_append(key: AccessKey, request: SetAccess) -> AccessKey:
    key = replace(
        key,
        append=key.append if request.append is None else request.append,
        retention_ms=key.retention_ms if request.retention_ms is None else request.retention_ms,
    )
    if key.append and key.admin:
        raise Refused("an admin key may do everything, so it cannot be limited to appending: give only one of the two")
    return key


def _rotation_error(key: AccessKey) -> Refused:
    if not key.secrets:
        return Refused(f"the access key {key.name!r} has no secret", code="invalid_request")
    return Refused(f"the access key {key.name!r} has two secrets already: end one first", code="access_key_rotating")
