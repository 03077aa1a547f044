"""The access keys and revoked certificates of a restore: those of its moment, less all that was taken away later.

A restore often follows a break-in. It must undo the damage, but not the removal of the stolen key.

| after the moment | the restored store has |
|---|---|
| a key was removed | no such key |
| a key lost rights | only the rights that it has had all the time since |
| a key got a new secret | the new secret. An old one lasts at most for the rest of its overlap |
| a certificate was revoked | the revocation, even if it was undone again |
| a key was made, or got more rights | nothing of that, because the thief may have done it. `take` asks for such a key |
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import ANYBODY, AccessKey, AccessSecret


class SavedAccess(Struct, array_like=True, frozen=True):
    """All keys and revocations. `changed_at` has the revision and the log time of a key's last change, if known."""

    keys: tuple[AccessKey, ...]
    revoked: dict[str, int]
    changed_at: dict[str, tuple[int, int]] = {}


def access_digest(keys: Iterable[AccessKey], revoked: Mapping[str, int]) -> bytes:
    """Return a hash of access keys and revoked certificates. Their order does not matter."""
    ordered = sorted(keys, key=lambda key: key.name), sorted(revoked.items())
    return hashlib.sha256(msgpack.encode(ordered)).digest()


class RestoredAccess:
    """Call `see` with each state that the backup has, in order, from the base of the restore to the end."""

    def __init__(self) -> None:
        self._kept: dict[str, AccessKey] = {}
        self._newest: dict[str, AccessKey] = {}
        self._left_ms: dict[AccessSecret, int] = {}  # of each overlap, when it was first seen
        self._was_closed = False
        self.revoked: dict[str, int] = {}
        self.changed: dict[str, str] = {}
        """The keys of the moment that were changed later, and what became of each, in words."""

    def see(self, saved: SavedAccess, log_time_ms: int, is_early: Callable[[str | None], bool]) -> None:
        """Take the state at one poll. `is_early(name)` says whether the last change of a key was surely not after the
        moment, and `is_early(None)` says that of the whole state."""
        before, self._newest = self._newest, {key.name: key for key in saved.keys}
        self._was_closed |= bool(saved.keys)
        for name in self._kept.keys() - self._newest.keys():
            self._remove(name, is_early(None))
        for name, key in self._newest.items():
            if key == before.get(name):
                continue
            for secret in key.secrets:
                self._left_ms.setdefault(secret, max(0, secret.until_ms - log_time_ms))
            kept = self._kept.get(name)
            if is_early(name):
                self._kept[name] = key
            elif kept is not None and kept.number != key.number:
                self._remove(name, False)  # another key has its name now
            elif kept is not None and (narrowed := _narrowed(kept, key)) != kept:
                is_rotated = narrowed.secrets != kept.secrets or self.changed.get(name) == _ROTATED
                self._kept[name], self.changed[name] = narrowed, _ROTATED if is_rotated else "has fewer rights"
        if is_early(None):
            self.revoked = {}
        self.revoked |= {name: max(time_s, self.revoked.get(name, 0)) for name, time_s in saved.revoked.items()}

    def _remove(self, name: str, is_early: bool) -> None:
        del self._kept[name]
        if not is_early:
            self.changed[name] = "is removed"

    @property
    def later(self) -> list[str]:
        """The names of the keys that were made after the moment or got more rights, and are not restored so."""
        return sorted(name for name, key in self._newest.items() if not _covers(self._kept.get(name), key))

    def take(self, names: Iterable[str]) -> None:
        """Restore these keys as the backup last saw them. Raises `Refused(access_key_unknown)`."""
        for name in names:
            if name not in self._newest:
                why = f"the backup has no access key {name!r} at its end. Later keys: {', '.join(self.later) or 'none'}"
                raise Refused(why, code="access_key_unknown")
            self._kept[name] = self._newest[name]
            self.changed.pop(name, None)

    def keys(self, log_time_ms: int) -> tuple[AccessKey, ...]:
        """Return the keys for a store whose log time begins at `log_time_ms`, in order."""
        if self._was_closed and not self._kept:  # without any key, the store would be open to everybody
            return (AccessKey(ANYBODY, 0, (), (), False),)

        def ending(secret: AccessSecret) -> AccessSecret:
            return replace(secret, until_ms=secret.until_ms and max(1, log_time_ms + self._left_ms[secret]))

        return tuple(replace(key, secrets=tuple(map(ending, key.secrets))) for _, key in sorted(self._kept.items()))


_ROTATED = "has its later secret"


def _narrowed(key: AccessKey, later: AccessKey) -> AccessKey:
    """Return a key with only the rights that both have, and with the later secrets."""
    # After a rollback of the disks, the later key may have secrets again that had ended.
    numbers = [secret.number for secret in key.secrets]
    secrets = tuple(one for one in later.secrets if one.number in numbers or one.number > max(numbers, default=0))
    if key.admin != later.admin:
        return replace(later if key.admin else key, secrets=secrets or key.secrets)
    append = _common(key.append, later.write + later.append) + _common(later.append, key.write + key.append)
    retentions = [one.retention_ms for one in (key, later) if one.append] or [key.retention_ms]
    return replace(
        key,
        read=_common(key.read, later.read),
        write=_common(key.write, later.write),
        append=tuple(dict.fromkeys(append)),
        retention_ms=min(retentions) and max(retentions),  # 0 allows no lease at all
        secrets=secrets or key.secrets,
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
