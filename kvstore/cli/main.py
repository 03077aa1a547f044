"""The `kvstore` command: the group of all commands, the exit codes, and how errors are shown.

The exit codes are stable, so scripts can rely on them:

    0    done
    1    refused: nothing changed, and the same command would fail again
    2    wrong usage of this command
    3    unavailable: nothing changed, and the same command may succeed later (`status`, `health`: the cluster is)
    4    outcome unknown: the change may have taken effect, or a part of it; check before you retry
    5    cannot start: a node refused to start, or a package is not installed
    6    not found: `get` found no such key
    7    done, but the output could not be written
    70   a bug in kvstore
    130  interrupted

Results go to standard output. Errors, advice and progress go to standard error.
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
from kvstore.cli.shared.options import refuse_broken_text
from kvstore.cli.shared.text import (
    INTERNAL,
    INTERRUPTED,
    OUTCOME_UNKNOWN,
    REFUSED,
    STARTUP,
    UNAVAILABLE,
    OutputLost,
    check_output,
    say,
)
from kvstore.client.transport.url import VARIABLES
from kvstore.protocol.errors import InternalError, KvError, OutcomeUnknown, Refused, StartupError, Unavailable
from kvstore.system.installed import not_installed, version
from kvstore.system.shortage import is_io_error

EPILOG = """`kvstore COMMAND --help` shows examples of a command.

\b
Exit codes:
  0    done
  1    refused: nothing changed, and the same command would fail again
  2    wrong usage
  3    unavailable: nothing changed; try again later
  4    outcome unknown: the change may have taken effect; check before you retry
  5    a node refused to start, or a package is missing
  6    no such key
  7    done, but the output could not be written
  70   a bug in kvstore
  130  interrupted"""

# Advice for a code. Errors without an entry here get the advice of their family.
_ADVICE_BY_CODE = {
    "storage_failed": "",  # the message of this error gives advice already
    "lock_held": "The command did not run. Try again later, or wait longer with --wait SECONDS. Without --wait, it "
    "waits until the lock is free.",
    "lock_lost": "If the command ran, it was ended: see what it has done before you run it again.",
    "transfer_failed": "Nothing changed. `kvstore status` shows the nodes. Try again, or name another one.",
    "unauthenticated": f"Nothing changed. Put the URL of a valid access key into {VARIABLES[0]}: see `kvstore access "
    "--help`.",
    "access_denied": "Nothing changed. `kvstore access change` gives a key other rights. Name all that it needs, "
    "not only the new one. The command needs an admin key.",
    "upgrade_pending": "Nothing changed. `kvstore status` shows if a member cannot be reached. With --output json, "
    "it also shows the version of each.",
}
_ADVICE = {
    Unavailable: f"Nothing changed. Check that the nodes run, and that {VARIABLES[0]} or --endpoints names them. "
    "`kvstore status` shows those that respond. Then try again, or raise --timeout.",
    OutcomeUnknown: "The change may have taken effect. Look before you repeat it.",
    InternalError: "This is a bug in kvstore. Please report it, with the logs of the nodes.",
}

# The names of the commands in each module.
MODULES = {
    "nodes.commands": ("serve", "join", "dev"),
    "cluster": ("status", "health", "leave", "transfer-leader", "member"),
    "data.records": ("get", "put", "add", "del", "range", "txn"),
    "data.history": ("watch", "compact"),
    "data.leases": ("lease",),
    "data.locks": ("lock",),
    "certs.commands": ("certs",),
    "access": ("access",),
    "redis": ("redis",),
    "console": ("console",),
    "backup": ("backup", "restore", "verify", "inspect", "recover"),
}


class Commands(click.Group):
    """Imports a command's module when the command is called. So `get` does not wait for packages that only `serve`
    needs."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(name for names in MODULES.values() for name in names)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        for module, names in MODULES.items():
            if cmd_name in names:
                try:
                    commands: tuple[click.Command, ...] = importlib.import_module(f"kvstore.cli.{module}").COMMANDS
                except ModuleNotFoundError as missing:
                    return _without_package(cmd_name, missing)
                return refuse_broken_text(next(command for command in commands if command.name == cmd_name))
        return None


def _without_package(name: str, missing: ModuleNotFoundError) -> click.Command:
    """Return a command that says which package to install. So `kvstore --help` lists all commands on every machine."""
    error = not_installed(missing)
    if error is None:
        raise missing

    def refuse(arguments: tuple[str, ...]) -> None:
        raise error

    return click.Command(
        name,
        callback=refuse,
        params=[click.Argument(["arguments"], nargs=-1, type=click.UNPROCESSED)],
        context_settings={"ignore_unknown_options": True},
        add_help_option=False,
        short_help="Needs more packages. Run it to see how to install them.",
    )


def _show_version(context: click.Context, _option: click.Parameter, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        say(f"kvstore {version() or '(run from its source, not installed)'}")
        context.exit()


# Only --help shows help, because -h may be a value that a script passes.
@click.group(cls=Commands, epilog=EPILOG, context_settings={"max_content_width": 100})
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
    """Return the exit code for an error."""
    if isinstance(error, Refused):
        return REFUSED
    if isinstance(error, Unavailable) or (isinstance(error, StartupError) and is_io_error(error.message)):
        return UNAVAILABLE
    if isinstance(error, OutcomeUnknown):
        return OUTCOME_UNKNOWN
    return STARTUP if isinstance(error, StartupError) else INTERNAL


def show_error(error: KvError) -> None:
    """Print an error with its code to standard error, and what to do next."""
    where = f" (operation {'.'.join(map(str, error.operation))})" if error.operation else ""
    say(f" [{error.code}]{where}: {error.message}", head=click.style("error", fg="red", bold=True), err=True)
    advice = _ADVICE_BY_CODE.get(error.code, _ADVICE.get(type(error)))
    if advice:
        say(advice, err=True)


def _show_usage(error: click.ClickException) -> None:
    """Print an error of click. Its text may contain an argument, so it is escaped."""
    text = io.StringIO()
    error.show(text)
    say(text.getvalue().rstrip("\n"), err=True, keep="\n")


def run(arguments: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    code = _run(arguments)
    try:
        check_output()
    except OutputLost as lost:
        _show_usage(lost)
        return code or lost.exit_code
    return code


def _run(arguments: list[str] | None) -> int:
    try:
        result = cli.main(args=arguments, prog_name="kvstore", standalone_mode=False)
    except KvError as error:
        show_error(error)
        return exit_code(error)
    except click.ClickException as error:
        _show_usage(error)
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        return INTERRUPTED
    except OSError as error:  # a file or a stream that the user has named, and that the command cannot use
        _show_usage(click.ClickException(str(error)))
        return REFUSED
    except Exception as error:
        missing = not_installed(error) if isinstance(error, ModuleNotFoundError) else None
        if missing is not None:
            show_error(missing)
            return exit_code(missing)
        traceback.print_exc()
        show_error(InternalError("the command failed because of a bug; the traceback is above"))
        return INTERNAL
    return result if isinstance(result, int) else 0


def main() -> NoReturn:
    # If a stream is closed (`>&-`), Python has None for it. This stand-in fails at each use, as the closed one would.
    for name, mode, flags in (("stdin", "r", os.O_WRONLY), ("stdout", "w", os.O_RDONLY), ("stderr", "w", os.O_WRONLY)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, flags), mode))
    if isinstance(getattr(sys.stdout, "buffer", None), io.RawIOBase):
        # With PYTHONUNBUFFERED, Python would drop the rest of a partial write without an error.
        sys.stdout = os.fdopen(sys.stdout.fileno(), "w", buffering=1, encoding=sys.stdout.encoding, closefd=False)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # the locale may not know every character
    gc.set_threshold(*GC_THRESHOLDS)
    code = run()
    gc.freeze()  # otherwise Python would search all modules for garbage at its end
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:  # the exit code has told that. Python would try again, and then exit with 120
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    sys.exit(code)


if __name__ == "__main__":
    main()
