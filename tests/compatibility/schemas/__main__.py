"""List the schemas of a new release: `python -m tests.compatibility.schemas`. See CONTRIBUTING.md."""

from __future__ import annotations

import click

import kvstore
from tests.compatibility.schemas.discovery import discover
from tests.compatibility.schemas.listing import LAST_RELEASE, read_last_release, write_last_release
from tests.support.imports import relative_path


@click.command()
@click.option("--replace", is_flag=True, help="Replace the listing of this version, which must be unreleased.")
def main(replace: bool) -> None:
    """Record the current schemas as those that the next release must stay compatible with."""
    version = kvstore.__version__
    if not replace and read_last_release()[0] == version:
        raise click.ClickException(f"{version} is already listed. If this version is unreleased, pass --replace")
    write_last_release(version, discover().listing)
    click.echo(f"Wrote {relative_path(LAST_RELEASE)}. Now empty GATED and HARMLESS in declared.py")


if __name__ == "__main__":
    main()
