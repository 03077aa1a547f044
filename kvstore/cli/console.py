"""The `kvstore console` command, which serves the web console."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs

import click

from kvstore.cli.shared.dev_cluster import DevCluster, read_dev_cluster
from kvstore.cli.shared.options import AbsolutePath, endpoints_option, is_given
from kvstore.cli.shared.output import echo
from kvstore.client.transport.url import Cluster, parse_cluster
from kvstore.protocol import defaults
from kvstore.protocol.addresses import is_loopback, split_address
from kvstore.protocol.errors import Refused
from kvstore.system.descriptors import raise_limit


@click.command()
@click.option(
    "--listen",
    default=defaults.CONSOLE_ADDRESS,
    show_default=True,
    metavar="HOST:PORT",
    help="The address to listen on for browsers.",
)
@endpoints_option
@click.option(
    "--dev",
    type=AbsolutePath(exists=True, file_okay=False),
    metavar="DIR",
    help="Show the `kvstore dev` in this directory, whichever nodes it has, instead of --endpoints.",
)
@click.option(
    "--certificate",
    type=AbsolutePath(exists=True, dir_okay=False),
    help="Serve TLS with this PEM certificate. See `kvstore certs server`.",
)
@click.option(
    "--key", type=AbsolutePath(), help="The TLS private key. Default: the certificate's path with a .key extension."
)
@click.option(
    "--allow-host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="A host name that browsers may use, in addition to localhost and IP addresses. May be repeated.",
)
@click.option(
    "--share-certificate",
    is_flag=True,
    help="Let visitors without an access key use the client certificate in --endpoints. RISK: every user of this "
    "machine gets its permissions.",
)
@click.option("--insecure", is_flag=True, help="Send visitors' secrets to nodes on other machines, even without TLS.")
def console(
    listen: str,
    endpoints: str,
    dev: str | None,
    certificate: str | None,
    key: str | None,
    hosts: tuple[str, ...],
    share_certificate: bool,
    insecure: bool,
) -> None:
    """Show the cluster in a browser.

    \b
      kvstore console
      kvstore console --dev data
      kvstore console --listen 0.0.0.0:7400 --certificate console.pem --allow-host ops.example

    The console shows nodes, alarms, events, records, queues, sizes and slow requests, and drops indexes. Each visitor
    signs in with an access key and gets that key's permissions. An access key in --endpoints or --dev is ignored.
    """
    from kvstore.console.app import serve_console  # slow to import, and `kvstore --help` does not need it
    from kvstore.console.sessions import Sessions

    if dev and is_given("endpoints"):
        raise click.UsageError("pass either --dev or --endpoints, not both")
    read_members = partial(_dev_addresses, dev) if dev else None
    try:
        cluster = Cluster(addresses=()) if dev else parse_cluster(endpoints)
        is_private = is_loopback(split_address(listen, port_min=0)[0]) and not hosts
        sessions = Sessions(cluster, read_members=read_members, share_certificate=share_certificate, insecure=insecure)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if share_certificate and not (is_private and cluster.certificate):
        raise click.UsageError(
            "--share-certificate needs a certificate in --endpoints, a loopback address, and no --allow-host"
        )
    if key and not certificate:
        raise click.UsageError("--key requires --certificate")
    if any(":" in host or "/" in host for host in hosts):
        raise click.UsageError("--allow-host takes only a name, such as ops.example, without a scheme or port")
    raise_limit()
    server = serve_console(
        sessions,
        listen,
        hosts=hosts,
        certificate=certificate or "",
        key=key or "",
        find_key_file=partial(_dev_key_file, dev),
    )
    asyncio.run(_serve(server))


def _dev_addresses(directory: str) -> list[str]:
    """Return the client addresses of a running `kvstore dev`. Raises `Refused`."""
    return [node.client_address for node in _read_dev(directory).nodes]


def _dev_key_file(directory: str | None) -> str:
    """Return the path of the admin key of a running `kvstore dev`, or "" if there is none."""
    try:
        url = _read_dev(directory).url if directory else ""
    except Refused:  # the sign-in page reports this
        return ""
    return parse_qs(url.partition("?")[2]).get("secret_file", [""])[0]


def _read_dev(directory: str) -> DevCluster:
    try:
        return read_dev_cluster(Path(directory))
    except OSError as error:
        raise Refused(
            f"cannot use --dev: {error}. Run the console as the owner of {directory}", code="dev_not_running"
        ) from None


async def _serve(console: AbstractAsyncContextManager[str]) -> None:
    shutdown = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, shutdown.set)
    async with console as url:
        echo(f"Open the console: {url}")
        await shutdown.wait()
