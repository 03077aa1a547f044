"""Shared options, error handling and service startup for the shop's commands.

Exit codes are 0 for success, 1 for failure and 2 for a usage error. `audit` defines its own.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final, TypeVar

import click

import kvstore
from services.shared.http.cors import parse_origin
from services.shared.http.limits import Allowance
from services.shared.language import check_shop_language
from services.shared.local_shop import EXAMPLES_KEY, MAIN_STORE, local_store
from services.shared.options import CALLER_DIRECTORY, CallerPath, check_options, drop_output
from services.shared.problems import Problem
from services.shared.serving.serve import WORKERS_MAX, BuildApp, CannotServe, ServeOptions, run_service
from services.shared.store.owners import Service

INSECURE_HELP: Final = "Allow plain HTTP on an address that other machines can reach."
_IS_LOCAL: Final = "services.is_local"  # context key, set if the command uses the `make run` stores
F = TypeVar("F", bound=Callable[..., Any])


class Command(click.Command):
    """A command that validates its options and reports expected errors without a traceback."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.context_settings["help_option_names"] = ["-h", "--help"]
        check_options(self)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except Problem as problem:
            raise click.ClickException(f"{problem.kind.title}: {problem.detail} [{problem.code}]") from None
        except (kvstore.KvError, CannotServe, ValueError, OSError) as error:
            drop_output()
            raise click.ClickException(describe_error(error)) from None


def describe_error(error: BaseException) -> str:
    """Return the error's message. If the store is out of reach, say that first, because the cause lists every node."""
    ctx = click.get_current_context(silent=True)
    is_default_store = ctx is not None and _IS_LOCAL in ctx.meta and CALLER_DIRECTORY not in ctx.meta
    if isinstance(error, kvstore.Unavailable):
        summary = "The store is unavailable."
    elif is_default_store and isinstance(error, kvstore.KvError) and error.code in ("unauthenticated", "wrong_cluster"):
        summary = "Another store has answered."
    else:
        return str(error)
    if is_default_store:
        summary += " Check that the store in ./data is running, or pass --endpoints."
        summary += " To reach your own shop, put `--shop my-shop` before the name of an operator's command."
    return f"{summary}\nCause: {error}"


class ServiceCommand(Command, click.Group):
    """A command group that runs the service unless a subcommand is given."""

    command_class = Command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and not args[0].startswith("-"):
            ctx.args = args  # skip the service's own options
            return []
        ctx.allow_extra_args = False
        return click.Command.parse_args(self, ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        if not ctx.args:
            return super().invoke(ctx)
        name, command, arguments = self.resolve_command(ctx, ctx.args)
        assert command is not None, "expected click to reject an unknown command"
        with command.make_context(name, arguments, parent=ctx) as sub_ctx:
            return command.invoke(sub_ctx)


overlay_option = click.option(
    "--overlay", envvar="SHOP_OVERLAY", default="", metavar="FOLDER",
    help="Directory of custom templates, styles and translations. See `kvstore docs shop/overlay`.",
)  # fmt: skip


def endpoints_option(key: str, service: Service = Service.ORDERS, *, offline_flag: str = "") -> Callable[[F], F]:
    """Return the `--endpoints` option, which defaults to the service's `make run` store with the access key `key`.

    With `--shop`, that shop's store must be running, unless the eager option `offline_flag` is given.
    """

    def resolve_endpoints(ctx: click.Context, option: click.Parameter, endpoints: str | None) -> str:
        # Ignore the URL that `make run` suggests for example programs, so that the shop's commands still work in a
        # shell that has exported it.
        if endpoints is not None and not endpoints.endswith(MAIN_STORE.key_query(EXAMPLES_KEY)):
            return endpoints
        ctx.meta[_IS_LOCAL] = True
        if CALLER_DIRECTORY in ctx.meta and not ctx.params.get(offline_flag):
            try:
                local_store(service).require_running()
            except (OSError, kvstore.StartupError) as error:
                raise click.UsageError(str(error)) from None
        return local_store(service).url(key)

    return click.option(
        "--endpoints",
        envvar=["KVSTORE_URL", "KVSTORE_ENDPOINTS"],
        show_default="the store in ./data",
        callback=resolve_endpoints,
        is_eager=True,
        help="Store nodes (host:port,host:port) or URL (kvstore://host:port,host:port). Can also be set with "
        "KVSTORE_URL.",
    )


def users_endpoints_option(key: str) -> Callable[[F], F]:
    """Return the `--users-endpoints` option, for commands that access both services' stores.

    Its value is empty if both use the same URL. The command must also have `endpoints_option`.
    """

    def resolve_endpoints(ctx: click.Context, option: click.Parameter, endpoints: str | None) -> str:
        if endpoints is None and _IS_LOCAL in ctx.meta:
            endpoints = local_store(Service.USERS).url(key)
        return "" if endpoints in (None, ctx.params.get("endpoints")) else str(endpoints)

    return click.option(
        "--users-endpoints",
        envvar="KVSTORE_USERS_URL",
        callback=resolve_endpoints,
        help="The user service's store, if separate from the order service's (--endpoints). Can also be set with "
        "KVSTORE_USERS_URL.",
    )


def metrics_options(command: F) -> F:
    command = click.option(
        "--metrics-port", type=click.IntRange(1, 65535), show_default="none",
        help="Monitoring port, which serves /metrics, /livez and a detailed /readyz.",
    )(command)  # fmt: skip
    return click.option("--metrics-host", default="127.0.0.1", show_default=True, help="Address for --metrics-port.")(
        command
    )


def allowance_option(default_kib: int) -> Callable[[F], F]:
    return click.option(
        "--customer-kib-per-day",
        type=click.IntRange(0, 1_000_000_000),
        default=default_kib,
        show_default=True,
        help="Daily storage quota per customer and worker process, in KiB (0 for no limit). An order of ten "
        "products uses about 5 KiB, and other writes 1 or 2 KiB.",
    )


def parse_networks(ctx: click.Context, option: click.Parameter, values: tuple[str, ...]) -> tuple[object, ...]:
    try:
        return tuple(map(ip_network, values))
    except ValueError as error:
        raise click.BadParameter(f"{error}. Expected an address or a network such as 10.1.0.0/16") from None


def webhook_network_option(command: F) -> F:
    return click.option(
        "--webhook-network",
        "webhook_networks",
        multiple=True,
        callback=parse_networks,
        help="Internal address or network that may receive webhooks, such as 10.1.0.0/16. May be repeated. By "
        "default, only public addresses are allowed.",
    )(command)


def subscription_options(command: F) -> F:
    for option in (
        click.argument("name"),
        click.option("--rotate", is_flag=True, help="Issue a new token, and revoke the old one immediately."),
        click.option("--type", "types", multiple=True, help="An event type. May be repeated. Default: all."),
        click.option(
            "--token-file", required=True, type=CallerPath(path_type=Path), help="File that stores the token."
        ),
    ):
        command = option(command)
    return command


def cors_option(command: F) -> F:
    return click.option(
        "--cors-origin", "cors_origins", envvar="CORS_ORIGINS", multiple=True, type=parse_origin, metavar="ORIGIN",
        help="Origin that may call this service from a browser, such as https://app.example. May be repeated. Can "
        "also be set with CORS_ORIGINS, separated by spaces.",
    )(command)  # fmt: skip


def serving_options(default_port: int) -> Callable[[F], F]:
    def decorate(command: F) -> F:
        command = metrics_options(command)
        command = click.option("--shared-port", is_flag=True, hidden=True)(command)
        command = click.option(
            "--requests-per-minute",
            type=click.IntRange(0, 1_000_000_000),
            default=1200,  # enough for an office of 100 shoppers; a client at this rate uses a tenth of a core
            envvar="SHOP_RATE_LIMIT",
            show_default=True,
            show_envvar=True,
            help="Rate limit per signed-in user, or per IP address for anonymous requests (0 for no limit). "
            "Applies to each worker process separately.",
        )(command)
        command = click.option(
            "--workers",
            type=click.IntRange(1, WORKERS_MAX),
            default=1,
            show_default=True,
            help="Number of processes that share this port. Use one per core available to the service.",
        )(command)
        command = click.option(
            "--trusted-proxy",
            "trusted_proxies",
            multiple=True,
            help="Address or network of proxies whose X-Forwarded-For header is trusted, such as 127.0.0.1 or "
            "10.0.0.0/8. May be repeated. The proxy must set this header, not just forward it. SHOP_TRUSTED_PROXIES "
            "adds more, separated by spaces.",
        )(command)
        command = click.option("--insecure", is_flag=True, help=INSECURE_HELP)(command)
        command = click.option(
            "--key", default="", metavar="FILE", help="Private key for --certificate, if not stored alongside it."
        )(command)
        command = click.option(
            "--certificate",
            default="",
            metavar="FILE",
            help="Serve HTTPS with this PEM certificate. A renewed file is reloaded without a restart.",
        )(command)
        command = click.option("--access-log/--no-access-log", default=True, help="Log each request.")(command)
        command = click.option("--port", type=click.IntRange(0, 65535), default=default_port, show_default=True)(
            command
        )
        return click.option("--host", default="127.0.0.1", show_default=True)(command)

    return decorate


def create_allowance(service: str, customer_kib: int) -> Allowance | None:
    return Allowance(service, customer_kib) if customer_kib else None


def serve(
    service: str, build: BuildApp, *, access_log: bool, requests_per_minute: int, workers: int, **options: Any
) -> None:
    """Run a service until a signal stops it. `options` are passed to `ServeOptions`."""
    from services.shared.http.limits import Limit
    from services.shared.serving.processes import run_workers
    from services.shared.telemetry.logs import AccessLog, configure_logs

    check_shop_language()
    configure_logs(service)
    log = AccessLog(service) if access_log else None
    limit = Limit(service, requests_per_minute) if requests_per_minute else None
    options["trusted_proxies"] += tuple(os.environ.get("SHOP_TRUSTED_PROXIES", "").split())
    serving = ServeOptions(access_log=log, limit=limit, **options)
    if workers > 1:
        sys.exit(run_workers(workers, serving))
    run_service(service, build, serving)
