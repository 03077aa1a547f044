"""`make run`: a Procfile runner that shows only the scenario's output, and stops the stores last."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click
from honcho.environ import parse_procfile

from demo.launch import claim_data_directory, stores_option
from services.admin.supervisor import supervise


@click.command()
@stores_option
def run(stores: int) -> None:
    """Run the Procfile until Ctrl-C, or until a process exits."""
    claim_data_directory(stores)  # before writing logs into it
    click.echo("Starting the demo. Data is in ./data and logs are in ./data/logs. Press Ctrl-C to stop.")
    processes = parse_procfile(Path("Procfile").read_text()).processes
    if code := supervise(processes, os.environ | {"STORES": str(stores)}, foreground="demo"):
        sys.exit(code)
    command = "make run" if stores == 1 else f"make run STORES={stores}"
    click.echo(f"\nStopped. `{command}` continues with the same data. `rm -r data` deletes it.")
