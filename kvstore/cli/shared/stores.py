"""The --data-dir option, with which a command opens an embedded store instead of connecting to a cluster."""

from __future__ import annotations

import os

import click

import kvstore
from kvstore.cli.shared.options import AbsolutePath, Connection, is_given
from kvstore.client.sync import DualClient

data_dir_option = click.option(
    "--data-dir",
    type=AbsolutePath(file_okay=False),
    metavar="DIR",
    help="Use the embedded store in this directory instead of a cluster. No other program may have it open.",
)


def is_store(directory: str) -> bool:
    return os.path.exists(os.path.join(directory, "META"))


def open_store(connection: Connection, data_dir: str | None) -> DualClient:
    """Return the client to open with `with`. A missing embedded store is then created."""
    if data_dir is None:
        return connection.client_of_class(DualClient)
    if is_given("endpoints") or is_given("dev"):
        raise click.UsageError("--data-dir cannot be used with --endpoints or --dev")
    return kvstore.open_embedded(data_dir, timeout_s=connection.timeout_s)
