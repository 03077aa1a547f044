"""The `kvstore lease` commands."""

from __future__ import annotations

import time

import click

from kvstore.cli.shared.options import Connection, Integer, Number, connection_options, encoding_option, output_option
from kvstore.cli.shared.text import as_json, check_output, echo, format_key, print_json, print_result
from kvstore.client.client import Client
from kvstore.client.coordination.lease import keep_alive as keep_lease_alive
from kvstore.protocol import model

lease_argument = click.argument("lease", type=Integer(1, model.LEASE_ID_MAX))


@click.group(name="lease")
def group() -> None:
    """Manage leases. When a lease expires, its records are deleted.

    \b
      kvstore lease grant 60 --id 7          lease 7 expires in a minute
      kvstore put session/ab12 user/1 --lease 7
      kvstore lease keep-alive 7             renew it until you press Ctrl-C

    A lease lasts until it is revoked, or until it expires because it was not renewed within its time to live.
    """


@group.command()
@click.argument("seconds", type=Number(model.LEASE_TTL_MS_MIN / 1000, model.LEASE_TTL_MS_MAX / 1000))
@click.option(
    "--id", "lease", type=Integer(1, model.LEASE_ID_MAX), help="The id of the lease. Without it, the store chooses one."
)
@output_option
@connection_options
def grant(seconds: float, lease: int | None, output: str, connection: Connection) -> None:
    """Grant a lease that expires after SECONDS, and print its id.

    \b
      kvstore lease grant 60
      kvstore lease grant 60 --id 7

    If a lease with this id already exists, the exit code is 1. To renew a lease, use `kvstore lease keep-alive`.
    """
    result = connection.call(lambda client: client.grant_lease(seconds, lease=lease or 0))
    text = f"lease {result.lease} granted for {result.ttl_ms / 1000:g} s"
    print_result(output, {"lease": result.lease, "ttl_ms": result.ttl_ms}, text)


@group.command()
@lease_argument
@output_option
@connection_options
def revoke(lease: int, output: str, connection: Connection) -> None:
    """Revoke a lease and delete its records.

    \b
      kvstore lease revoke 7
    """
    result = connection.call(lambda client: client.revoke_lease(lease))
    text = f"lease {lease} revoked at revision {result.revision}; records deleted: {result.count}"
    print_result(output, {"revision": result.revision, "deleted": result.count}, text)


@group.command(name="keep-alive")
@lease_argument
@click.option("--once", is_flag=True, help="Renew the lease once, and exit.")
@output_option
@connection_options
def keep_alive(lease: int, once: bool, output: str, connection: Connection) -> None:
    """Keep a lease alive until you press Ctrl-C.

    \b
      kvstore lease keep-alive 7
      kvstore lease keep-alive 7 --once

    If the store does not respond, the command retries until the lease may have expired, and then exits with code 3.
    If the lease no longer exists, the exit code is 1. --timeout applies only to the first attempt.
    """

    async def renew(client: Client) -> None:
        async for renewal in keep_lease_alive(client, lease):
            text = f"{time.strftime('%H:%M:%S')}  lease {lease} renewed for {renewal.ttl_ms / 1000:g} s"
            print_result(output, {"lease": renewal.lease, "ttl_ms": renewal.ttl_ms}, text)
            if once:
                return
            check_output(needs_reader=True, advice="The lease is no longer being renewed.")

    connection.call(renew)


@group.command()
@lease_argument
@click.option("--keys", is_flag=True, help="Also list the keys of its records.")
@encoding_option
@output_option
@connection_options
def show(lease: int, keys: bool, encoding: str, output: str, connection: Connection) -> None:
    """Show a lease's remaining time and number of records.

    \b
      kvstore lease show 7 --keys
    """
    status = connection.call(lambda client: client.lease_status(lease, keys=keys))
    if output == "json":
        document = as_json(status, encoding)
        if not keys:
            del document["keys"]
        print_json(document)
        return
    remaining = f"{status.remaining_ms / 1000:.1f} of {status.ttl_ms / 1000:g} s left"
    echo(f"lease {lease}: {remaining}, {status.key_count} records")
    for key in status.keys:
        echo(f"  {format_key(key, encoding)}")


@group.command(name="list")
@output_option
@connection_options
def list_(output: str, connection: Connection) -> None:
    """List the ids of all leases.

    \b
      kvstore lease list
    """

    async def read(client: Client) -> list[int]:
        return [lease async for lease in client.leases()]

    leases = connection.call(read)
    if output == "json":
        print_json(leases)
    else:
        for lease in leases:
            echo(str(lease))


COMMANDS: tuple[click.Command, ...] = (group,)
