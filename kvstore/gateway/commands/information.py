"""Commands about the server: INFO, CONFIG, COMMAND, SENTINEL and others. Programs ask them when they start."""

from __future__ import annotations

from kvstore.gateway.commands.client import VERSION
from kvstore.gateway.connection import HANDLERS, Connection, handler
from kvstore.gateway.matching import check_patterns, fitting
from kvstore.gateway.requests import Command
from kvstore.gateway.store import NO_REVISION
from kvstore.redis.database import STRING_BYTES_MAX
from kvstore.redis.errors import CommandError, syntax_error, wrong_count
from kvstore.redis.registry import COMMANDS

_OK = b"+OK\r\n"


@handler("INFO", -1, is_local=True)
def info(connection: Connection, args: Command) -> bytes:
    backend, connections = connection.backend, connection.connections
    sections: dict[str, dict[str, object]] = {
        "Server": {
            "redis_version": VERSION,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "run_id": backend.run_id,
            "tcp_port": backend.address.rpartition(":")[2],
            "uptime_in_seconds": int(backend.now() - backend.started_at),
        },
        "Clients": {
            "connected_clients": len(connections.by_id),
            "blocked_clients": sum(one.cancel_wait is not None for one in connections.by_id.values()),
        },
        "Memory": {
            "used_memory": 0,
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
            "number_of_cached_scripts": backend.texts.count,
        },
        "Persistence": {"loading": 0, "aof_enabled": 1, "aof_last_write_status": "ok"},
        "Stats": {
            "total_connections_received": connections.accepted,
            "pubsub_channels": len(backend.channels.channels),
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "Cluster": {"cluster_enabled": 0},
    }
    wanted = {name.decode(errors="replace").lower() for name in args[1:]}
    if wanted & {"all", "default", "everything"}:
        wanted = set()
    lines = []
    for title, fields in sections.items():
        if not wanted or title.lower() in wanted:
            lines += [f"# {title}", *[f"{name}:{value}" for name, value in fields.items()], ""]
    return connection.encode("\r\n".join(lines).encode())


# --- CONFIG -----------------------------------------------------------------------------------------------------------

_EVENTS = "notify-keyspace-events"
_EVENT_CLASSES = "g$lshzxetd"  # those that `A` stands for
# Settings that programs read. They cannot be changed.
_FIXED = {
    "appendfsync": "always",
    "appendonly": "yes",
    "databases": "16",
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "proto-max-bulk-len": str(STRING_BYTES_MAX),
    "save": "",
    "timeout": "0",
}
# Settings of how Redis holds keys in memory. They can be set, and change nothing.
_WITHOUT_EFFECT = {
    "hash-max-listpack-entries",
    "hash-max-listpack-value",
    "hash-max-ziplist-entries",
    "hash-max-ziplist-value",
    "list-compress-depth",
    "list-max-listpack-size",
    "list-max-ziplist-size",
    "set-max-intset-entries",
    "set-max-listpack-entries",
    "set-max-listpack-value",
    "stream-node-max-bytes",
    "stream-node-max-entries",
    "zset-max-listpack-entries",
    "zset-max-listpack-value",
    "zset-max-ziplist-entries",
    "zset-max-ziplist-value",
    "lua-time-limit",
    "busy-reply-threshold",
    "close-on-oom",
    "latency-tracking",
    "slowlog-log-slower-than",
}


@handler("CONFIG", -2, subcommands="GET RESETSTAT SET")
def config(connection: Connection, args: Command) -> bytes | None:
    what = args[1].upper()
    if what == b"GET" and len(args) > 2:
        _get_config(connection, args[2:])
    elif what == b"SET" and len(args) > 3 and len(args) % 2 == 0:
        return _set_config(connection, args[2:])
    elif what == b"RESETSTAT" and len(args) == 2:
        return _OK
    elif what in (b"GET", b"SET", b"RESETSTAT"):
        raise wrong_count(f"config|{what.decode().lower()}")
    else:
        raise CommandError(f"ERR unknown subcommand '{args[1].decode(errors='replace')}'. Try CONFIG HELP.")
    return None


def _get_config(connection: Connection, patterns: Command) -> None:
    check_patterns(patterns)

    def found(reply: bytes, revision: int) -> bytes:
        if revision == NO_REVISION:
            return reply
        settings = {**_FIXED, **connection.backend.settings, _EVENTS: reply[reply.index(b"\n") + 1 : -2].decode()}
        names = fitting([text.lower() for text in patterns], [name.encode() for name in settings])
        chosen = {name: value for name, value in sorted(settings.items()) if name.encode() in names}
        return connection.encode({name.encode(): value.encode() for name, value in chosen.items()})

    connection.run([b"_GET_EVENTS"], found, writes=False)


def _set_config(connection: Connection, args: Command) -> bytes | None:
    given = {
        name.decode(errors="replace").lower(): value.decode(errors="replace")
        for name, value in zip(args[::2], args[1::2], strict=True)
    }
    for name in [name for name, value in given.items() if _FIXED.get(name) == value]:
        del given[name]
    for name in given:
        if name != _EVENTS and name not in _WITHOUT_EFFECT:
            if name in _FIXED:
                raise CommandError(f"ERR CONFIG SET failed (possibly related to argument '{name}') - it is fixed here")
            raise CommandError(f"ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
    events = given.pop(_EVENTS, None)
    letters = None if events is None else _event_letters(events)
    connection.backend.settings.update(given)
    if letters is None:
        return _OK
    connection.run([b"_SET_EVENTS", letters.encode()], lambda reply, _: reply, writes=True)
    return None


def _event_letters(text: str) -> str:
    """Return the letters in the order in which Redis shows them. Raises `CommandError` for an unknown one."""
    if set(text) - set("A" + _EVENT_CLASSES + "KEmn"):
        raise CommandError(
            f"ERR CONFIG SET failed (possibly related to argument '{_EVENTS}') - Invalid event class character. Use "
            "'Ag$lshzxeKEtmdn'."
        )
    classes = _EVENT_CLASSES if "A" in text else "".join(one for one in _EVENT_CLASSES if one in text)
    return ("A" if classes == _EVENT_CLASSES else classes) + "".join(one for one in "KEmn" if one in text)


# --- COMMAND ----------------------------------------------------------------------------------------------------------


def _description(name: bytes) -> list[object] | None:
    command, here = COMMANDS.get(name), HANDLERS.get(name)
    if command is not None and not name.startswith(b"_"):
        flags = ["write" if command.writes else "readonly"]
        if command.waits is not None:
            flags.append("blocking")
        keys = command.keys
        return [name.lower(), command.count, flags, keys.first, keys.last, keys.step if keys.first else 0]
    return None if here is None else [name.lower(), here.count, ["noscript"], 0, 0, 0]


def _names() -> list[bytes]:
    return sorted({name for name in (*COMMANDS, *HANDLERS) if not name.startswith(b"_")})


@handler("COMMAND", -1, is_local=True, subcommands="COUNT DOCS GETKEYS INFO LIST")
def command(connection: Connection, args: Command) -> bytes:
    what, rest = args[1].upper() if len(args) > 1 else b"INFO", args[2:]
    if what == b"COUNT" and not rest:
        return connection.encode(len(_names()))
    if what == b"LIST":
        return connection.encode([name.lower() for name in _names()])
    if what == b"DOCS":
        return connection.encode({})
    if what == b"INFO":
        return connection.encode([_description(name.upper()) for name in (rest or _names())])
    if what == b"GETKEYS" and rest:
        found = COMMANDS.get(rest[0].upper())
        if found is None or not found.takes(rest):
            raise CommandError("ERR Invalid command specified")
        keys = found.keys.of(rest)
        if not keys:
            raise CommandError("ERR The command has no key arguments")
        return connection.encode(keys)
    raise CommandError(f"ERR unknown subcommand '{args[1].decode(errors='replace')}'. Try COMMAND HELP.")


# --- replication and persistence: the cluster does both by itself -----------------------------------------------------


@handler("WAIT", 3, is_local=True)
def wait(connection: Connection, args: Command) -> bytes:
    """Returns how many other nodes surely have all writes of the client: a write is answered when a majority has it."""
    return connection.encode(connection.backend.replicas)


@handler("ROLE", 1, is_local=True)
def role(connection: Connection, args: Command) -> bytes:
    return connection.encode([b"master", 0, []])


@handler("SAVE", 1)
@handler("BGREWRITEAOF", 1, is_local=True)
def save(connection: Connection, args: Command) -> bytes:
    return _OK


@handler("BGSAVE", -1, is_local=True)
def bgsave(connection: Connection, args: Command) -> bytes:
    if [argument.upper() for argument in args[1:]] not in ([], [b"SCHEDULE"]):
        raise syntax_error()
    return b"+Background saving started\r\n"


@handler("LASTSAVE", 1, is_local=True)
def lastsave(connection: Connection, args: Command) -> bytes:
    return connection.encode(connection.backend.wall_s())


@handler("SENTINEL", -2, is_local=True, subcommands="GET-MASTER-ADDR-BY-NAME MASTER MASTERS REPLICAS SENTINELS")
def sentinel(connection: Connection, args: Command) -> bytes:
    """Answer as a Sentinel whose only master is this gateway. So a client can name several gateways as its Sentinels,
    and uses one that answers."""
    what = args[1].upper()
    host, _, port = connection.local_address.rpartition(":")
    host = host.strip("[]")
    if what == b"GET-MASTER-ADDR-BY-NAME" and len(args) == 3:
        return connection.encode([host.encode(), port.encode()])
    name = args[2] if len(args) > 2 else b"kvstore"
    described = {
        "name": name.decode(errors="replace"),
        "ip": host,
        "port": port,
        "runid": connection.backend.run_id,
        "flags": "master",
        "num-slaves": "0",
        "num-other-sentinels": "2",
        "quorum": "2",
    }
    master = {key.encode(): value.encode() for key, value in described.items()}
    if what == b"MASTERS" and len(args) == 2:
        return connection.encode([master])
    if what == b"MASTER" and len(args) == 3:
        return connection.encode(master)
    if what in (b"SLAVES", b"REPLICAS", b"SENTINELS") and len(args) == 3:
        return connection.encode([])
    raise CommandError(f"ERR unknown subcommand '{args[1].decode(errors='replace')}'. Try SENTINEL HELP.")
