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
        self._at_moment: dict[str, AccessKey] = {}
        self._kept: dict[str, AccessKey] = {}
        self._newest: dict[str, AccessKey] = {}
        self._is_past: set[str] = set()  # keys that changed after the restore point
        self._left_ms: dict[AccessSecret, int] = {}  # measured when the secret was first seen
        self._hashes: set[bytes] = set()
        self._was_closed = False
        self._revoked_at_moment: dict[str, int] = {}
        self.revoked: dict[str, int] = {}

    def see(self, saved: SavedAccess, log_time_ms: int, is_early: Callable[[str | None], bool]) -> None:
        """Process the next snapshot.

        `predates_restore(name)` returns whether the key's last change is known to be no later than the restore point.
        With None, it answers for the whole snapshot.
        """
        before, self._newest = self._newest, {key.name: key for key in saved.keys}
        self._was_closed |= bool(saved.keys)
        for name in before.keys() | self._newest.keys():
            key, kept = self._newest.get(name), self._kept.get(name)
            if key == before.get(name):
                continue
            if name in self._is_past or not is_early(name if key else None):
                self._is_past.add(name)
                is_same_key = key and kept and key.number == kept.number
                _set(self._kept, name, self._after(kept, before[name], key) if key and kept and is_same_key else None)
            else:
                _set(self._kept, name, key)
                _set(self._at_moment, name, key)
            for secret in key.secrets if key else ():
                self._left_ms.setdefault(secret, max(0, secret.until_ms - log_time_ms))
                self._hashes.add(secret.sha256)
        if is_early(None):
            self.revoked, self._revoked_at_moment = {}, saved.revoked
        self.revoked |= {name: max(time_s, self.revoked.get(name, 0)) for name, time_s in saved.revoked.items()}

    def _after(self, kept: AccessKey, before: AccessKey, later: AccessKey) -> AccessKey:
        """Return the restored key, updated for a change of the live key from `before` to `after`."""
        # A disk rollback can revive expired secrets. These have lower numbers, as may the secrets issued after it.
        held = {secret.sha256: secret.number for secret in kept.secrets}
        is_in_step = any(secret.sha256 in held for secret in before.secrets)
        lowest = max(held.values()) if is_in_step else 0
        secrets = tuple(
            one
            for one in later.secrets
            if one.sha256 in held or (one.sha256 not in self._hashes and one.number >= lowest)
        )
        return replace(_narrowed(kept, later), secrets=secrets or kept.secrets)

    def choose(self, as_at_end: Iterable[str], as_at_moment: Iterable[str]) -> None:
        """Restore `take_keys` in their latest state, and ignore later changes to the names in `ignore_later`.

        Raises `Refused` (`access_key_unknown`).
        """
        for name in as_at_end:
            if name not in self._newest:
                why = (
                    f"access key {name!r} does not exist at the end of the backup. Later keys: "
                    f"{', '.join(self.later) or 'none'}"
                )
                raise Refused(why, code="access_key_unknown")
            self._kept[name] = self._at_moment[name] = self._newest[name]
        for name in as_at_moment:
            if name not in self.changed:
                why = f"{name!r} has no later change to ignore. Choose from: {', '.join(self.changed) or 'none'}"
                raise Refused(why, code="access_key_unknown")
            _set(self._kept, name, self._at_moment.get(name))
            _set(self.revoked, name, self._revoked_at_moment.get(name))

    @property
    def later(self) -> list[str]:
        """The keys whose later creation or added permissions are omitted from the restore."""
        return sorted(name for name, key in self._newest.items() if not _covers(self._kept.get(name), key))

    @property
    def changed(self) -> dict[str, str]:
        """The keys and certificates affected by a change after the restore point, with a description of each change."""
        found: dict[str, list[str]] = {}
        for name, key in self._at_moment.items():
            kept = self._kept.get(name)
            found[name] = ["its key was removed"] * (kept is None)
            found[name] += ["its key lost rights"] * (kept is not None and not _covers(kept, key))
            found[name] += ["its key got another secret"] * (kept is not None and kept.secrets != key.secrets)
        for name, _ in self.revoked.items() - self._revoked_at_moment.items():
            found.setdefault(name, []).append("its certificates were revoked")
        return {name: " and ".join(reasons) for name, reasons in sorted(found.items()) if reasons}

    def keys(self, log_time_ms: int) -> tuple[AccessKey, ...]:
        """Return the restored keys, sorted by name, for a store whose log time starts at `log_time_ms`."""
        if self._was_closed and not self._kept:  # a store without keys would be open to everyone
            return (AccessKey(ANYBODY, 0, (), (), False),)

        def ending(secret: AccessSecret) -> AccessSecret:
            return replace(secret, until_ms=min(secret.until_ms, max(1, log_time_ms + self._left_ms[secret])))

        return tuple(replace(key, secrets=tuple(map(ending, key.secrets))) for _, key in sorted(self._kept.items()))


def _set(by_name: dict[str, T], name: str, value: T | None) -> None:
    if value is None:
        by_name.pop(name, None)
    else:
        by_name[name] = value


def _narrowed(key: AccessKey, later: AccessKey) -> AccessKey:
    """Return a key with only the permissions that both keys have."""
    if key.admin != later.admin:
        return later if key.admin else key
    append = _common(key.append, later.write + later.append) + _common(later.append, key.write + key.append)
    retentions = [one.retention_ms for one in (key, later) if one.append] or [key.retention_ms]
    return replace(
        key,
        read=_common(key.read, later.read),
        write=_common(key.write, later.write),
        append=tuple(dict.fromkeys(append)),
        retention_ms=min(retentions) and max(retentions),  # 0 forbids leases, so it is the strictest value
    )


def _common(prefixes: tuple[bytes, ...], others: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return prefixes that cover exactly the records covered by both arguments."""
    whole = tuple(prefix for prefix in prefixes if prefix.startswith(others))
    return whole + tuple(other for other in others if other.startswith(prefixes) and not other.startswith(whole))


def _covers(kept: AccessKey | None, key: AccessKey) -> bool:
    """Return whether `restored` is the same access key as `key` and has all of its permissions."""
    if kept is None or kept.number != key.number:
        return False
    common = _narrowed(key, kept)
    return kept.admin or replace(common, secrets=key.secrets) == key
