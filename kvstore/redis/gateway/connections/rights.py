"""The rights that a client needs for the commands that the gateway handles itself.

Each handler declares one for its command, or for each subcommand (`connection.py`). The gateway does not know the
rights of an access key. It asks the cluster, with that key, before the handler runs.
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

# To ask for each script would cost it a round trip. The cluster still checks each key that a script uses.
_CONFIRMED_S = 1.0


class Right(Enum):
    NONE = auto()
    """The client need not have logged in."""
    LOGIN = auto()
    """Any access key. The command shows and changes only what belongs to this key, or is the same for all."""
    KEYS = auto()
    """The handler sends the command to the cluster with the client's access key, and the cluster decides."""
    REDIS = auto()
    """Some right below `redis/`."""
    MESSAGES = auto()
    """The right to read messages."""
    ADMIN = auto()
    """An admin key, or a client that needs no password."""


def is_granted(right: Right, store: Store) -> bool:
    """Return True if the clients of a store surely have a right. Otherwise `check` has to decide."""
    if right is Right.REDIS:
        return store.caller == ADMINS or asyncio.get_running_loop().time() < store.uses_redis_until
    return store.caller == ADMINS if right is Right.ADMIN else right is not Right.MESSAGES


async def check(right: Right, store: Store, until: float) -> None:
    """Return if the clients of a store have a right. Raises `CommandError` or `KvError` if they lack it, or if the
    cluster has not replied at `until`, a time of the loop."""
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
        except OutcomeUnknown as failure:  # a read changes nothing
            raise Unavailable(failure.message) from None
    else:
        raise CommandError("NOPERM only an admin key may run this command")
