"""PUBLISH, PING, ECHO and the keyspace notification setting."""

from __future__ import annotations

from kvstore.redis.arguments.registry import NO_KEYS, Args, command
from kvstore.redis.protocol.errors import wrong_arity
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database


@command("PUBLISH", 3, NO_KEYS, writes=True)
def publish(db: Database, args: Args) -> Reply:
    """Publish a message. Return 0, because only the gateway knows the number of subscribers."""
    db.shared.publish(args[0], args[1])
    return 0


@command("_SET_EVENTS", 2, NO_KEYS, writes=True)
def set_events(db: Database, args: Args) -> Reply:
    """Set `notify-keyspace-events`. The gateway has already validated the flags."""
    db.shared.set_events(args[0].decode())
    return "OK"


@command("PING", -1, NO_KEYS)
def ping(db: Database, args: Args) -> Reply:
    if len(args) > 1:
        raise wrong_arity("ping")
    return args[0] if args else "PONG"


@command("ECHO", 2, NO_KEYS)
def echo(db: Database, args: Args) -> Reply:
    return args[0]


@command("_GET_EVENTS", 1, NO_KEYS)
def get_events(db: Database, args: Args) -> Reply:
    return db.shared.events.encode()
