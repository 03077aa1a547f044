"""Shared options and parameter types."""

from __future__ import annotations

import asyncio
import functools
import os
import re
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

import click
from click.core import ParameterSource

from kvstore.client.checks.arguments import TIMEOUT_MAX_S
from kvstore.client.transport.url import URL_VARIABLES, parse_cluster
from kvstore.protocol import defaults
from kvstore.protocol.errors import Refused, StartupError
from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.system.files.paths import absolute_path

if TYPE_CHECKING:
    from kvstore.client.client import Client

T = TypeVar("T")
C = TypeVar("C", bound="Client")
F = TypeVar("F", bound=Callable[..., Any])

REDIS_ADDRESS = "127.0.0.1:6379"

# The type for keys and prefixes, which need not be valid UTF-8.
BYTES = click.UNPROCESSED

_NEGATIVE_NUMBER = re.compile(r"-\.?[0-9][0-9._,eE+-]*")


class DataCommand(click.Command):
    """A command whose arguments are arbitrary data, and may therefore start with a dash.

    - A negative number is always an argument.
    - With `dashes_after=1`, the word after the first argument is an argument, unless it is a known long option.
      It may be `-` for standard input, except after `--`, where a script could mean either that or the text.
    - With `rest_after=2`, all words after the second argument are arguments, as with `sudo` or `timeout`.

    Other unknown options are rejected, as is `--help` after an argument, because a script would mistake its exit code
    for success.
    """

    def __init__(self, *args: Any, dashes_after: int = 0, rest_after: int = 0, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._dashes_after = dashes_after
        self._rest_after = rest_after

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        known_options = {
            name: option for option in self.get_params(ctx) for name in option.opts if name.startswith("-")
        }
        options: list[str] = []
        data: list[str] = []
        rest = deque(args)
        while rest:
            if self._rest_after and len(data) == self._rest_after:
                break
            arg = rest.popleft()
            allows_dash = bool(data) and len(data) == self._dashes_after
            if arg == "--" and (rest or not allows_dash):
                break
            name = arg.partition("=")[0] if arg.startswith("--") else arg[:2]
            is_data = allows_dash and not (arg.startswith("--") and name in known_options)
            if len(arg) < 2 or arg[0] != "-" or _NEGATIVE_NUMBER.fullmatch(arg) or is_data:
                data.append(arg)
                continue
            if data and arg in ctx.help_option_names:
                raise click.UsageError(
                    f"{arg} is ambiguous after an argument, so nothing was done. To pass it literally, put -- before "
                    f"the first argument. For help, run: {ctx.command_path} {arg}",
                    ctx,
                )
            options.append(arg)
            option = known_options.get(name)
            takes_value = isinstance(option, click.Option) and not option.is_flag and not option.count
            if takes_value and arg == name:
                if not rest:
                    advice = "; to pass it literally, put -- before the first argument" if data else ""
                    raise click.BadOptionUsage(arg, f"Option {arg} requires a value{advice}.", ctx)
                options.append(rest.popleft())
        if self._dashes_after and len(data) <= self._dashes_after and [*data, *rest][self._dashes_after :] == ["-"]:
            raise click.UsageError(
                "the value - is ambiguous after --, so nothing was done. To read standard input, omit the value and "
                f'put --stdin before --. To store any text: printf %s "$VALUE" | {ctx.command_path} --stdin -- "$KEY"',
                ctx,
            )
        return super().parse_args(ctx, [*options, "--", *data, *rest])


class Size(click.ParamType[int]):
    """A size such as 500000, 64MiB or 16GiB, converted to bytes."""

    name = "size"
    _UNITS: ClassVar = {"": 1, "b": 1, "kib": 1024, "mib": 1024**2, "gib": 1024**3, "tib": 1024**4}

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        match = re.fullmatch(r"([0-9]{1,18})\s*([A-Za-z]*)", value.strip())
        if match is None or match[2].lower() not in self._UNITS:
            self.fail(
                f"{value!r} is not a size; use a number of bytes, or a number with KiB, MiB, GiB or TiB", param, ctx
            )
        return int(match[1]) * self._UNITS[match[2].lower()]


class Number(click.ParamType[float]):
    """A number with optional inclusive bounds."""

    name = "number"
    _parse: Callable[[Any], float] = float

    def __init__(self, minimum: float | None = None, maximum: float | None = None) -> None:
        self._minimum = minimum
        self._maximum = maximum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            number = self._parse(value)
        except ValueError:
            self.fail(f"{value!r} is not a valid {self.name}", param, ctx)
        if self._minimum is not None and not number >= self._minimum:  # negated in order to reject NaN
            self.fail(f"{number} is too small; the minimum is {self._minimum}", param, ctx)
        if self._maximum is not None and number > self._maximum:
            self.fail(f"{number} is too large; the maximum is {self._maximum}", param, ctx)
        return number


class Integer(Number):
    """A bounded integer. By default it must fit in 64 bits, like every integer in a request."""

    name = "integer"
    _parse = int

    def __init__(self, minimum: int = INT64_MIN, maximum: int = INT64_MAX) -> None:
        super().__init__(minimum, maximum)


class AbsolutePath(click.Path):
    """A path, made absolute so that it survives a change of working directory.

    "-" means a standard stream if `allow_dash` is set, and is otherwise rejected as a likely mistake.
    """

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> str:
        if value == "-":
            if not self.allow_dash:
                self.fail("standard input and output are not supported here; for a file named '-', use ./-", param, ctx)
            return "-"
        try:
            path = absolute_path(value)
        except StartupError as error:
            self.fail(error.message, param, ctx)
        return os.fsdecode(super().convert(path, param, ctx))


class Text(click.ParamType[str]):
    """A string that must be valid UTF-8."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            str(value).encode()
        except UnicodeEncodeError:
            self.fail("the value is not UTF-8", param, ctx)  # omit the value, which may contain a secret
        return str(value)


class NodeName(Text):
    """The name of a node or an access key."""

    name = "name"


def require_utf8(command: click.Command) -> click.Command:
    """Apply `Text` to every plain string parameter of a command and its subcommands, and return the command.

    The arguments of a `DataCommand` are exempt, because keys and values may contain any bytes.
    """
    for param in command.params:
        if param.type is click.STRING and not (isinstance(command, DataCommand) and isinstance(param, click.Argument)):
            param.type = Text()
    for subcommand in command.commands.values() if isinstance(command, click.Group) else ():
        require_utf8(subcommand)
    return command


class Connection:
    def __init__(self, endpoints: str, timeout_s: float) -> None:
        self.endpoints = endpoints
        self.timeout_s = timeout_s

    def client(self) -> Client:
        """Return an asyncio client. `kvstore.connect` would also load the blocking client and the embedded store."""
        from kvstore.client.client import Client

        return self.client_of_class(Client)

    def client_of_class(self, client_class: type[C]) -> C:
        from kvstore.client.transport.tls import create_client_tls

        try:
            cluster = parse_cluster(self.endpoints)
            return client_class(
                cluster.addresses,
                timeout_s=self.timeout_s,
                cluster_file=cluster.cluster_file,
                credentials=cluster.credentials,
                tls=create_client_tls(cluster),
            )
        except ValueError as error:
            raise click.UsageError(f"--endpoints: {error}") from None

    def call(self, func: Callable[[Client], Awaitable[T]]) -> T:
        """Run `func` with a new client on a new event loop, then close the client."""

        async def with_client() -> T:
            async with self.client() as client:
                return await func(client)

        return asyncio.run(with_client())


endpoints_option = click.option(
    "--endpoints",
    envvar=URL_VARIABLES,
    default=f"127.0.0.1:{defaults.CLIENT_PORT}",
    show_default=True,
    show_envvar=True,
    metavar="HOST:PORT,…",
    help="The client addresses of the cluster's nodes. One reachable node is enough.",
)


def dev_option(command: F) -> F:
    """Add --dev, which replaces the command's `endpoints`."""

    @click.option(
        "--dev",
        type=AbsolutePath(file_okay=False),
        metavar="DIR",
        help=f"Use the URL of the `kvstore dev` in this directory, with its admin key, instead of {URL_VARIABLES[0]}.",
    )
    @functools.wraps(command)
    def with_dev(*args: Any, endpoints: str, dev: str | None, **kwargs: Any) -> Any:
        if dev is None:
            return command(*args, endpoints=endpoints, **kwargs)
        from kvstore.cli.shared.dev_cluster import read_dev_cluster  # `kvstore get` should start quickly

        if is_given("endpoints"):
            raise click.UsageError("pass either --dev or --endpoints, not both")
        try:
            return command(*args, endpoints=read_dev_cluster(Path(dev)).url, **kwargs)
        except Refused as error:
            if error.code != "unauthenticated":
                raise
            advice = "Restart `kvstore dev` with a valid --admin-key, or omit --dev"
            raise Refused(f"{error.message}. {advice}", code=error.code) from None

    return with_dev  # type: ignore[return-value]


def is_given(parameter: str) -> bool:
    """Return whether a parameter of the current command was given on the command line."""
    return click.get_current_context().get_parameter_source(parameter) is ParameterSource.COMMANDLINE


def dev_directory() -> Path | None:
    """Return the value of the current command's --dev, if it was given."""
    return Path(click.get_current_context().params["dev"]) if is_given("dev") else None


def connection_options(command: F) -> F:
    """Add --endpoints, --dev and --timeout, and pass them to the command as `connection`."""

    @endpoints_option
    @dev_option
    @click.option(
        "--timeout",
        type=Number(0.001, int(TIMEOUT_MAX_S)),
        default=f"{defaults.TIMEOUT_S:g}",
        show_default=True,
        metavar="SECONDS",
        help="Give up after this many seconds.",
    )
    @functools.wraps(command)
    def with_connection(*args: Any, endpoints: str, timeout: float, **kwargs: Any) -> Any:
        return command(*args, connection=Connection(endpoints, timeout), **kwargs)

    return with_connection  # type: ignore[return-value]


def output_option(command: F) -> F:
    return click.option(
        "--output",
        "-o",
        type=click.Choice(["table", "json"]),
        default="table",
        show_default=True,
        help="Print human-readable text or JSON.",
    )(command)


def encoding_option(command: F) -> F:
    return click.option(
        "--encoding",
        type=click.Choice(["utf8", "hex", "base64"]),
        default="utf8",
        show_default=True,
        help="The encoding of keys and values in arguments and output. With utf8, a key may also be a tuple, as in "
        '("user", 1), or bytes, as in b"\\xff". Other bytes in values are printed as \\xff, and as base64 in JSON.',
    )(command)
