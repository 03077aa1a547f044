"""Sphinx configuration for `make docs`, which builds a site from the Markdown pages and the `kvstore` docstrings.

Pages are built in place, so their links also work on a code host. The sidebar is generated from docs/README.md.
"""

from __future__ import annotations

import gc
import os
import re
import sys
from pathlib import Path
from typing import Any

from pygments.lexers.special import TextLexer

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

import kvstore  # noqa: E402

gc.set_threshold(500_000)  # document trees consist of many long-lived objects

project = html_title = "kvstore"
extensions = ["myst_parser", "sphinx.ext.autodoc"]

root_doc = "README"
include_patterns = ["*.md", "*/*.md", "docs/*/*.md"]
exclude_patterns = [".*", "build", "data"]

myst_heading_anchors = 4  # for links such as `guide.md#install`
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


def remove_repository_notes(_app: Any, _page: str, text: list[str]) -> None:
    """Remove the notes that tell readers on a code host where to find the docstrings that the site includes."""
    text[0] = re.sub(r"(?m)^> \*\*Reading this in the repository\?\*\*.*\n(?:>.*\n)*", "", text[0])


def translate_docstring(_app: Any, _kind: str, _name: str, _obj: Any, _options: Any, lines: list[str]) -> None:
    """Convert a docstring's code blocks, lists and inline code from Markdown to reStructuredText.

    Public names become links.
    """
    parts = re.split(r"((?:^ {4}.*\n+)+)", "\n".join(lines) + "\n", flags=re.MULTILINE)
    for index, part in enumerate(parts):
        if index % 2:
            parts[index] = f".. code-block:: python\n\n{part}\n"
        else:
            text = re.sub(r"^(\S.*)\n(?=(?:-|\d+\.) )", _with_blank_line, part, flags=re.MULTILINE)
            parts[index] = re.sub(r"`([^`]+)`", _convert_inline_code, text)
    lines[:] = "".join(parts).split("\n")


def _with_blank_line(line: re.Match[str]) -> str:
    """Separate a list from the text before it."""
    return line[0] if re.match(r"(?:-|\d+\.) ", line[1]) else f"{line[0]}\n"


def _convert_inline_code(match: re.Match[str]) -> str:
    name = match[1].removeprefix("kvstore.")
    return f":py:obj:`{name} <kvstore.{name}>`" if name.split(".")[0] in kvstore.__all__ else f"``{match[1]}``"


def hide_signature(_app: Any, kind: str, _name: str, obj: Any, *_args: Any) -> tuple[str, str] | None:
    """Hide the constructor signatures of protocols and of classes that users never instantiate, such as `Client`."""
    if kind == "class" and (obj.__module__.startswith("kvstore.client.") or getattr(obj, "_is_protocol", False)):
        return "", ""
    return None


def setup(app: Any) -> None:
    app.add_lexer("mermaid", TextLexer)  # show the source, because drawing it needs a third-party script
    app.connect("source-read", add_navigation)
    app.connect("source-read", remove_repository_notes)
    app.connect("autodoc-process-docstring", translate_docstring)
    app.connect("autodoc-process-signature", hide_signature)
