"""Sphinx configuration for `make docs`, which builds a site from the Markdown pages.

Pages are built in place, so their links also work on a code host. The sidebar is generated from docs/README.md.
"""

from __future__ import annotations

import gc
import os
import re
from pathlib import Path
from typing import Any

from pygments.lexers.special import TextLexer

ROOT = Path(__file__).resolve().parents[2]

gc.set_threshold(500_000)  # document trees consist of many long-lived objects

project = html_title = "kvstore"
extensions = ["myst_parser"]

root_doc = "README"
include_patterns = ["*.md", "*/*.md", "docs/*/*.md"]
exclude_patterns = [".*", "build", "data"]

myst_heading_anchors = 4  # for links such as `guide.md#install`
highlight_language = "text"

html_theme = "furo"
html_copy_source = False
html_static_path = ["wide.css"]
html_css_files = ["wide.css"]
html_extra_path = ["index.html"]


def add_navigation(_app: Any, page: str, text: list[str]) -> None:
    """Append the table of contents to the root page at build time, because a code host would show it as raw text.

    Each section of docs/README.md becomes a group. The build fails if a page is not listed there.
    """
    if page != root_doc:
        return
    text[0] += "\n```{toctree}\n:hidden:\nAll pages </docs/README>\n```\n"
    for section in (ROOT / "docs/README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((\S+)\.md\)", section, re.MULTILINE)
        lines = "\n".join(f"{title} <{os.path.normpath(f'/docs/{name}')}>" for title, name in links)
        text[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n{lines}\n```\n"


def setup(app: Any) -> None:
    app.add_lexer("mermaid", TextLexer)  # show the source, because drawing it needs a third-party script
    app.connect("source-read", add_navigation)
