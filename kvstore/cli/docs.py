"""The `kvstore docs` command, which shows the manual of the installed version."""

from __future__ import annotations

from pathlib import Path

import click

from kvstore.cli.shared.output import echo


def find_pages() -> dict[str, Path]:
    """Return the file of each page by its name, such as "store/guide"."""
    root = Path(__file__).parents[2]
    if (root / "kvstore-manual").is_dir():  # a wheel installs it there, in the layout of the repository
        root /= "kvstore-manual"
    directory = root / "docs"
    pages = {path.relative_to(directory).with_suffix("").as_posix(): path for path in directory.rglob("*.md")}
    return pages | {"changelog": root / "CHANGELOG.md"}


@click.command()
@click.argument("page", required=False)
def docs(page: str | None) -> None:
    """Show a page of the manual, or list its pages.

    \b
      kvstore docs
      kvstore docs store/guide | less
    """
    pages = find_pages()
    if page is None:
        for name, path in sorted(pages.items()):
            title = path.read_text(encoding="utf-8").partition("# ")[2].partition("\n")[0]
            echo(f"{name:28}{title}")
        echo(f"\nThe files are Markdown, in {pages['README'].parent}", keep="\n")
        return
    # Links between pages are relative, as in ../operate/backups.md#restore, so the last part of a name is enough.
    wanted = page.partition("#")[0].removesuffix(".md").removeprefix("../").removeprefix("docs/")
    matches = sorted(name for name in pages if f"/{name}".lower().endswith(f"/{wanted}".lower()))
    if len(matches) != 1:
        advice = f"Choose {' or '.join(matches)}" if matches else "Run `kvstore docs` to list the pages"
        raise click.BadParameter(f"{page!r} does not name one page. {advice}.", param_hint="PAGE")
    echo(pages[matches[0]].read_text(encoding="utf-8").rstrip(), keep="\n\t")
