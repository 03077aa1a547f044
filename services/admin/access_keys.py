"""`python -m services access`: provisions an access key for each program, as specified in `permissions.py`.

The command is safe to run at any time. By default it only adds permissions and protects the audit log, so that the
previous version keeps working during an upgrade. `drop_old` also revokes the permissions that are no longer needed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import kvstore
from kvstore import unstable
from services.admin.permissions import OPTIONAL_PROGRAMS, PERMISSIONS, Permissions, Prefixes
from services.shared.private_files import access_key
from services.shared.store.audit_log import RETENTION_S

DEFAULT_PROGRAMS: Final = tuple(name for name in PERMISSIONS if name not in OPTIONAL_PROGRAMS)


async def provision_access_keys(
    endpoints: str, programs: Sequence[str], secrets_dir: Path | None = None, *, drop_old: bool = False
) -> list[str]:
    """Create or update the access keys of `programs` (default: `DEFAULT_PROGRAMS`), and return a status line for each.

    With `secrets_dir`, each key authenticates with a secret stored in that directory; otherwise, with a certificate
    issued to the key's name. Raises `KvError` on failure, including when the store has no access keys yet. It is safe
    to call again after a partial failure.
    """
    async with kvstore.connect(endpoints, update_cluster_file=False) as store:
        existing_keys = {key.name: key for key in await store.access_list()}
        if not existing_keys:
            raise kvstore.StartupError(
                "this store has no access keys yet. Create your own first with `kvstore access add admin --admin` "
                "(add --certificate if you have a certificate with that name), then run this command again",
                code="admin_key_needed",
            )
        status_lines = []
        for name in programs or DEFAULT_PROGRAMS:
            key, secret = existing_keys.get(name), access_key(secrets_dir, name) if secrets_dir is not None else ""
            if key is None:
                await store.access_add(name, secret=secret, certificate=not secret, **PERMISSIONS[name].as_arguments())
                credential = (
                    f"its secret is in {secrets_dir / name}" if secrets_dir else "authenticates by certificate name"
                )
                status_lines.append(f"{name:<6}  new: {credential}")
            elif secret and hashlib.sha256(secret.encode()).digest() not in [stored.sha256 for stored in key.secrets]:
                raise kvstore.StartupError(
                    f"the access key {name} exists, but {secrets_dir}/{name} does not contain its secret. Copy that "
                    f"file from the host that runs the program, or remove the key (`kvstore access remove {name}`) "
                    "and run this command again"
                )
            else:
                status_lines.append(f"{name:<6}  {await _update_permissions(store, key, drop_old=drop_old)}")
        return status_lines


async def _update_permissions(store: kvstore.Client, key: unstable.AccessKey, *, drop_old: bool) -> str:
    """Grant an access key its required permissions, and return a summary of the changes."""
    required = PERMISSIONS[key.name]
    current = Permissions({b""}, {b""}) if key.admin else Permissions(frozenset(key.read), frozenset(key.write))
    missing = _describe_difference(required, current)
    unneeded = _describe_difference(current, required)
    # Protect the audit log even without `drop_old`, because no version needs to modify it.
    is_log_unprotected = not required.append <= set(key.append) or (
        bool(required.append) and key.retention_ms < RETENTION_S * 1000
    )
    if drop_old and unneeded:
        await store.access_change(key.name, admin=False, **required.as_arguments())
    elif missing or (is_log_unprotected and not key.admin):
        combined = Permissions(
            current.read | required.read, current.write | required.write, required.append | set(key.append)
        )
        await store.access_change(key.name, **combined.as_arguments())
    changes = [f"may now {missing}"] if missing else []
    if is_log_unprotected and (drop_old or not key.admin):
        changes.append("may now only append to the audit log")
    if unneeded:
        changes.append(f"may no longer {unneeded}" if drop_old else f"may still {unneeded} (use --drop-old to revoke)")
    return "; ".join(changes) or "is up to date"


def _describe_difference(permissions: Permissions, baseline: Permissions) -> str:
    """Describe the permissions that `baseline` does not cover, e.g. "read a/ and write b/"."""

    def describe(verb: str, prefixes: Prefixes, allowed: Iterable[bytes]) -> str:
        uncovered = [
            prefix.decode() or "everything" for prefix in sorted(prefixes) if not prefix.startswith(tuple(allowed))
        ]
        return f"{verb} {' '.join(uncovered)}" if uncovered else ""

    reads = describe("read", permissions.read, baseline.read)
    writes = describe("write", permissions.write, baseline.write)
    return " and ".join(filter(None, (reads, writes)))
