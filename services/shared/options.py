"""Validation for all command-line options of the shop, and the output of a command's result."""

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

_NUMBER_MAX: Final = 2**63 - 1  # the largest number that the store and its records can hold


def check_options(command: click.Command) -> None:
    """Let all options of a command refuse the values that no option can use, whatever its type allows."""
    for param in command.params:
        param.callback = partial(_checked, param.callback)


def _checked(following: Callable[..., Any] | None, ctx: click.Context, param: click.Parameter, given: Any) -> Any:
    for value in given if isinstance(given, tuple) else (given,):
        if why := _why_unusable(value, is_url=param.opts[0].endswith("-url")):
            raise click.BadParameter(why)  # it does not repeat the value, which may have a secret
    return given if following is None else following(ctx, param, given)


def _why_unusable(value: object, *, is_url: bool) -> str:
    if isinstance(value, float) and math.isnan(value):
        return "this is not a number"
    if isinstance(value, (int, float)) and abs(value) > _NUMBER_MAX:
        return f"a number is at most {_NUMBER_MAX}"
    if isinstance(value, (str, PurePath)) and not _is_utf8(str(value)):
        return "this text is not UTF-8"
    if is_url and value and not _is_url(str(value)):
        return "write it as http://HOST:PORT or https://HOST:PORT"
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


def print_done(text: str) -> None:
    """Print the result of a change. If standard output fails, print it to standard error: the change is made all the
    same, and the exit code must not say otherwise."""
    try:
        click.echo(text)
    except OSError as error:
        drop_output()
        click.echo(f"{text}\nThis is done, but standard output cannot be written: {error}", err=True)


def drop_output() -> None:
    """Drop what standard output could not write. Otherwise Python tries again at its end, and exits with 120."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
