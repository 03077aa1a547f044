"""The website that `make docs` builds from the Markdown pages of this repository and the docstrings of `kvstore`.

Sphinx reads this file. Each page stays where it is, so that its links also work on a code host.
"""

from __future__ import annotations

import gc
import re
from typing import Any

import kvstore

gc.set_threshold(500_000)  # the trees of the pages are many objects that live until the end

project = html_title = "kvstore"
extensions = ["myst_parser", "sphinx.ext.autodoc"]

# The pages, in the order of the sidebar. The build fails if a page is missing here.
root_doc = "README"
NAVIGATION = {
    "Use it": {
        "docs/store/guide": "Guide",
        "examples/README": "Examples",
        "docs/store/redis": "Redis programs",
        "docs/store/protocol": "Other languages",
        "docs/store/consistency": "How fresh a read is",
        "docs/operate/deploy": "Deploy",
        "docs/operate/operations": "Operations",
        "docs/store/console": "The console",
        "docs/operate/backups": "Backups to the second",
        "docs/store/performance": "Performance",
        "docs/operate/scale": "Scale",
        "docs/operate/security": "Security",
        "docs/operate/certificates": "Certificates",
        "docs/operate/access-keys": "Access keys",
        "docs/site/reference": "Reference",
        "CHANGELOG": "Changelog",
    },
    "The shop": {
        "docs/shop/start": "Your own shop",
        "docs/shop/pages": "In the browser",
        "docs/shop/import": "Import and export",
        "docs/shop/services": "Services",
        "docs/shop/search": "Search and lists of products",
        "docs/shop/prices": "Tax, shipping and coupons",
        "docs/shop/invoices": "Invoices",
        "docs/shop/emails": "Mails",
        "docs/shop/store-credit": "Store credit",
        "docs/shop/payments": "Payment providers",
        "docs/shop/stripe": "Stripe",
        "docs/site/providers": "Their interface",
        "docs/shop/events": "Events",
        "docs/operate/traces": "Traces",
        "docs/shop/users": "The user service",
        "docs/shop/orders": "The order service",
    },
    "Work on it": {
        "CONTRIBUTING": "Contributing",
        "docs/architecture": "Architecture",
        "docs/develop/raft": "Consensus",
        "docs/develop/testing": "Testing",
        "docs/verified": "Results of the campaigns",
        "docs/develop/simulation": "The simulation",
        "docs/develop/mutants": "Mutants",
        "docs/develop/old-bugs": "Old bugs",
        "bench/README": "Benchmarks",
    },
}
include_patterns = ["*.md", "*/*.md", "docs/*/*.md"]
exclude_patterns = [".*", "build", "data"]

myst_heading_anchors = 4  # for links such as `README.md#its-limits`
highlight_language = "text"
toc_object_entries_show_parents = "hide"
autodoc_member_order = "bysource"
autodoc_default_options = {"members": True}

html_theme = "furo"
html_copy_source = False
html_static_path = ["wide.css"]
html_css_files = ["wide.css"]
html_extra_path = ["index.html"]


def add_navigation(_app: Any, page: str, text: list[str]) -> None:
    """Add the table of contents to the start page. It is not in the file, because a code host would show it as text."""
    if page == root_doc:
        for caption, pages in NAVIGATION.items():
            lines = "\n".join(f"{title} </{name}>" for name, title in pages.items())
            text[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n{lines}\n```\n"


def translate_docstring(_app: Any, _kind: str, _name: str, _of: Any, _options: Any, lines: list[str]) -> None:
    """Translate a docstring from Markdown to reStructuredText, which Sphinx expects. They differ in indented code, in
    lists, and in names in backticks. A public name becomes a link."""
    parts = re.split(r"((?:^ {4}.*\n+)+)", "\n".join(lines) + "\n", flags=re.MULTILINE)
    for at, part in enumerate(parts):
        if at % 2:
            parts[at] = f".. code-block:: python\n\n{part}\n"
        else:
            apart = re.sub(r"^(\S.*)\n(?=(?:-|\d+\.) )", _with_blank_line, part, flags=re.MULTILINE)
            parts[at] = re.sub(r"`([^`]+)`", _quoted, apart)
    lines[:] = "".join(parts).split("\n")


def _with_blank_line(line: re.Match[str]) -> str:
    """Separate a list from the text before it."""
    return line[0] if re.match(r"(?:-|\d+\.) ", line[1]) else f"{line[0]}\n"


def _quoted(found: re.Match[str]) -> str:
    name = found[1].removeprefix("kvstore.")
    return f":py:obj:`{name} <kvstore.{name}>`" if name.split(".")[0] in kvstore.__all__ else f"``{found[1]}``"


def hide_signature(_app: Any, kind: str, _name: str, of: Any, *_more: Any) -> tuple[str, str] | None:
    """Show no arguments of classes that a program never makes by itself, such as `Client`, or a protocol."""
    if kind == "class" and (of.__module__.startswith("kvstore.client.") or getattr(of, "_is_protocol", False)):
        return "", ""
    return None


def setup(app: Any) -> None:
    app.connect("source-read", add_navigation)
    app.connect("autodoc-process-docstring", translate_docstring)
    app.connect("autodoc-process-signature", hide_signature)
