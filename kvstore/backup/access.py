"""Access keys and certificate revocations for a point-in-time restore.

A restore often follows a breach, and must undo the damage without reinstating the stolen key. The restored store
therefore gets the keys that existed at the restore point, minus any access that was revoked later.

| change after the restore point | result |
|---|---|
| key removed | the key is not restored |
| permissions reduced | the key keeps only the permissions that it has held continuously |
| secret rotated | the new secret applies; the old one lasts at most for the rest of its overlap period |
| certificate revoked | the revocation applies, even if it was later undone |
| key created, or permissions extended | ignored, because the attacker may have made the change |

The attacker may also be behind a removal, rotation or revocation, so these decisions are reported to the operator, who
can override them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import ANYBODY, AccessKey, AccessSecret

T = TypeVar("T")


class SavedAccess(Struct, array_like=True, frozen=True):
    """A snapshot of all access keys and certificate revocations.

    `changed_at` maps a key's name to the revision and log time of its last change, if known.
    """

    keys: tuple[AccessKey, ...]
    revoked: dict[str, int]
    changed_at: dict[str, tuple[int, int]] = {}


class RestoredAccess:
    """Computes the keys to restore. Call `observe` with every snapshot from the base to the end of the backup."""

    def __init__(self) -> None:
        self._keys_at_restore_point: dict[str, AccessKey] = {}
        self._restored_keys: dict[str, AccessKey] = {}
        self._latest_keys: dict[str, AccessKey] = {}
        self._names_changed_later: set[str] = set()  # keys that changed after the restore point
        self._overlap_remaining_ms: dict[AccessSecret, int] = {}  # measured when the secret was first seen
        self._seen_hashes: set[bytes] = set()
        self._had_keys = False
        self._revoked_at_restore_point: dict[str, int] = {}
        self.revoked: dict[str, int] = {}

    def observe(self, snapshot: SavedAccess, log_time_ms: int, predates_restore: Callable[[str | None], bool]) -> None:
        """Process the next snapshot.

        `predates_restore(name)` returns whether the key's last change is known to be no later than the restore point.
        With None, it answers for the whole snapshot.
        """
        previous, self._latest_keys = self._latest_keys, {key.name: key for key in snapshot.keys}
        self._had_keys |= bool(snapshot.keys)
        for name in previous.keys() | self._latest_keys.keys():
            key, restored = self._latest_keys.get(name), self._restored_keys.get(name)
            if key == previous.get(name):
                continue
            if name in self._names_changed_later or not predates_restore(name if key else None):
                self._names_changed_later.add(name)
                if key and restored and key.number == restored.number:
                    self._restored_keys[name] = self._apply_change(restored, previous[name], key)
                else:
                    self._restored_keys.pop(name, None)
            else:
                _set_or_remove(self._restored_keys, name, key)
                _set_or_remove(self._keys_at_restore_point, name, key)
            for secret in key.secrets if key else ():
                self._overlap_remaining_ms.setdefault(secret, max(0, secret.until_ms - log_time_ms))
                self._seen_hashes.add(secret.sha256)
        if predates_restore(None):
            self.revoked, self._revoked_at_restore_point = {}, snapshot.revoked
        self.revoked |= {name: max(time_s, self.revoked.get(name, 0)) for name, time_s in snapshot.revoked.items()}

    def _apply_change(self, restored: AccessKey, before: AccessKey, after: AccessKey) -> AccessKey:
        """Return the restored key, updated for a change of the live key from `before` to `after`."""
        # A disk rollback can revive old secrets, so add only secrets that were never seen before and whose number is
        # not below the restored ones. A rollback also reuses numbers, so ignore them if the live key no longer shares a
        # secret with the restored key.
        numbers_by_hash = {secret.sha256: secret.number for secret in restored.secrets}
        is_in_sync = any(secret.sha256 in numbers_by_hash for secret in before.secrets)
        min_number = max(numbers_by_hash.values()) if is_in_sync else 0
        secrets = tuple(
            secret
            for secret in after.secrets
            if secret.sha256 in numbers_by_hash
            or (secret.sha256 not in self._seen_hashes and secret.number >= min_number)
        )
        return replace(_intersect_permissions(restored, after), secrets=secrets or restored.secrets)

    def apply_overrides(self, take_keys: Iterable[str], ignore_later: Iterable[str]) -> None:
        """Restore `take_keys` in their latest state, and ignore later changes to the names in `ignore_later`.

        Raises `Refused` (`access_key_unknown`).
        """
        for name in take_keys:
            if name not in self._latest_keys:
                message = (
                    f"access key {name!r} does not exist at the end of the backup. Available keys: "
                    f"{', '.join(self.later_keys) or 'none'}"
                )
                raise Refused(message, code="access_key_unknown")
            self._restored_keys[name] = self._keys_at_restore_point[name] = self._latest_keys[name]
        for name in ignore_later:
            if name not in self.changed_keys:
                message = (
                    f"{name!r} has no changes to ignore after the restore point. Choose from: "
                    f"{', '.join(self.changed_keys) or 'none'}"
                )
                raise Refused(message, code="access_key_unknown")
            _set_or_remove(self._restored_keys, name, self._keys_at_restore_point.get(name))
            _set_or_remove(self.revoked, name, self._revoked_at_restore_point.get(name))

    @property
    def later_keys(self) -> list[str]:
        """The keys whose later creation or added permissions are omitted from the restore."""
        return sorted(
            name for name, key in self._latest_keys.items() if not _covers(self._restored_keys.get(name), key)
        )

    @property
    def changed_keys(self) -> dict[str, str]:
        """The keys and certificates affected by a change after the restore point, with a description of each change."""
        changes: dict[str, list[str]] = defaultdict(list)
        for name, key in self._keys_at_restore_point.items():
            restored = self._restored_keys.get(name)
            if restored is None:
                changes[name].append("its key was removed")
                continue
            if not _covers(restored, key):
                changes[name].append("its key lost permissions")
            if restored.secrets != key.secrets:
                changes[name].append("its secret was rotated")
        for name, _ in self.revoked.items() - self._revoked_at_restore_point.items():
            changes[name].append("its certificates were revoked")
        return {name: " and ".join(reasons) for name, reasons in sorted(changes.items())}

    def keys(self, log_time_ms: int) -> tuple[AccessKey, ...]:
        """Return the restored keys, sorted by name, for a store whose log time starts at `log_time_ms`."""
        if self._had_keys and not self._restored_keys:  # a store without keys would be open to everyone
            return (AccessKey(ANYBODY, 0, (), (), False),)

        def cap_expiry(secret: AccessSecret) -> AccessSecret:
            return replace(
                secret, until_ms=min(secret.until_ms, max(1, log_time_ms + self._overlap_remaining_ms[secret]))
            )

        return tuple(
            replace(key, secrets=tuple(map(cap_expiry, key.secrets))) for _, key in sorted(self._restored_keys.items())
        )


def _set_or_remove(by_name: dict[str, T], name: str, value: T | None) -> None:
    if value is None:
        by_name.pop(name, None)
    else:
        by_name[name] = value


def _intersect_permissions(key: AccessKey, other: AccessKey) -> AccessKey:
    """Return a key with only the permissions that both keys have."""
    if key.admin != other.admin:
        return other if key.admin else key
    append = _intersect_prefixes(key.append, other.write + other.append)
    append += _intersect_prefixes(other.append, key.write + key.append)
    retentions = [candidate.retention_ms for candidate in (key, other) if candidate.append] or [key.retention_ms]
    return replace(
        key,
        read=_intersect_prefixes(key.read, other.read),
        write=_intersect_prefixes(key.write, other.write),
        append=tuple(dict.fromkeys(append)),
        retention_ms=min(retentions) and max(retentions),  # 0 forbids leases, so it is the strictest value
    )


def _intersect_prefixes(prefixes: tuple[bytes, ...], others: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return prefixes that cover exactly the records covered by both arguments."""
    covered = tuple(prefix for prefix in prefixes if prefix.startswith(others))
    return covered + tuple(other for other in others if other.startswith(prefixes) and not other.startswith(covered))


def _covers(restored: AccessKey | None, key: AccessKey) -> bool:
    """Return whether `restored` is the same access key as `key` and has all of its permissions."""
    if restored is None or restored.number != key.number:
        return False
    common = _intersect_permissions(key, restored)
    return restored.admin or replace(common, secrets=key.secrets) == key
