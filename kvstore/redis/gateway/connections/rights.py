"""Permissions for the commands that the gateway handles itself.

Each handler declares one for its command or for each subcommand (`connection.py`). The gateway does not know an access
key's permissions, so it probes the cluster with that key before running the handler.
"""

from __future__ import annotations

import asyncio
from enum import Enum, auto

from kvstore.protocol.errors import OutcomeUnknown, Unavailable
from kvstore.protocol.model import Block
from kvstore.redis.gateway.cluster.store import Store, refusal
from kvstore.redis.gateway.scripts.lua_values import decoded
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.storage.database import MESSAGES
from kvstore.shares import ADMINS

# Caching saves a round trip per script. The cluster still authorises every key that a script uses.
_CONFIRMED_S = 1.0


class Right(Enum):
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


def is_granted(right: Right, store: Store) -> bool:
    """Return whether the permission is known to be granted. If not, `check_permission` must decide."""
    if right is Right.REDIS:
        return store.caller == ADMINS or asyncio.get_running_loop().time() < store.uses_redis_until
    return store.caller == ADMINS if right is Right.ADMIN else right is not Right.MESSAGES


async def check(right: Right, store: Store, until: float) -> None:
    """Raise `CommandError` or `KvError` unless the permission is confirmed before the deadline `until`."""
    now = asyncio.get_running_loop().time()
    if is_granted(right, store):
        return
    if right is Right.REDIS:
        reply, _ = await store.ask(Block(0, 3, ((b"PING",),)), writes=False, until=until)
        if reply[:1] != b"+":
            raise CommandError(decoded((refusal(reply) if reply[:1].isalpha() else reply)[1:].rstrip()))
        store.uses_redis_until = now + _CONFIRMED_S
    elif right is Right.MESSAGES:
        try:
            await store.client.range(store.root + MESSAGES, keys_only=True, timeout=max(0.001, until - now))
        except OutcomeUnknown as failure:  # reads have no side effects
            raise Unavailable(failure.message) from None
    else:
        raise CommandError("NOPERM only an admin key may run this command")
