"""Connection commands: HELLO, AUTH, CLIENT, SELECT, QUIT, RESET and ACL WHOAMI.

A client authenticates with the name and secret of an access key. Without AUTH, local clients use the gateway's own
access key by default, and remote clients are denied.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol.errors import Refused
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_arity
from kvstore.redis.protocol.numbers import parse_int, parse_unsigned

VERSION = "7.0.15"
"""The Redis version that the gateway emulates. Some libraries use it for feature detection."""
_DEFAULT_USER = b"default"
_OK = b"+OK\r\n"
# Error code prefixes that indicate a failed handshake with a node rather than a wrong password.
_HANDSHAKE_ERRORS = ("tls_", "certificate_", "wrong_cluster", "version_mismatch")


async def _log_in(connection: Connection, name: bytes, secret: bytes) -> None:
    try:
        store = await connection.backend.authenticate(name.decode(), secret.decode(), connection.host)
    except (ValueError, Refused) as failure:
        if isinstance(failure, Refused) and failure.code.startswith(_HANDSHAKE_ERRORS):
            reason = "the gateway cannot connect to its cluster; correct its KVSTORE_URL or its certificates"
            raise CommandError(f"ERR the password was not checked: {reason} [{failure.code}]") from None
        raise CommandError("WRONGPASS invalid username-password pair or user is disabled.") from None
    if not connection.connections.has_slot(connection, store):
        raise CommandError("ERR max number of clients reached")
    connection.admit(store, name.decode())


@handler("AUTH", -2, Permission.NONE)
def auth(connection: Connection, args: Command) -> None:
    if len(args) > 3:
        raise syntax_error()
    name, secret = (args[1], args[2]) if len(args) == 3 else (_DEFAULT_USER, args[1])

    async def run() -> bytes:
        await _log_in(connection, name, secret)
        return _OK

    connection.run_async(run())


@handler("HELLO", -1, Permission.NONE)
def hello(connection: Connection, args: Command) -> bytes | None:
    protocol = connection.protocol
    if len(args) > 1:
        try:
            protocol = parse_int(args[1])
        except CommandError:
            raise CommandError("ERR Protocol version is not an integer or out of range") from None
        if protocol not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
    name = connection.name
    credentials = None
    options = args[2:]
    while options:
        option = options[0].upper()
        if option == b"AUTH" and len(options) > 2:
            credentials = (options[1], options[2])
            options = options[3:]
        elif option == b"SETNAME" and len(options) > 1:
            name = _validate_name(options[1])
            options = options[2:]
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{options[0].decode(errors='replace')}'")

    def finish() -> bytes:
        if not connection.is_authenticated:
            raise CommandError(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
                "<user> <pass> option can be used to authenticate the client and select the RESP protocol version at "
                "the same time"
            )
        connection.protocol = protocol
        connection.name = name
        return connection.encode(
            {
                b"server": b"redis",
                b"version": VERSION.encode(),
                b"proto": protocol,
                b"id": connection.id,
                b"mode": b"standalone",
                b"role": b"master",
                b"modules": [],
            }
        )

    if credentials is None:
        return finish()

    async def run() -> bytes:
        await _log_in(connection, *credentials)
        return finish()

    connection.run_async(run())
    return None


@handler("SELECT", 2, Permission.LOGIN)
def select(connection: Connection, args: Command) -> bytes:
    connection.select(args[1])
    return _OK


@handler("QUIT", -1, Permission.NONE)
def quit_(connection: Connection, args: Command) -> bytes:
    connection.close_soon()
    return _OK


@handler("RESET", 1, Permission.NONE)
def reset(connection: Connection, args: Command) -> bytes:
    connection.reset()
    return b"+RESET\r\n"


@handler(
    "ACL",
    -2,
    {b"WHOAMI": Permission.LOGIN},
    hint="Only ACL WHOAMI is supported. Use `kvstore access` to manage access keys.",
    is_local=True,
)
def acl(connection: Connection, args: Command) -> bytes:
    return connection.encode(connection.user.encode())


# --- CLIENT -----------------------------------------------------------------------------------------------------------


def _validate_name(name: bytes) -> bytes:
    if any(not 33 <= byte <= 126 for byte in name):
        raise CommandError("ERR Client names cannot contain spaces, newlines or special characters.")
    return name


def _describe(connection: Connection) -> str:
    now = connection.backend.now()
    fields = {
        "id": connection.id,
        "addr": connection.peer,
        "laddr": connection.local_address,
        "name": connection.name.decode(),
        "age": int(now - connection.opened_at),
        "idle": int(now - connection.last_active_at),
        "flags": connection.flags,
        "db": connection.database,
        "sub": len(connection.channels),
        "psub": len(connection.patterns),
        "multi": -1 if connection.transaction is None else len(connection.transaction.commands),
        "cmd": connection.last_command.decode(errors="replace").lower() or "NULL",
        "user": connection.user,
        "resp": connection.protocol,
    }
    return " ".join(f"{name}={value}" for name, value in fields.items())


@handler(
    "CLIENT",
    -2,
    # LIST, KILL and UNBLOCK are restricted to `_visible_connections`.
    dict.fromkeys(
        b"GETNAME GETREDIR ID INFO KILL LIST NO-EVICT REPLY SETINFO SETNAME UNBLOCK".split(), Permission.LOGIN
    ),
    is_local=True,
)
def client(connection: Connection, args: Command) -> bytes:
    subcommand = args[1].upper().decode()
    rest = args[2:]
    min_args, max_args, function = _CLIENT_SUBCOMMANDS[subcommand]
    if not min_args <= len(rest) <= max_args:
        raise wrong_arity(f"client|{subcommand.lower()}")
    return connection.encode(function(connection, rest))


def _set_name(connection: Connection, args: Command) -> str:
    connection.name = _validate_name(args[0])
    return "OK"


def _parse_filter(option: bytes, value: bytes) -> Callable[[Connection], bool]:
    name = option.upper()
    text = value.decode(errors="replace")
    if name == b"ID":
        client_id = parse_unsigned(value, "ERR client-id should be greater than 0", 1)
        return lambda other: other.id == client_id
    if name == b"TYPE":
        if value.upper() not in _IS_SUBSCRIBED_BY_TYPE:
            raise CommandError(f"ERR Unknown client type '{text}'")
        return lambda other: other.is_subscribed is _IS_SUBSCRIBED_BY_TYPE[value.upper()]
    if name == b"ADDR":
        return lambda other: other.peer == text
    if name == b"LADDR":
        return lambda other: other.local_address == text
    if name == b"USER":
        return lambda other: other.user == text
    raise syntax_error()


# A gateway has no replicas, so the replication types match no connection.
_IS_SUBSCRIBED_BY_TYPE = {b"NORMAL": False, b"PUBSUB": True, b"MASTER": None, b"REPLICA": None, b"SLAVE": None}


def _visible_connections(connection: Connection) -> list[Connection]:
    """Return the open connections that a client may list and kill.

    These are the connections with the same access key, or all of them if the client uses the gateway's own permissions.
    """
    gateway_store = connection.backend.default_store
    connections = [other for other in connection.connections.by_id.values() if not other.is_closing]
    if connection.store is gateway_store:
        return connections
    return [
        other
        for other in connections
        if other.is_authenticated and other.store is not gateway_store and other.user == connection.user
    ]


def _list(connection: Connection, args: Command) -> bytes:
    connections = _visible_connections(connection)
    if len(args) > 1 and args[0].upper() == b"ID":
        client_ids = {parse_unsigned(number, "ERR Invalid client ID") for number in args[1:]}
        connections = [other for other in connections if other.id in client_ids]
    elif len(args) == 2 and args[0].upper() == b"TYPE":
        connections = list(filter(_parse_filter(*args), connections))
    elif args:
        raise syntax_error()
    return "".join(_describe(other) + "\n" for other in connections).encode()


def _kill(connection: Connection, args: Command) -> str | int:
    connections = _visible_connections(connection)
    if len(args) == 1:
        matches = list(filter(_parse_filter(b"ADDR", args[0]), connections))
        if not matches:
            raise CommandError("ERR No such client")
        matches[0].close_soon()
        return "OK"
    if len(args) % 2:
        raise syntax_error()
    skip_me = True
    for option, value in zip(args[::2], args[1::2], strict=True):
        if option.upper() == b"SKIPME" and value.lower() in (b"yes", b"no"):
            skip_me = value.lower() == b"yes"
        else:
            connections = list(filter(_parse_filter(option, value), connections))
    if skip_me:
        connections = [other for other in connections if other is not connection]
    for other in connections:
        other.close_soon()
    return len(connections)


def _unblock(connection: Connection, args: Command) -> int:
    client_id = parse_int(args[0])
    reason = args[1].upper() if len(args) > 1 else b"TIMEOUT"
    if reason not in (b"TIMEOUT", b"ERROR"):
        raise CommandError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    for other in _visible_connections(connection):
        if other.id == client_id and other.cancel_wait is not None:
            other.cancel_wait(reason.decode().lower())
            return 1
    return 0


def _set_reply_mode(connection: Connection, args: Command) -> str:
    if args[0].upper() not in (b"ON", b"OFF", b"SKIP"):
        raise syntax_error()
    connection.set_reply_mode(args[0].upper())
    return "OK"


def _set_info(connection: Connection, args: Command) -> str:
    """Accept and ignore the client library's name and version."""
    return "OK"


def _set_no_evict(connection: Connection, args: Command) -> str:
    """Accept and ignore the flag, since no client may exceed its fair share of memory."""
    if args[0].upper() not in (b"ON", b"OFF"):
        raise syntax_error()
    return "OK"


# Subcommand -> (minimum argument count, maximum argument count, handler).
_CLIENT_SUBCOMMANDS: dict[str, tuple[int, int, Callable[[Connection, Command], object]]] = {
    "ID": (0, 0, lambda connection, _: connection.id),
    "GETNAME": (0, 0, lambda connection, _: connection.name or None),
    "SETNAME": (1, 1, _set_name),
    "SETINFO": (2, 2, _set_info),
    "NO-EVICT": (1, 1, _set_no_evict),
    "REPLY": (1, 1, _set_reply_mode),
    "INFO": (0, 0, lambda connection, _: (_describe(connection) + "\n").encode()),
    "LIST": (0, 1000, _list),
    "KILL": (1, 20, _kill),
    "UNBLOCK": (1, 2, _unblock),
    "GETREDIR": (0, 0, lambda connection, _: -1),
}
