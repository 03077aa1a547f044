"""The generated parts of pages. Each is between two marks: `<!-- states: begin -->` and `<!-- states: end -->`."""

from __future__ import annotations

from collections.abc import Callable, Mapping


def filled(page: str, parts: Mapping[str, Callable[[], str]]) -> str:
    """Return the page with new generated parts. Raises `ValueError` if it has no marks for one."""
    for name, part in parts.items():
        begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
        before, found, rest = page.partition(begin)
        _, closed, after = rest.partition(end)
        if not found or not closed:
            raise ValueError(f"the page has no marks for {name}: {begin.strip()} … {end}")
        page = f"{before}{begin}\n{part()}\n\n{end}{after}"
    return page
