"""Decides which access keys and revoked certificates a point-in-time restore gets.

A restore often follows a break-in. It must undo the damage, but not the removal of the stolen key. So the restored
store gets the keys of the restore point (the *moment*), minus all that was revoked later.

| after the moment | the restored store has |
|---|---|
| a key was removed | no such key |
| a key lost rights | only the rights that it has had all the time since |
| a key got a new secret | the new secret. An old one lasts at most for the rest of its overlap |
| a certificate was revoked | the revocation, even if it was undone again |
| a key was made, or got more rights | nothing of that, because the thief may have done it |

The thief may also have removed, rotated or revoked something. So the operator is told of all this, and can `choose`.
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
    """All keys and revocations. `changed_at` has the revision and the log time of a key's last change, if known."""

    keys: tuple[AccessKey, ...]
    revoked: dict[str, int]
    changed_at: dict[str, tuple[int, int]] = {}


class RestoredAccess:
    """Call `see` with each state that the backup has, in order, from the base of the restore to the end."""

    def __init__(self) -> None:
        self._at_moment: dict[str, AccessKey] = {}
        self._kept: dict[str, AccessKey] = {}
        self._newest: dict[str, AccessKey] = {}
        self._is_past: set[str] = set()  # names with a change after the moment
        self._left_ms: dict[AccessSecret, int] = {}  # of each overlap, when it was first seen
        self._hashes: set[bytes] = set()  # of all secrets so far
        self._was_closed = False
        self._revoked_at_moment: dict[str, int] = {}
        self.revoked: dict[str, int] = {}

    def see(self, saved: SavedAccess, log_time_ms: int, is_early: Callable[[str | None], bool]) -> None:
        """Take the state at one poll. `is_early(name)` says whether the last change of a key was surely not after the
        moment, and `is_early(None)` says that of the whole state."""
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
        """Return what is left of a kept key when the cluster's key changes from `before` to `later`."""
        # A rollback of the disks brings secrets back that had expired. They have lower numbers, and so may the next
        # ones.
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
        """Make exceptions: restore some keys as the backup last saw them, and ignore all later changes of other keys or
        certificates. Raises `Refused(access_key_unknown)`."""
        for name in as_at_end:
            if name not in self._newest:
                why = f"the backup has no access key {name!r} at its end. Later keys: {', '.join(self.later) or 'none'}"
                raise Refused(why, code="access_key_unknown")
            self._kept[name] = self._at_moment[name] = self._newest[name]
        for name in as_at_moment:
            if name not in self.changed:
                why = f"{name!r} has no later change to ignore. These have one: {', '.join(self.changed) or 'none'}"
                raise Refused(why, code="access_key_unknown")
            _set(self._kept, name, self._at_moment.get(name))
            _set(self.revoked, name, self._revoked_at_moment.get(name))

    @property
    def later(self) -> list[str]:
        """The names of the keys that were made after the moment or got more rights, and are not restored so."""
        return sorted(name for name, key in self._newest.items() if not _covers(self._kept.get(name), key))

    @property
    def changed(self) -> dict[str, str]:
        """The names of keys and certificates that are not restored as they were at the moment, each with the reason."""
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
        """Return the keys for a store whose log time begins at `log_time_ms`, in order."""
        if self._was_closed and not self._kept:  # without any key, the store would be open to everybody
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
    """Return a key with only the rights that both have."""
    if key.admin != later.admin:
        return later if key.admin else key
    append = _common(key.append, later.write + later.append) + _common(later.append, key.write + key.append)
    retentions = [one.retention_ms for one in (key, later) if one.append] or [key.retention_ms]
    return replace(
        key,
        read=_common(key.read, later.read),
        write=_common(key.write, later.write),
        append=tuple(dict.fromkeys(append)),
        retention_ms=min(retentions) and max(retentions),  # 0 allows no lease at all
    )


def _common(prefixes: tuple[bytes, ...], others: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the prefixes of the records that are below one of `prefixes` and below one of `others`."""
    whole = tuple(prefix for prefix in prefixes if prefix.startswith(others))
    return whole + tuple(other for other in others if other.startswith(prefixes) and not other.startswith(whole))


def _covers(kept: AccessKey | None, key: AccessKey) -> bool:
    """Return whether `kept` is the same access key as `key`, with all its rights."""
    if kept is None or kept.number != key.number:
        return False
    common = _narrowed(key, kept)
    return kept.admin or replace(common, secrets=key.secrets) == key
