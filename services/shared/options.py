"""Option validation and output helpers for the shop's commands."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import PurePath
from typing import Any, Final
from urllib.parse import urlsplit

import click

_NUMBER_MAX: Final = 2**63 - 1  # the largest integer that the store can hold
CALLER_DIRECTORY: Final = "services.caller_directory"  # context key: the working directory before `--shop` changed it


class CallerPath(click.Path):
    """A path that is relative to the directory in which the command was started, even with `--shop`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        directory = ctx.meta.get(CALLER_DIRECTORY, "") if ctx else ""
        return super().convert(os.path.join(directory, value), param, ctx)


def check_options(command: click.Command) -> None:
    """Add basic sanity checks to all of a command's parameters, on top of their type checks."""
    for param in command.params:
        param.callback = partial(_validate, param.callback)


def _validate(callback: Callable[..., Any] | None, ctx: click.Context, param: click.Parameter, values: Any) -> Any:
    for value in values if isinstance(values, tuple) else (values,):
        if error := _validation_error(value, is_url=param.opts[0].endswith("-url")):
            raise click.BadParameter(error)  # omit the value, which may contain a secret
    return values if callback is None else callback(ctx, param, values)


def _validation_error(value: object, *, is_url: bool) -> str:
    if isinstance(value, float) and math.isnan(value):
        return "must be a number"
    if isinstance(value, (int, float)) and abs(value) > _NUMBER_MAX:
        return f"must be at most {_NUMBER_MAX}"
    if isinstance(value, (str, PurePath)) and not _is_utf8(str(value)):
        return "not valid UTF-8"
    if is_url and value and not _is_url(str(value)):
        return "expected http://HOST:PORT or https://HOST:PORT"
    return ""


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _is_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return url.scheme in ("http", "https") and bool((url.hostname or "").encode("idna")) and url.port != 0
    except ValueError:
        return False


def print_result(text: str) -> None:
    """Print the result of a completed change, falling back to stderr so that the exit code still reports success."""
    try:
        click.echo(text)
    except OSError as error:
        drop_output()
        click.echo(f"{text}\nThe command succeeded, but standard output cannot be written: {error}", err=True)


def drop_output() -> None:
    """Discard output that cannot be flushed. Otherwise Python retries at shutdown and exits with status 120."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
