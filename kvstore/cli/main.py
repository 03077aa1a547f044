"""The entry point of the `kvstore` command: command loading, error reporting and exit codes.

The exit codes listed in `EPILOG` are stable, so scripts can rely on them. Results go to standard output; errors, advice
and progress go to standard error.

Imports take most of a short command's time, so the top of this module imports only what `kvstore --help` needs.
"""

from __future__ import annotations

import gc
import importlib.util
import io
import os
import sys
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, NoReturn, cast

import click

from kvstore import __version__
from kvstore.cli.shared import GC_THRESHOLDS
from kvstore.cli.shared.output import (
    INTERNAL,
    INTERRUPTED,
    OUTCOME_UNKNOWN,
    REFUSED,
    STARTUP,
    UNAVAILABLE,
    OutputLost,
    check_output,
    echo,
)
from kvstore.protocol.errors import InternalError, KvError, OutcomeUnknown, Refused, StartupError, Unavailable
from kvstore.system.installed import missing_dependency_error
from kvstore.system.shortage import is_io_error

if TYPE_CHECKING:
    from importlib.abc import InspectLoader

EPILOG = """Run `kvstore COMMAND --help` for examples.

\b
Exit codes:
  0    done
  1    refused: nothing changed, and the same command would fail again
  2    usage error
  3    unavailable: nothing changed; try again later
  4    outcome unknown, or partly done: the change may have taken effect; check before you retry
  5    a node refused to start, or a package is missing
  6    no such key, dead letter or index
  7    done, but the output could not be written
  70   a bug in kvstore
  130  interrupted"""

# The module and function of each command.
COMMANDS = {
    "serve": ("nodes.commands", "serve"),
    "join": ("nodes.commands", "join"),
    "dev": ("nodes.commands", "dev"),
    "status": ("cluster", "status"),
    "health": ("cluster", "health"),
    "leave": ("cluster", "leave"),
    "transfer-leader": ("cluster", "transfer_leader"),
    "member": ("cluster", "member"),
    "get": ("data.records", "get"),
    "put": ("data.records", "put"),
    "add": ("data.records", "add"),
    "del": ("data.records", "delete"),
    "range": ("data.records", "range_"),
    "txn": ("data.records", "txn"),
    "export": ("data.exporting", "export"),
    "import": ("data.importing", "import_"),
    "index": ("data.indexes", "group"),
    "watch": ("data.history", "watch"),
    "compact": ("data.history", "compact"),
    "lease": ("data.leases", "group"),
    "lock": ("data.locks", "lock"),
    "queue": ("data.queues", "group"),
    "certs": ("certs.commands", "certs"),
    "access": ("access", "group"),
    "redis": ("redis", "redis"),
    "console": ("console", "console"),
    "bench": ("bench", "bench"),
    "docs": ("docs", "docs"),
    "backup": ("backup", "backup"),
    "restore": ("backup", "restore"),
    "verify": ("backup", "verify"),
    "inspect": ("backup", "inspect"),
    "recover": ("backup", "recover"),
}


class LazyGroup(click.Group):
    """Imports only the module of the command that runs, so that `get` does not pay for the imports of `serve`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        from kvstore.cli.shared.options import require_utf8

        module, function = COMMANDS[cmd_name]
        try:
            return require_utf8(getattr(importlib.import_module(f"kvstore.cli.{module}"), function))
        except ModuleNotFoundError as error:
            return _placeholder_command(cmd_name, error)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        stubs = [click.Command(name, help=_read_docstring(*location)) for name, location in COMMANDS.items()]
        click.Group(commands=stubs).format_commands(ctx, formatter)


def _read_docstring(module: str, function: str) -> str | None:
    """Return the docstring of a command's function from its module's compiled code, without running any imports."""
    name = f"kvstore.cli.{module}"
    spec = importlib.util.find_spec(name)
    assert spec is not None
    module_code = cast("InspectLoader", spec.loader).get_code(name)
    assert module_code is not None
    (code,) = (item for item in module_code.co_consts if isinstance(item, CodeType) and item.co_name == function)
    return FunctionType(code, {}).__doc__


def _placeholder_command(name: str, import_error: ModuleNotFoundError) -> click.Command:
    """Return a command that only reports the missing package, so that shell completion can still list it."""
    error = missing_dependency_error(import_error)
    if error is None:
        raise import_error

    def fail(arguments: tuple[str, ...]) -> None:
        raise error

    return click.Command(
        name,
        callback=fail,
        params=[click.Argument(["arguments"], nargs=-1, type=click.UNPROCESSED)],
        context_settings={"ignore_unknown_options": True},
        add_help_option=False,
        short_help="Requires extra packages. Run it for instructions.",
    )


def _show_version(context: click.Context, _option: click.Parameter, value: bool) -> None:
    if value and not context.resilient_parsing:
        echo(f"kvstore {__version__}")
        context.exit()


# There is no -h alias, because a script might pass "-h" as a value.
@click.group(cls=LazyGroup, epilog=EPILOG, context_settings={"max_content_width": 100})
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_show_version,
    help="Show the version and exit.",
)
def cli() -> None:
    """A replicated, transactional key-value store.

    \b
    Start a cluster on this machine:
      kvstore dev --data-dir data

    \b
    Use it from another terminal:
      kvstore put greeting hello
      kvstore get greeting

    \b
    Use a cluster on other machines:
      export KVSTORE_URL=10.0.0.1:7421,10.0.0.2:7421,10.0.0.3:7421
      kvstore status
    """


def exit_code(error: KvError) -> int:
    if isinstance(error, Refused):
        return REFUSED
    if isinstance(error, Unavailable) or (isinstance(error, StartupError) and is_io_error(error.message)):
        return UNAVAILABLE
    if isinstance(error, OutcomeUnknown):
        return OUTCOME_UNKNOWN
    return STARTUP if isinstance(error, StartupError) else INTERNAL


def show_error(error: KvError) -> None:
    from kvstore.cli.shared.advice import advice_for

    location = f" (operation {'.'.join(map(str, error.operation))})" if error.operation else ""
    echo(f" [{error.code}]{location}: {error.message}", prefix=click.style("error", fg="red", bold=True), err=True)
    if advice := advice_for(error):
        echo(advice, err=True)


def _show_click_error(error: click.ClickException) -> None:
    """Print a click error, escaped because it may contain user input."""
    text = io.StringIO()
    error.show(text)
    echo(text.getvalue().rstrip("\n"), err=True, keep="\n")


def run(arguments: list[str] | None = None) -> int:
    code = _run(arguments)
    try:
        check_output()
    except OutputLost as error:
        _show_click_error(error)
        return code or error.exit_code
    return code


def _run(arguments: list[str] | None) -> int:
    try:
        result = cli.main(args=arguments, prog_name="kvstore", standalone_mode=False)
    except KvError as error:
        show_error(error)
        return exit_code(error)
    except click.ClickException as error:
        _show_click_error(error)
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        return INTERRUPTED
    except OSError as error:  # a file or stream specified by the user is unusable
        _show_click_error(click.ClickException(str(error)))
        return REFUSED
    except Exception as error:
        dependency_error = missing_dependency_error(error) if isinstance(error, ModuleNotFoundError) else None
        if dependency_error is not None:
            show_error(dependency_error)
            return exit_code(dependency_error)
        import traceback

        traceback.print_exc()
        show_error(InternalError("the command failed because of a bug; the traceback is above"))
        return INTERNAL
    return result if isinstance(result, int) else 0


def main() -> NoReturn:
    # Python sets closed streams (`>&-`) to None. Open /dev/null instead, in the wrong mode for stdin and stdout so that
    # using them still fails.
    for name, mode, flags in (("stdin", "r", os.O_WRONLY), ("stdout", "w", os.O_RDONLY), ("stderr", "w", os.O_WRONLY)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, flags), mode))
    if isinstance(getattr(sys.stdout, "buffer", None), io.RawIOBase):
        # With PYTHONUNBUFFERED, Python would drop the rest of a partial write without an error.
        sys.stdout = os.fdopen(sys.stdout.fileno(), "w", buffering=1, encoding=sys.stdout.encoding, closefd=False)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # the locale may not be able to encode every character
    gc.set_threshold(*GC_THRESHOLDS)
    code = run()
    gc.freeze()  # skip the full garbage collection at exit
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:  # already reflected in the exit code; stop Python from retrying and exiting with 120
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    sys.exit(code)


if __name__ == "__main__":
    main()
