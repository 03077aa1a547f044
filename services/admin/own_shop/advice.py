"""Formats commands for the owner in the form that they use: `kvstore-shop`, `make` or `deploy/server.sh`."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from datetime import datetime
from pathlib import Path
from typing import Final, Literal

from services.admin.own_shop.layout import DEFAULT_DIR, SERVER_DIR

_MAKE_VARIABLES: Final = {"from": "RESTORE"}  # the others are the option's name in capitals


def _is_run_by_make() -> bool:
    return "SHOP_RUN_BY_MAKE" in os.environ  # set by the Makefile


def _program() -> list[str]:
    """Return the shortest command that runs this installation's `kvstore-shop`."""
    script = Path(sys.executable).with_name("kvstore-shop")
    if not script.exists():
        return [sys.executable, "-m", "services"]
    on_path = shutil.which(script.name)
    return [script.name if on_path and script.samefile(on_path) else str(script)]


def format_option(name: str, value: object = True) -> str:
    """Return an option such as `--only-copy`, or `ONLY_COPY=1` for make, quoted for a shell."""
    text = value.isoformat() if isinstance(value, datetime) else str(value)
    if _is_run_by_make():
        assignment = f"{_MAKE_VARIABLES.get(name, name.upper())}={1 if value is True else text}"
        return shlex.quote(assignment).replace("$", "$$")  # make expands a single $
    flag = f"--{name.replace('_', '-')}"
    return flag if value is True else shlex.join([flag, text])


def format_command(name: Literal["start", "restore"], shop_dir: Path, **options: object) -> str:
    """Return the command that starts or restores the shop in the absolute `shop_dir`. False options are omitted."""
    if shop_dir == SERVER_DIR:
        command = f"sudo deploy/server.sh {'install' if name == 'start' else name}"
    elif _is_run_by_make():
        command = "make shop"
    else:
        command = shlex.join([*_program(), name])
        if shop_dir != DEFAULT_DIR.resolve():
            options["directory"] = shop_dir
    return " ".join([command, *(format_option(option, value) for option, value in options.items() if value)])


def restore_command(shop_dir: Path, backups: Path, keys_file: Path, **options: object) -> str:
    """Return the command that restores a shop and starts it. `options` are those of `restore.py`."""
    restore = format_command("restore", shop_dir, **{"from": backups, "keys": keys_file}, **options)
    if shop_dir == SERVER_DIR:  # a server starts the shop by itself
        return restore
    return f"{restore} && {format_command('start', shop_dir, store_port=options.get('store_port'))}"
