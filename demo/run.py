"""`kvstore-shop demo`: a Procfile runner that shows only the scenario's output, and stops the stores last."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path
from typing import Final

import click
from honcho.environ import parse_procfile

from demo.launch import claim_data_directory
from services.admin.supervisor import exit_if_ports_in_use, supervise

_PORT_OPTION: Final = re.compile(r"(?:-port |--listen 127\.0\.0\.1:)(\d+)")


def find_procfile() -> Path:
    """Return the Procfile, which is inside this package in a wheel, and next to it in a checkout."""
    packaged = Path(__file__).with_name("Procfile")
    return packaged if packaged.exists() else packaged.parents[1] / "Procfile"


def run_procfile(procfile: Path, stores: int) -> None:
    """Run the processes until Ctrl-C, or until one of them exits."""
    claim_data_directory(stores)  # before writing logs into it
    processes = parse_procfile(procfile.read_text(encoding="utf-8")).processes
    active = [command for command in processes.values() if stores == 2 or "--if-two-stores" not in command]
    exit_if_ports_in_use(map(int, _PORT_OPTION.findall(" ".join(active))))
    click.echo("Starting the demo. Data is in ./data and logs are in ./data/logs. Press Ctrl-C to stop.")
    # Use this Python even if it is not on the PATH, and never import the user's files from the working directory.
    launcher = f"{shlex.quote(sys.executable)} -m demo.launch"
    variables = os.environ | {"STORES": str(stores), "PYTHONSAFEPATH": "1"}
    commands = {name: command.replace("python -m demo.launch", launcher) for name, command in processes.items()}
    if code := supervise(commands, variables, foreground="demo"):
        sys.exit(code)
    click.echo("\nStopped. The same command continues with the same data. `rm -r data` deletes it.")
