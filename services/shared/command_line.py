"""The common parts of the shop's commands: options, errors, and the start of a service.

Exit codes: 0 success; 1 failure, and standard error says why; 2 wrong usage. `audit` has exit codes of its own.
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
from services.shared.local_shop import EXAMPLES, FIRST, local_store
from services.shared.options import check_options, drop_output
from services.shared.problems import Problem
from services.shared.serving.serve import WORKERS_MAX, BuildApp, CannotServe, Serving, run_service
from services.shared.store.owners import Service

INSECURE_HELP: Final = "Allow http on an address that other machines can reach."
_IS_LOCAL: Final = "services.is_local"  # in the context: the command uses the stores of `make run`
F = TypeVar("F", bound=Callable[..., Any])


class Command(click.Command):
    """A command that checks its options, and prints an expected error as one line, without a traceback."""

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
            raise click.ClickException(str(error)) from None


class Commands(Command, click.Group):
    """The command of a service. Alone, it runs the service. With the name of another command, it runs only that."""

    command_class = Command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and not args[0].startswith("-"):
            ctx.args = args  # the options of the service are not read at all
            return []
        ctx.allow_extra_args = False
        return click.Command.parse_args(self, ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        if not ctx.args:
            return super().invoke(ctx)
        name, command, arguments = self.resolve_command(ctx, ctx.args)
        assert command is not None, "otherwise click has raised a usage error"
        with command.make_context(name, arguments, parent=ctx) as inner:
            return command.invoke(inner)


overlay_option = click.option(
    "--overlay", envvar="SHOP_OVERLAY", default="", metavar="FOLDER",
    help="A folder with your own templates, styles and translations. See docs/shop/overlay.md.",
)  # fmt: skip


def endpoints_option(key: str, service: Service = Service.ORDERS) -> Callable[[F], F]:
    """Return the option that says where the store is. Its default is the store that `make run` has for this service,
    with the access key of this name."""

    def with_own_key(ctx: click.Context, option: click.Parameter, endpoints: str | None) -> str:
        # `make run` prints a URL for programs of your own. The shop's commands still work in that terminal.
        if endpoints is not None and endpoints != FIRST.url_with_file(EXAMPLES):
            return endpoints
        ctx.meta[_IS_LOCAL] = True
        return local_store(service).url(key)

    return click.option(
        "--endpoints",
        envvar=["KVSTORE_URL", "KVSTORE_ENDPOINTS"],
        show_default="that of `make run`",
        callback=with_own_key,
        is_eager=True,
        help="The store: its nodes, as host:port,host:port, or a URL, as kvstore://host:port,host:port. Without this "
        "option, the environment variable KVSTORE_URL is used if it is set.",
    )


def users_endpoints_option(key: str) -> Callable[[F], F]:
    """Return the option of a command that works with the stores of both services. Its value is empty if one URL
    is good for both. The command also needs `endpoints_option`."""

    def with_own_key(ctx: click.Context, option: click.Parameter, endpoints: str | None) -> str:
        if endpoints is None and _IS_LOCAL in ctx.meta:
            endpoints = local_store(Service.USERS).url(key)
        return "" if endpoints in (None, ctx.params.get("endpoints")) else str(endpoints)

    return click.option(
        "--users-endpoints",
        envvar="KVSTORE_USERS_URL",
        callback=with_own_key,
        help="The store of the user service, if it is separate; --endpoints is then the order service's store. "
        "Without this option, KVSTORE_USERS_URL is used if it is set.",
    )


def metrics_options(command: F) -> F:
    command = click.option(
        "--metrics-port", type=click.IntRange(1, 65535), show_default="none",
        help="Port for operators: /metrics, /livez, and /readyz with its reason.",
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
        help="The daily storage quota per customer and worker process, in KiB. 0: no limit. An order of ten products "
        "takes about 5 KiB, and other changes take 1 or 2.",
    )


def parsed_networks(ctx: click.Context, option: click.Parameter, texts: tuple[str, ...]) -> tuple[object, ...]:
    try:
        return tuple(map(ip_network, texts))
    except ValueError as error:
        raise click.BadParameter(f"{error}. Give an address, or a network such as 10.1.0.0/16") from None


def webhook_network_option(command: F) -> F:
    return click.option(
        "--webhook-network",
        "webhook_networks",
        multiple=True,
        callback=parsed_networks,
        help="An internal address or network to which subscriptions may send webhooks, such as 10.1.0.0/16. May be"
        " repeated. Without it, webhooks go only to public addresses.",
    )(command)


def subscription_options(command: F) -> F:
    for option in (
        click.argument("name"),
        click.option("--rotate", is_flag=True, help="Issue a new token, and revoke the old one immediately."),
        click.option("--type", "types", multiple=True, help="An event type. May be repeated. Default: all."),
        click.option("--token-file", required=True, type=click.Path(path_type=Path), help="Where the token is kept."),
    ):
        command = option(command)
    return command


def cors_option(command: F) -> F:
    return click.option(
        "--cors-origin", "cors_origins", envvar="CORS_ORIGINS", multiple=True, type=parse_origin, metavar="ORIGIN",
        help="A site such as https://app.example, whose pages may call this service from a browser. May be repeated."
        " Without this option, CORS_ORIGINS is used, with spaces between the origins.",
    )(command)  # fmt: skip


def serving_options(default_port: int) -> Callable[[F], F]:
    def decorate(command: F) -> F:
        command = metrics_options(command)
        command = click.option("--shared-port", is_flag=True, hidden=True)(command)
        command = click.option(
            "--requests-per-minute",
            type=click.IntRange(0, 1_000_000_000),
            default=1200,  # an office with a hundred shoppers stays below it, and it costs a tenth of a core
            envvar="SHOP_RATE_LIMIT",
            show_default=True,
            show_envvar=True,
            help="The rate limit per signed-in user, or per IP address for anonymous requests. 0: no limit. Each "
            "worker process counts separately.",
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
            "--key", default="", metavar="FILE", help="The private key of --certificate, if it is not beside it."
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


def allowance(service: str, customer_kib: int) -> Allowance | None:
    return Allowance(service, customer_kib) if customer_kib else None


def serve(
    service: str, build: BuildApp, *, access_log: bool, requests_per_minute: int, workers: int, **more: Any
) -> None:
    """Run a service until a signal. `more` are fields of `Serving`."""
    from services.shared.http.limits import Limit
    from services.shared.serving.processes import run_workers
    from services.shared.telemetry.logs import AccessLog, configure_logs

    configure_logs(service)
    log = AccessLog(service) if access_log else None
    limit = Limit(service, requests_per_minute) if requests_per_minute else None
    more["trusted_proxies"] += tuple(os.environ.get("SHOP_TRUSTED_PROXIES", "").split())
    serving = Serving(access_log=log, limit=limit, **more)
    if workers > 1:
        sys.exit(run_workers(workers, serving))
    run_service(service, build, serving)
