"""Writes the pages of docs/reference/ for `make docs`.

The pages are committed, so their text must not depend on the machine, the Python version or the release.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from docs.site import protocol_tables, python_api, redis_tables, shop_tables

_NOTICE: Final = "<!-- Generated from the code by `make docs`. Do not edit. -->"

# Each function yields the Markdown blocks of its page.
_PAGES: Final = {
    "audit-checks.md": shop_tables.audit_checks_page,
    "endpoints.md": shop_tables.endpoints_page,
    "errors.md": shop_tables.errors_page,
    "options.md": shop_tables.options_page,
    "order-states.md": shop_tables.order_states_page,
    "protocol.md": protocol_tables.page,
    "providers.md": python_api.provider_page,
    "python.md": python_api.client_page,
    "redis.md": redis_tables.page,
    "sql-tables.md": shop_tables.sql_tables_page,
}


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
def main(directory: Path) -> None:
    """Write the reference pages into DIRECTORY."""
    directory.mkdir(exist_ok=True)
    for name, page in _PAGES.items():
        (directory / name).write_text("\n\n".join([_NOTICE, *page()]) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
