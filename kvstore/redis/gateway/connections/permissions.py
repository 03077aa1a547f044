"""Permissions for the commands that the gateway handles itself.

Each handler declares one for its command or for each subcommand (`connection.py`). The gateway does not know an access
key's permissions, so it probes the cluster with that key before running the handler.
"""

from __future__ import annotations

import asyncio
from enum import Enum, auto

from kvstore.protocol.errors import OutcomeUnknown, Unavailable
from kvstore.protocol.model import Block
from kvstore.redis.gateway.cluster.store import Store, rejection_reply
from kvstore.redis.gateway.scripts.lua_values import to_str
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.storage.database import MESSAGES
from kvstore.shares import ADMINS

# Caching saves a round trip per script. The cluster still authorises every key that a script uses.
_PERMISSION_CACHE_TTL_S = 1.0


class Permission(Enum):
    NONE = auto()
    """No authentication is required."""
    LOGIN = auto()
    """Any access key. The command involves only that key's own state, or behaves the same for everyone."""
    KEYS = auto()
    """Checked by the cluster, to which the handler forwards the command with the client's access key."""
    REDIS = auto()
    """Any permission under `redis/`."""
    MESSAGES = auto()
    """Permission to read pub/sub messages."""
    ADMIN = auto()
    """An admin key, or a client that needs no password."""


def is_granted(permission: Permission, store: Store) -> bool:
    """Return whether the permission is known to be granted. If not, `check_permission` must decide."""
    if permission is Permission.REDIS:
        return store.share_owner == ADMINS or asyncio.get_running_loop().time() < store.authorized_until
    return store.share_owner == ADMINS if permission is Permission.ADMIN else permission is not Permission.MESSAGES


async def check_permission(permission: Permission, store: Store, deadline: float) -> None:
    """Raise `CommandError` or `KvError` unless the permission is confirmed before `deadline`."""
    now = asyncio.get_running_loop().time()
    if is_granted(permission, store):
        return
    if permission is Permission.REDIS:
        reply, _ = await store.execute(Block(0, 3, ((b"PING",),)), writes=False, deadline=deadline)
        if reply[:1] != b"+":
            raise CommandError(to_str((rejection_reply(reply) if reply[:1].isalpha() else reply)[1:].rstrip()))
        store.authorized_until = now + _PERMISSION_CACHE_TTL_S
    elif permission is Permission.MESSAGES:
        try:
            await store.client.range(store.root + MESSAGES, keys_only=True, timeout=max(0.001, deadline - now))
        except OutcomeUnknown as failure:  # reads have no side effects
            raise Unavailable(failure.message) from None
    else:
        raise CommandError("NOPERM only an admin key may run this command")
