"""The entry point of the `kvstore` command: command loading, error reporting and exit codes.

The exit codes listed in `EPILOG` are stable, so scripts can rely on them. Results go to standard output; errors, advice
and progress go to standard error.
"""

from __future__ import annotations

import gc
import importlib
import io
import os
import sys
import traceback
from typing import NoReturn

import click

from kvstore.cli.shared import GC_THRESHOLDS
from kvstore.cli.shared.options import require_utf8
from kvstore.cli.shared.text import (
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
from kvstore.client.transport.url import URL_VARIABLES
from kvstore.protocol.errors import InternalError, KvError, OutcomeUnknown, Refused, StartupError, Unavailable
from kvstore.system.installed import missing_dependency_error, version
from kvstore.system.shortage import is_io_error

EPILOG = """Run `kvstore COMMAND --help` for examples.

\b
Exit codes:
  0    done
  1    refused: nothing changed, and the same command would fail again
  2    usage error
  3    unavailable: nothing changed; try again later
  4    outcome unknown: the change may have taken effect; check before you retry
  5    a node refused to start, or a package is missing
  6    no such key, dead letter or index
  7    done, but the output could not be written
  70   a bug in kvstore
  130  interrupted"""

# Errors whose code is not listed here get the advice for their class.
_ADVICE_BY_CODE = {
    "storage_failed": "",  # its message already includes advice
    "lock_held": "The command did not run. Try again later, or wait longer with --wait SECONDS. Without --wait, it "
    "waits until the lock is free.",
    "lock_lost": "If the command had started, it was terminated. Check what it did before running it again.",
    "transfer_failed": "Nothing changed. Check the nodes with `kvstore status`, then try again or choose another node.",
    "unauthenticated": f"Nothing changed. Check the access key in {URL_VARIABLES[0]}: see `kvstore access --help`.",
    "access_denied": "Nothing changed. An admin can grant access with `kvstore access change`. It replaces all of "
    "the key's permissions, so list the existing ones too.",
    "upgrade_pending": "Nothing changed. `kvstore status` shows unreachable members and, with --output json, each "
    "member's version.",
    "not_unique": "Change the value, or the other record. `kvstore index list` shows the fields of each index.",
    "record_mismatch": "`kvstore index list` shows the fields that the records of each indexed collection need.",
}
_ADVICE_BY_CLASS = {
    Unavailable: f"Nothing changed. Check that the nodes are running and listed in {URL_VARIABLES[0]} or --endpoints, "
    "or pass --dev DIR for a local cluster. `kvstore status` shows which ones respond. Then try again, or increase "
    "--timeout.",
    OutcomeUnknown: "The change may have taken effect. Check before you retry.",
    InternalError: "This is a bug in kvstore. Please report it, and include the node logs.",
}

MODULES = {
    "nodes.commands": ("serve", "join", "dev"),
    "cluster": ("status", "health", "leave", "transfer-leader", "member"),
    "data.records": ("get", "put", "add", "del", "range", "txn"),
    "data.exporting": ("export",),
    "data.importing": ("import",),
    "data.indexes": ("index",),
    "data.history": ("watch", "compact"),
    "data.leases": ("lease",),
    "data.locks": ("lock",),
    "data.queues": ("queue",),
    "certs.commands": ("certs",),
    "access": ("access",),
    "redis": ("redis",),
    "console": ("console",),
    "bench": ("bench",),
    "backup": ("backup", "restore", "verify", "inspect", "recover"),
}


class LazyGroup(click.Group):
    """Imports command modules on demand, so that `get` does not pay for the imports of `serve`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(name for names in MODULES.values() for name in names)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        for module, names in MODULES.items():
            if cmd_name in names:
                try:
                    commands: tuple[click.Command, ...] = importlib.import_module(f"kvstore.cli.{module}").COMMANDS
                except ModuleNotFoundError as error:
                    return _placeholder_command(cmd_name, error)
                return require_utf8(next(command for command in commands if command.name == cmd_name))
        return None


def _placeholder_command(name: str, import_error: ModuleNotFoundError) -> click.Command:
    """Return a command that only reports the missing package, so that `kvstore --help` can still list it."""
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
        echo(f"kvstore {version() or '(running from source, not installed)'}")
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
    location = f" (operation {'.'.join(map(str, error.operation))})" if error.operation else ""
    echo(f" [{error.code}]{location}: {error.message}", prefix=click.style("error", fg="red", bold=True), err=True)
    advice = _ADVICE_BY_CODE.get(error.code, _ADVICE_BY_CLASS.get(type(error)))
    if advice:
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
