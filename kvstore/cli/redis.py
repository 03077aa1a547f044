"""The `kvstore redis` command, which runs the Redis gateway."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module

import click
from click.core import ParameterSource

from kvstore.cli.redis_import import import_
from kvstore.cli.shared.options import REDIS_ADDRESS, AbsolutePath, endpoints_option
from kvstore.cli.shared.output import echo
from kvstore.client.transport.url import parse_cluster
from kvstore.protocol.addresses import is_loopback, listen_error, split_address
from kvstore.protocol.errors import StartupError
from kvstore.redis.gateway.gateway import Gateway, connect_to
from kvstore.system.descriptors import allocate_shares, current_limit, raise_limit
from kvstore.system.tls.https import accept_tls


@click.group(invoke_without_command=True)
@click.option(
    "--listen",
    default=REDIS_ADDRESS,
    show_default=True,
    metavar="HOST:PORT",
    help="The address to listen on for Redis clients.",
)
@endpoints_option
@click.option(
    "--certificate",
    type=AbsolutePath(exists=True, dir_okay=False),
    help="Serve TLS with this PEM certificate. See `kvstore certs server`.",
)
@click.option(
    "--key", type=AbsolutePath(), help="The TLS private key. Default: the certificate's path with a .key extension."
)
@click.option(
    "--auth/--no-auth",
    "needs_auth",
    default=None,
    help="Require an access key from local clients too, or give them the gateway's own permissions, even if they "
    "arrive through a local proxy. Default: --auth if the gateway has an access key or a certificate.",
)
@click.option("--http-listen", metavar="HOST:PORT", help="The address for /livez, /readyz and /metrics (plain HTTP).")
@click.pass_context
def redis(
    context: click.Context,
    listen: str,
    endpoints: str,
    certificate: str | None,
    key: str | None,
    needs_auth: bool | None,
    http_listen: str | None,
) -> None:
    """Run a Redis-compatible gateway to the cluster.

    \b
      kvstore redis
      redis-cli SET greeting hello

    All data is stored in the cluster. Point all programs at one gateway, and run a second one on another machine as a
    standby. To copy the keys of a Redis server, see `kvstore redis import --help`.
    """
    if context.invoked_subcommand is not None:
        if any(context.get_parameter_source(name) is ParameterSource.COMMANDLINE for name in context.params):
            raise click.UsageError(f"options must come after the {context.invoked_subcommand} subcommand")
        return
    try:
        cluster = parse_cluster(endpoints)
        host, _ = split_address(listen, port_min=0)
        if http_listen is not None:
            split_address(http_listen)
        if needs_auth is None:
            # Behind a load balancer or a sidecar on this machine, every client appears to be local.
            needs_auth = bool(cluster.credentials or cluster.certificate or certificate)
        members: list[str] = []
        gateway = Gateway(connect_to(cluster, members), cluster.credentials, needs_auth=needs_auth, members=members)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if certificate is None and not is_loopback(host):
        raise StartupError(
            f"{listen} can be reached from other machines: pass --certificate to encrypt the traffic",
            code="address_not_loopback",
        )
    if needs_auth:
        echo("Clients must log in with the name and secret of an access key: see `kvstore access add --help`", err=True)
    raise_limit()
    wrap_tls = None
    if certificate is not None:
        # A gateway is stateless, so TLS handshakes can use the descriptors that a node reserves for state files.
        handshakes_max = allocate_shares(current_limit()).state_files
        wrap_tls = partial(accept_tls, certificate=certificate, key=key or "", handshakes_max=handshakes_max)
    loop_factory: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
    with suppress(ModuleNotFoundError):  # uvloop is not available on every platform
        loop_factory = import_module("uvloop").new_event_loop
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(_serve(gateway, listen, http_listen, wrap_tls))


async def _serve(
    gateway: Gateway,
    listen: str,
    http_listen: str | None,
    wrap_tls: Callable[..., Callable[[], asyncio.Protocol]] | None,
) -> None:
    loop = asyncio.get_running_loop()
    shutdown = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, shutdown.set)
    try:
        await gateway.start(listen, wrap_tls)
    except OSError as error:
        raise listen_error(listen, error) from None
    try:
        if http_listen is not None:
            try:
                await gateway.serve_probes(http_listen)
            except OSError as error:
                raise listen_error(http_listen, error) from None
        echo(f"Redis clients can connect to {gateway.address}")
        await shutdown.wait()
    finally:
        await gateway.stop()


redis.add_command(import_)
