"""`python -m services access`: provisions an access key for each program, as specified in `permissions.py`.

The command is safe to run at any time. By default it only adds permissions to existing keys, so that the previous
version keeps working during an upgrade. `drop_old` also revokes those that this version does not need.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import kvstore
from kvstore import unstable
from services.admin.rights import NOT_IN_EVERY_SHOP, RIGHTS, Prefixes, Rights
from services.shared.private_files import access_key
from services.shared.store.audit_log import KEPT_S

OF_EVERY_SHOP: Final = tuple(name for name in RIGHTS if name not in NOT_IN_EVERY_SHOP)


async def give_access(
    endpoints: str, programs: Sequence[str], secrets_in: Path | None = None, *, drops_old: bool = False
) -> list[str]:
    """Create or update the access keys of `programs` (default: `DEFAULT_PROGRAMS`), and return a status line for each.

    With `secrets_dir`, each key authenticates with a secret stored in that directory; otherwise, with a certificate
    issued to the key's name. Raises `KvError` on failure, including when the store has no access keys yet. It is safe
    to call again after a partial failure.
    """
    async with kvstore.connect(endpoints) as store:
        present = {key.name: key for key in await store.access_list()}
        if not present:
            raise kvstore.StartupError(
                "this store has no access keys yet. Create your own first with `kvstore access add admin --admin` "
                "(add --certificate if you have a certificate with that name), then run this command again",
                code="admin_key_needed",
            )
        done = []
        for name in programs or OF_EVERY_SHOP:
            key, secret = present.get(name), access_key(secrets_in, name) if secrets_in is not None else ""
            if key is None:
                await store.access_add(name, secret=secret, certificate=not secret, **RIGHTS[name].as_arguments())
                proof = f"its secret is in {secrets_in / name}" if secrets_in else "authenticates by certificate name"
                done.append(f"{name:<6}  new: {proof}")
            elif secret and hashlib.sha256(secret.encode()).digest() not in [one.sha256 for one in key.secrets]:
                raise kvstore.StartupError(
                    f"the access key {name} exists, but {secrets_in}/{name} does not contain its secret. Copy that "
                    f"file from the host that runs the program, or remove the key (`kvstore access remove {name}`) "
                    "and run this command again"
                )
            else:
                done.append(f"{name:<6}  {await _update(store, key, drops_old=drops_old)}")
        return done


async def _update(store: kvstore.Client, key: unstable.AccessKey, *, drops_old: bool) -> str:
    """Grant an access key its required permissions, and return a summary of the changes."""
    needed = RIGHTS[key.name]
    held = Rights({b""}, {b""}) if key.admin else Rights(frozenset(key.read), frozenset(key.write))
    missing, unneeded = _beyond(needed, held), _beyond(held, needed)
    # Protect the audit log even without `drop_old`, because no version needs to modify it.
    is_open = not needed.append <= set(key.append) or (bool(needed.append) and key.retention_ms < KEPT_S * 1000)
    if drops_old and unneeded:
        await store.access_change(key.name, admin=False, **needed.as_arguments())
    elif missing or (is_open and not key.admin):
        both = Rights(held.read | needed.read, held.write | needed.write, needed.append | set(key.append))
        await store.access_change(key.name, **both.as_arguments())
    told = [f"may now {missing}"] if missing else []
    if is_open and (drops_old or not key.admin):
        told.append("may now only append to the audit log")
    if unneeded:
        told.append(f"may no longer {unneeded}" if drops_old else f"may still {unneeded}, until you use --drop-old")
    return "; ".join(told) or "is up to date"


def _beyond(some: Rights, others: Rights) -> str:
    """Describe the permissions that `baseline` does not cover, e.g. "read a/ and write b/"."""

    def of(verb: str, prefixes: Prefixes, allowed: Iterable[bytes]) -> str:
        left = [one.decode() or "everything" for one in sorted(prefixes) if not one.startswith(tuple(allowed))]
        return f"{verb} {' '.join(left)}" if left else ""

    return " and ".join(filter(None, (of("read", some.read, others.read), of("write", some.write, others.write))))
