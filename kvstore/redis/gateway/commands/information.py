"""Server commands such as INFO, CONFIG, COMMAND and SENTINEL, which applications typically send at startup."""

from __future__ import annotations

import hiredis

from kvstore.protocol.model import Block
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.gateway.cluster.matching import check_patterns, matching_names
from kvstore.redis.gateway.cluster.store import NO_REVISION, NOAUTH, Counts
from kvstore.redis.gateway.commands.client import VERSION
from kvstore.redis.gateway.connections.connection import HANDLERS, Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.connections.statistics import CommandStats
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_arity
from kvstore.redis.storage.database import STRING_BYTES_MAX
from kvstore.shares import ADMINS
from kvstore.system.descriptors import allocate_shares, current_limit

_OK = b"+OK\r\n"
# INFO sections that query the store. Apart from Keyspace and Memory, they do so only to check the client's permissions.
_STORE_SECTIONS = frozenset({"clients", "memory", "stats", "commandstats", "errorstats", "keyspace"})
_DEFAULT_SECTIONS = frozenset({"server", "persistence", "replication", "cluster", *_STORE_SECTIONS} - {"commandstats"})


@handler("INFO", -1, Permission.LOGIN, is_local=True)
def info(connection: Connection, args: Command) -> bytes | None:
    """Handle INFO. This never fails, because libraries send it on connecting and some give up after an error."""

    async def run() -> bytes:
        await refresh_counts(connection)
        return render_info(connection, args)

    if _STORE_SECTIONS.isdisjoint(_requested_sections(args)):
        return render_info(connection, args)
    connection.run_async(run())
    return None


async def refresh_counts(connection: Connection) -> None:
    """Refresh `Store.counts`. If the store is unavailable, the old counts are kept and INFO reports their age."""
    store = connection.store
    reply, revision = await store.execute(
        Block(0, 2, block_replies.STATISTICS), writes=False, deadline=connection.deadline
    )
    if reply[:1] == b"*":
        reader = hiredis.Reader()
        reader.feed(reply)
        size_bytes, databases = reader.gets()
        store.counts = Counts(size_bytes, databases, connection.backend.now())
    elif revision != NO_REVISION or reply.startswith(NOAUTH):  # the client may not access Redis keys
        store.counts = None


def render_info(connection: Connection, args: Command) -> bytes:
    """Render the INFO reply from the cached counts, omitting unknown and restricted fields.

    Admins and clients that may read all Redis keys see gateway-wide statistics. Other clients see only those of their
    own access key.
    """
    backend = connection.backend
    connections = connection.connections
    counts = connection.store.counts
    size_bytes = None if counts is None else counts.size_bytes
    has_global_view = size_bytes is not None or connection.store.share_owner == ADMINS
    stats = connections.all_statistics() if has_global_view else connection.statistics
    clients = [client for client in connections.by_id.values() if has_global_view or client.statistics is stats]
    uptime_s = int(backend.now() - backend.started_at)
    sections: dict[str, dict[str, object]] = {
        "Server": {
            "redis_version": VERSION,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "run_id": backend.run_id,
            "tcp_port": backend.address.rpartition(":")[2],
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        },
        "Clients": {
            "connected_clients": len(clients),
            "blocked_clients": sum(client.cancel_wait is not None for client in clients),
            "maxclients": allocate_shares(current_limit()).clients,
        },
        "Memory": {
            "used_memory": size_bytes,
            "used_memory_human": None if size_bytes is None else _format_size(size_bytes),
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
            "number_of_cached_scripts": backend.script_cache.count if has_global_view else None,
        },
        "Persistence": {
            "loading": 0,
            "rdb_bgsave_in_progress": 0,
            "aof_enabled": 1,
            "aof_rewrite_in_progress": 0,
            "aof_last_write_status": "ok",
        },
        "Stats": {
            "total_connections_received": stats.login_count,
            "total_commands_processed": sum(calls.executed for calls in stats.calls.values()),
            "total_net_input_bytes": stats.received_bytes,
            "total_net_output_bytes": stats.sent_bytes,
            "evicted_keys": 0,
            "pubsub_channels": len(backend.channels.channels) if has_global_view else None,
            "total_error_replies": stats.errors.total(),
            "keyspace_age_seconds": -1 if counts is None else int(backend.now() - counts.received_at),
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "Commandstats": {
            f"cmdstat_{name.decode().lower()}": _format_command_stats(calls) for name, calls in stats.calls.items()
        },
        "Errorstats": {f"errorstat_{code.decode()}": f"count={count}" for code, count in stats.errors.items()},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {
            f"db{number}": f"keys={keys},expires={expires},avg_ttl=0"  # in Redis, avg_ttl=0 means unknown
            for number, keys, expires in (() if counts is None else counts.databases)
        },
    }
    requested = _requested_sections(args)
    lines = []
    for title, fields in sections.items():
        if title.lower() in requested:
            lines += [f"# {title}", *[f"{name}:{value}" for name, value in fields.items() if value is not None], ""]
    return connection.encode("\r\n".join(lines).encode())


def _requested_sections(args: Command) -> set[str]:
    requested = {name.decode(errors="replace").lower() for name in args[1:]} or {"default"}
    if requested & {"all", "everything"}:
        return {*_DEFAULT_SECTIONS, "commandstats"}
    return requested | _DEFAULT_SECTIONS if "default" in requested else requested


def _format_command_stats(calls: CommandStats) -> str:
    time_us = calls.time_s * 1e6
    times = f"usec={time_us:.0f},usec_per_call={time_us / max(1, calls.executed):.2f}"
    return f"calls={calls.executed},{times},rejected_calls={calls.rejected},failed_calls={calls.failed}"


def _format_size(size_bytes: int) -> str:
    """Format a size as Redis does, for example `1.50M`."""
    power = min(4, max(0, size_bytes.bit_length() - 1) // 10)
    return f"{size_bytes / 1024**power:.2f}{'BKMGT'[power]}" if power else f"{size_bytes}B"


def _reset_statistics(connection: Connection) -> None:
    connection.connections.accepted_count = 0
    for statistics in connection.connections.statistics.values():
        statistics.reset()


# --- CONFIG -----------------------------------------------------------------------------------------------------------

_EVENTS_SETTING = "notify-keyspace-events"
_EVENT_CLASSES = "g$lshzxetd"  # the classes that `A` expands to
# Read-only settings that applications commonly query.
_FIXED_SETTINGS = {
    "appendfsync": "always",
    "appendonly": "yes",
    "databases": "16",
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "proto-max-bulk-len": str(STRING_BYTES_MAX),
    "save": "",
    "timeout": "0",
}
_SETTING_CHARS_MAX = 64  # valid values are numbers, `yes` or `no`
# Redis tuning settings are accepted but have no effect. Each access key reads back the values that it has set.
_IGNORED_SETTINGS = {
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


@handler("CONFIG", -2, {b"GET": Permission.REDIS, b"SET": Permission.REDIS, b"RESETSTAT": Permission.ADMIN})
def config(connection: Connection, args: Command) -> bytes | None:
    subcommand = args[1].upper()
    if subcommand == b"GET" and len(args) > 2:
        _get_config(connection, args[2:])
    elif subcommand == b"SET" and len(args) > 3 and len(args) % 2 == 0:
        return _set_config(connection, args[2:])
    elif subcommand == b"RESETSTAT" and len(args) == 2:
        _reset_statistics(connection)
        return _OK
    else:
        raise wrong_arity(f"config|{subcommand.decode().lower()}")
    return None


def _get_config(connection: Connection, patterns: Command) -> None:
    check_patterns(patterns)

    def on_reply(reply: bytes, _revision: int) -> bytes:
        if reply[:1] == b"-":
            return reply
        settings = {
            **_FIXED_SETTINGS,
            **connection.store.settings,
            _EVENTS_SETTING: reply[reply.index(b"\n") + 1 : -2].decode(),
        }
        names = matching_names([pattern.lower() for pattern in patterns], [name.encode() for name in settings])
        matches = {name: value for name, value in sorted(settings.items()) if name.encode() in names}
        return connection.encode({name.encode(): value.encode() for name, value in matches.items()})

    connection.run([b"_GET_EVENTS"], on_reply, writes=False)


def _set_config(connection: Connection, args: Command) -> bytes | None:
    settings = {
        name.decode(errors="replace").lower(): value.decode(errors="replace")
        for name, value in zip(args[::2], args[1::2], strict=True)
    }
    for name in [name for name, value in settings.items() if _FIXED_SETTINGS.get(name) == value]:
        del settings[name]
    for name in settings:
        if name != _EVENTS_SETTING and name not in _IGNORED_SETTINGS:
            if name in _FIXED_SETTINGS:
                raise CommandError(
                    f"ERR CONFIG SET failed (possibly related to argument '{name}') - this setting is fixed"
                )
            raise CommandError(f"ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
    events = settings.pop(_EVENTS_SETTING, None)
    flags = None if events is None else _normalize_event_flags(events)
    if any(len(value) > _SETTING_CHARS_MAX for value in settings.values()):
        raise CommandError(f"ERR CONFIG SET failed - values are limited to {_SETTING_CHARS_MAX} characters")
    connection.store.settings.update(settings)
    if flags is None:
        return _OK
    connection.run([b"_SET_EVENTS", flags.encode()], lambda reply, _: reply, writes=True)
    return None


def _normalize_event_flags(flags: str) -> str:
    """Return the event flags in Redis's canonical order. Raises `CommandError` for an unknown flag."""
    if set(flags) - set("A" + _EVENT_CLASSES + "KEmn"):
        raise CommandError(
            f"ERR CONFIG SET failed (possibly related to argument '{_EVENTS_SETTING}') - Invalid event class "
            "character. Use 'Ag$lshzxeKEtmdn'."
        )
    classes = _EVENT_CLASSES if "A" in flags else "".join(flag for flag in _EVENT_CLASSES if flag in flags)
    return ("A" if classes == _EVENT_CLASSES else classes) + "".join(flag for flag in "KEmn" if flag in flags)


# --- COMMAND ----------------------------------------------------------------------------------------------------------


def _describe_command(name: bytes) -> list[object] | None:
    command = COMMANDS.get(name)
    gateway_handler = HANDLERS.get(name)
    if command is not None and not name.startswith(b"_"):
        flags = ["write" if command.writes else "readonly"]
        if command.timeout_parser is not None:
            flags.append("blocking")
        keys = command.keys
        return [name.lower(), command.arity, flags, keys.first, keys.last, keys.step if keys.first else 0]
    return None if gateway_handler is None else [name.lower(), gateway_handler.arity, ["noscript"], 0, 0, 0]


def _command_names() -> list[bytes]:
    return sorted({name for name in (*COMMANDS, *HANDLERS) if not name.startswith(b"_")})


@handler(
    "COMMAND",
    -1,
    dict.fromkeys([b"", b"COUNT", b"DOCS", b"GETKEYS", b"INFO", b"LIST"], Permission.LOGIN),
    is_local=True,
)
def command(connection: Connection, args: Command) -> bytes:
    subcommand = args[1].upper() if len(args) > 1 else b"INFO"
    rest = args[2:]
    if subcommand == b"COUNT" and not rest:
        return connection.encode(len(_command_names()))
    if subcommand == b"LIST":
        return connection.encode([name.lower() for name in _command_names()])
    if subcommand == b"DOCS":
        return connection.encode({})
    if subcommand == b"INFO":
        return connection.encode([_describe_command(name.upper()) for name in (rest or _command_names())])
    if subcommand == b"GETKEYS" and rest:
        spec = COMMANDS.get(rest[0].upper())
        if spec is None or not spec.accepts(rest):
            raise CommandError("ERR Invalid command specified")
        keys = spec.keys.extract(rest)
        if not keys:
            raise CommandError("ERR The command has no key arguments")
        return connection.encode(keys)
    raise wrong_arity(f"command|{subcommand.decode().lower()}")


# --- replication and persistence (handled by the cluster) -------------------------------------------------------------


@handler("WAIT", 3, Permission.LOGIN, is_local=True)
def wait(connection: Connection, args: Command) -> bytes:
    """Return the number of followers guaranteed to hold every acknowledged write."""
    return connection.encode(connection.backend.replica_count)


@handler("ROLE", 1, Permission.LOGIN, is_local=True)
def role(connection: Connection, args: Command) -> bytes:
    return connection.encode([b"master", 0, []])


@handler("SAVE", 1, Permission.REDIS)
@handler("BGREWRITEAOF", 1, Permission.REDIS, is_local=True)
def save(connection: Connection, args: Command) -> bytes:
    return _OK


@handler("BGSAVE", -1, Permission.REDIS, is_local=True)
def bgsave(connection: Connection, args: Command) -> bytes:
    if [argument.upper() for argument in args[1:]] not in ([], [b"SCHEDULE"]):
        raise syntax_error()
    return b"+Background saving started\r\n"


@handler("LASTSAVE", 1, Permission.LOGIN, is_local=True)
def lastsave(connection: Connection, args: Command) -> bytes:
    return connection.encode(connection.backend.unix_time())


@handler(
    "SENTINEL",
    -2,
    dict.fromkeys(b"GET-MASTER-ADDR-BY-NAME MASTER MASTERS REPLICAS SENTINELS SLAVES".split(), Permission.LOGIN),
    is_local=True,
)
def sentinel(connection: Connection, args: Command) -> bytes:
    """Reply as a Sentinel whose only master is this gateway.

    A client can then fail over by listing the active and standby gateways as its Sentinels.
    """
    subcommand = args[1].upper()
    host, _, port = connection.local_address.rpartition(":")
    host = host.strip("[]")
    if subcommand == b"GET-MASTER-ADDR-BY-NAME" and len(args) == 3:
        return connection.encode([host.encode(), port.encode()])
    name = args[2] if len(args) > 2 else b"kvstore"
    fields = {
        "name": name.decode(errors="replace"),
        "ip": host,
        "port": port,
        "runid": connection.backend.run_id,
        "flags": "master",
        "num-slaves": "0",
        "num-other-sentinels": "2",
        "quorum": "2",
    }
    master = {key.encode(): value.encode() for key, value in fields.items()}
    if subcommand == b"MASTERS" and len(args) == 2:
        return connection.encode([master])
    if subcommand == b"MASTER" and len(args) == 3:
        return connection.encode(master)
    if subcommand in (b"SLAVES", b"REPLICAS", b"SENTINELS") and len(args) == 3:
        return connection.encode([])
    raise wrong_arity(f"sentinel|{subcommand.decode().lower()}")
