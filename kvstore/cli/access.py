"""The `kvstore access` commands, which manage access keys."""

from __future__ import annotations

import math
import secrets
import shlex
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import click
from msgspec.structs import replace

import kvstore
from kvstore.cli.shared.options import (
    BYTES,
    AbsolutePath,
    Connection,
    NodeName,
    Number,
    connection_options,
    encoding_option,
    output_option,
)
from kvstore.cli.shared.output import check_output, echo, print_json, print_result, print_table
from kvstore.cli.shared.text import as_json, format_key, to_key
from kvstore.client.transport.url import URL_VARIABLES, Cluster, Credentials, parse_cluster
from kvstore.protocol.errors import AccessDenied, KvError, OutcomeUnknown, Refused
from kvstore.protocol.model import ANYBODY, LEASE_TTL_MS_MAX, AccessKey
from kvstore.protocol.secret import hash_secret, new_secret
from kvstore.system.tls.certificates import POLL_INTERVAL_S

if TYPE_CHECKING:
    from kvstore.client.client import Client

F = TypeVar("F", bound=Callable[..., Any])

# Allows a working day for rolling out the new secret.
_DEFAULT_OVERLAP_S = 24 * 3600.0

name_argument = click.argument("name", type=NodeName())


@click.group(name="access")
def group() -> None:
    """Manage access keys, which identify clients and define their permissions.

    \b
      kvstore access add ops --admin                       the first key: from now on, every client needs one
      kvstore access add reports --read order/ --read user/
      kvstore access list

    Until the first key is created, every client has full access.
    """


def permission_options(command: F) -> F:
    prefix_option = partial(click.option, multiple=True, type=BYTES, metavar="PREFIX")
    for option in (
        click.option("--admin", is_flag=True, help="Allow everything: members, access keys, backups, all records."),
        click.option(
            "--retention",
            "retention_s",
            type=Number(1, LEASE_TTL_MS_MAX // 1000),
            metavar="SECONDS",
            help="With --append: the minimum remaining TTL of a lease attached to a new record. By default, "
            "leases are not allowed.",
        ),
        prefix_option("--unprotect", help="Grant the permissions even if they weaken this append-only prefix."),
        prefix_option(
            "--append", help="Allow creating these records, but not changing or deleting them. Overrides --write."
        ),
        prefix_option("--write", help="Allow writing these records, but not reading them."),
        prefix_option("--read", help="Allow reading and watching these records."),
        prefix_option("--read-write", help="Allow reading and changing these records."),
    ):
        command = option(command)
    return encoding_option(command)


class _Permissions:
    def __init__(
        self,
        read: tuple[str, ...],
        write: tuple[str, ...],
        read_write: tuple[str, ...],
        append: tuple[str, ...],
        retention_s: float | None,
        unprotect: tuple[str, ...],
        admin: bool,
        encoding: str,
    ) -> None:
        self.read = [to_key(prefix, encoding) for prefix in (*read, *read_write)]
        self.write = [to_key(prefix, encoding) for prefix in (*write, *read_write)]
        self.append = [to_key(prefix, encoding) for prefix in append]
        self.retention_s = retention_s or 0
        if retention_s and not append:
            raise click.UsageError("--retention requires --append")
        self._unprotect = [to_key(prefix, encoding) for prefix in unprotect]
        self._admin = admin
        self._encoding = encoding

    async def check_protection(self, client: Client, name: str) -> None:
        """Raise `Refused` if these permissions would let the key `name` end append-only records sooner than it can now.

        The prefixes of other keys count too, unless the key is to be an admin key.
        """
        try:
            keys = await client.access_list()
        except AccessDenied:
            return  # the change will be denied too, with an error that asks for an admin key
        old = next((key for key in keys if key.name == name), AccessKey(name, 0, (), (), admin=False))
        new = AccessKey(
            name, 0, (), tuple(self.write), self._admin, (), tuple(self.append), round(self.retention_s * 1000)
        )
        for owner in [old] if new.admin else [old, *keys]:
            for prefix in owner.append:
                required_ms = min(_protected_ms(owner, prefix), _protected_ms(old, prefix))
                if _protected_ms(new, prefix) < required_ms and prefix not in self._unprotect:
                    raise self._weakened_error(name, owner, prefix)

    def _weakened_error(self, name: str, owner: AccessKey, prefix: bytes) -> Refused:
        text = shlex.quote(format_key(prefix, self._encoding))
        retention = f"--retention {owner.retention_ms / 1000:.15g}" if owner.retention_ms else "no --retention"
        remedy = "omit --admin, and pass" if self._admin else "pass"
        return Refused(
            f"{text} is append-only for {owner.name}, but these permissions would let {name} change its records or "
            f"expire them early, so nothing was changed. To protect them, {remedy} --append {text} with {retention}. "
            f"To allow it, add --unprotect {text}",
            code="append_only_weakened",
        )


def _protected_ms(key: AccessKey, prefix: bytes) -> float:
    """Return the shortest lifetime that `key` can give a record under `prefix`, which is 0 if it can overwrite one."""

    def overlaps(grants: tuple[bytes, ...]) -> list[bytes]:
        return [max(grant, prefix) for grant in grants if grant.startswith(prefix) or prefix.startswith(grant)]

    if key.admin or not all(writable.startswith(key.append) for writable in overlaps(key.write)):
        return 0
    return key.retention_ms if key.retention_ms and overlaps(key.append) else math.inf


@group.command()
@name_argument
@permission_options
@click.option(
    "--certificate",
    is_flag=True,
    help="Authenticate with a client certificate of this name instead of a secret. See `kvstore certs client`.",
)
@output_option
@connection_options
def add(
    name: str,
    read: tuple[str, ...],
    write: tuple[str, ...],
    read_write: tuple[str, ...],
    append: tuple[str, ...],
    retention_s: float | None,
    unprotect: tuple[str, ...],
    admin: bool,
    certificate: bool,
    encoding: str,
    output: str,
    connection: Connection,
) -> None:
    """Create an access key, and print its URL.

    \b
      kvstore access add reports --read order/ --read user/
      kvstore access add backup --read ''                  every record
      kvstore access add shop --read-write shop/ --append shop/audit/

    The URL contains the key's secret and is shown only once. Add the printed line to the program's environment.

    The first key must be an admin key. From that moment on, every client needs a key. To introduce keys without
    downtime, first create the key `anybody`, which applies to clients without a key:

    \b
      kvstore access add anybody --admin                   every client keeps full access
      kvstore access add ops --admin                       add a key for each program, and restart it
      KVSTORE_URL=… kvstore access remove anybody          finally, using the URL for `ops`
    """
    permissions = _Permissions(read, write, read_write, append, retention_s, unprotect, admin, encoding)
    secret = "" if certificate or name == ANYBODY else new_secret()

    async def create(client: Client) -> Cluster:
        await permissions.check_protection(client, name)
        cluster = await _discover_cluster(client, connection)
        request = client.access_add(
            name,
            read=permissions.read,
            write=permissions.write,
            append=permissions.append,
            retention_s=permissions.retention_s,
            admin=admin,
            secret=secret,
            certificate=certificate,
        )
        await _confirm_secret(request, connection, cluster, Credentials(name, secret))
        return cluster

    cluster = connection.call(create)
    if secret:
        _show_secret(cluster, name, secret, output)
    else:
        qualifier = "without an access key" if name == ANYBODY else f"with the certificate {name!r}"
        print_result(output, {"name": name}, f"permissions granted to clients {qualifier}")


async def _discover_cluster(client: Client, connection: Connection) -> Cluster:
    """Return the cluster with its members' advertised addresses, which are valid on every machine."""
    members = (await client.status()).members
    addresses = tuple(member.client_address for member in members if member.client_address)
    cluster = parse_cluster(connection.endpoints)
    return replace(cluster, addresses=addresses or cluster.addresses)


async def _confirm_secret(
    request: Awaitable[object], connection: Connection, cluster: Cluster, credentials: Credentials
) -> None:
    """Await a request that creates a secret. If its outcome is unknown, test the secret by connecting with it.

    A request for a cluster's first key cannot simply be retried, because the client that sent it has no key.
    """
    try:
        await request
    except OutcomeUnknown:
        if not credentials.secret:
            raise
        try:
            url = parse_cluster(connection.endpoints).url(credentials)
            async with kvstore.connect(url, timeout_s=connection.timeout_s) as client:
                await client.status()
        except KvError:
            echo(f"the change may still take effect; if it does, use this URL: {cluster.url(credentials)}", err=True)
        else:
            return
        raise


def _show_secret(cluster: Cluster, name: str, secret: str, output: str) -> None:
    url = cluster.url(Credentials(name, secret))
    print_result(output, {"name": name, "secret": secret, "url": url}, f"{URL_VARIABLES[0]}={url}")
    check_output(needs_reader=True, advice=f"The new secret for {name} is lost: see `kvstore access --help`.")


@group.command()
@name_argument
@permission_options
@output_option
@connection_options
def change(
    name: str,
    read: tuple[str, ...],
    write: tuple[str, ...],
    read_write: tuple[str, ...],
    append: tuple[str, ...],
    retention_s: float | None,
    unprotect: tuple[str, ...],
    admin: bool,
    encoding: str,
    output: str,
    connection: Connection,
) -> None:
    """Replace the permissions of an access key.

    \b
      kvstore access change shop --read-write order/

    The change applies to every later request, and cancels watches that need a revoked permission. It is refused
    if it would weaken an append-only prefix, unless you name that prefix with --unprotect.
    """
    permissions = _Permissions(read, write, read_write, append, retention_s, unprotect, admin, encoding)

    async def replace_permissions(client: Client) -> None:
        await permissions.check_protection(client, name)
        await client.access_change(
            name,
            read=permissions.read,
            write=permissions.write,
            append=permissions.append,
            retention_s=permissions.retention_s,
            admin=admin,
        )

    connection.call(replace_permissions)
    print_result(output, {"name": name}, f"permissions updated for {name}")


@group.command()
@name_argument
@output_option
@connection_options
def remove(name: str, output: str, connection: Connection) -> None:
    """Remove an access key, and disconnect its clients.

    \b
      kvstore access remove shop

    The last admin key cannot be removed.
    """
    connection.call(lambda client: client.access_remove(name))
    print_result(output, {"name": name}, f"removed {name}")


@group.command()
@name_argument
@click.option(
    "--keep-old",
    "overlap_s",
    type=Number(1, 10 * 365 * 86400),
    default=_DEFAULT_OVERLAP_S,
    show_default=True,
    metavar="SECONDS",
    help="How long the old secret stays valid.",
)
@click.option("--finish", is_flag=True, help="Invalidate the old secret now.")
@click.option("--undo", is_flag=True, help="Invalidate the new secret now, and keep the old one.")
@output_option
@connection_options
def rotate(name: str, overlap_s: float, finish: bool, undo: bool, output: str, connection: Connection) -> None:
    """Give an access key a new secret, and print its URL.

    \b
      kvstore access rotate shop                           give the new URL to all programs that use the key
      kvstore access rotate shop --finish                  then invalidate the old secret

    By default, the old secret expires after a day. If a secret was stolen, run both commands immediately.
    """
    if finish and undo:
        raise click.UsageError("--finish and --undo are mutually exclusive")
    if finish or undo:
        time.sleep(POLL_INTERVAL_S)  # clients may not have reread their secret files yet, and their requests would fail
        connection.call(lambda client: _invalidate_secret(client, name, older=finish))
        print_result(output, {"name": name}, f"only the {'new' if finish else 'old'} secret of {name} is now valid")
        return
    secret = new_secret()

    async def renew(client: Client) -> Cluster:
        cluster = await _discover_cluster(client, connection)
        request = client.access_rotate(name, overlap_s=overlap_s, secret=secret)
        await _confirm_secret(request, connection, cluster, Credentials(name, secret))
        return cluster

    _show_secret(connection.call(renew), name, secret, output)


async def _invalidate_secret(client: Client, name: str, *, older: bool) -> None:
    key = next((key for key in await client.access_list() if key.name == name), None)
    if key is None:
        raise Refused(f"there is no access key {name!r}", code="access_key_unknown")
    numbers = [secret.number for secret in key.secrets]
    await client.access_end_secret(name, (min if older else max)(numbers, default=0))


@group.command(name="list")
@encoding_option
@output_option
@connection_options
def list_(encoding: str, output: str, connection: Connection) -> None:
    """List the access keys and their permissions.

    \b
      kvstore access list
    """
    keys = connection.call(lambda client: client.access_list())
    if output == "json":
        print_json([as_json(key, encoding) for key in keys])
        return
    if not keys:
        echo("there are no access keys: every client has full access")
        return
    print_table(("name", "may read", "may write", "secrets"), [_key_row(key, encoding) for key in keys])


def _key_row(key: AccessKey, encoding: str) -> tuple[str, ...]:
    def format_prefixes(prefixes: tuple[bytes, ...]) -> str:
        if key.admin or b"" in prefixes:
            return "everything"
        return shlex.join(format_key(prefix, encoding) for prefix in prefixes) or "nothing"

    if expiry_ms := max((secret.until_ms for secret in key.secrets), default=0):
        credentials = f"2, old one valid until {time.strftime('%Y-%m-%d %H:%M', time.localtime(expiry_ms / 1000))}"
    elif key.secrets:
        credentials = str(len(key.secrets))
    else:
        credentials = "for clients without a key" if key.name == ANYBODY else "certificate only"
    writes = f"{format_prefixes(key.write)}{' (admin)' if key.admin else ''}"
    if key.append:
        retention = f", kept at least {key.retention_ms / 1000:.0f} s" if key.retention_ms else ""
        writes += f" (append only: {format_prefixes(key.append)}{retention})"
    return key.name, format_prefixes(key.read), writes, credentials


@group.command()
@click.option(
    "--data-dir",
    required=True,
    type=AbsolutePath(exists=True, file_okay=False),
    help="The leader's data directory. The node can keep running.",
)
@output_option
@connection_options
def rescue(data_dir: str, output: str, connection: Connection) -> None:
    """Create an admin key if all others are lost.

    \b
      kvstore access rescue --data-dir /var/lib/kvstore

    Run this on the leader's machine, as a user with write access to its data directory. The node creates the key
    within a second. If it is not the leader, repeat the command on another machine; the request expires after ten
    minutes.

    Then use the printed URL to create a permanent key, and remove this one.
    """
    from kvstore.server.access.admin_keys import write_rescue_file
    from kvstore.system.env import SystemClock, SystemFiles

    name = f"rescue-{secrets.token_hex(3)}"
    secret = new_secret()
    if not SystemFiles().exists(f"{data_dir}/META"):
        raise click.UsageError(f"{data_dir} is not a node's data directory")
    try:
        write_rescue_file(SystemFiles(), data_dir, name, hash_secret(secret), SystemClock.wall_ms())
    except OSError as error:
        raise click.ClickException(f"cannot write to {data_dir}: {error}") from error
    _show_secret(parse_cluster(connection.endpoints), name, secret, output)
