"""What users read must exist in a package, which has no Makefile, `.venv` or `docs/` directory."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from click.testing import CliRunner

from bench.rig.environment import ROOT
from kvstore.cli.docs import docs, find_pages
from tests.support.imports import relative_path, sources

_NEEDS_CHECKOUT = re.compile(r"\bmake (run|shop|move|test|verify|docs)\b|\.venv|\bdocs/[\w/-]+\.md|CHANGELOG\.md")
# These name the checkout's commands only when they run in one, or are about another machine.
_EXEMPT = {
    "kvstore/cli/docs.py",
    "services/admin/own_shop/advice.py",
    "services/admin/own_shop/moving.py",
    "services/shared/imports.py",
}


def texts_in(path: Path) -> Iterator[str]:
    """Yield a module's strings. A docstring counts if a decorator may publish it, as for commands and endpoints."""
    source = path.read_text(encoding="utf-8")
    if not (_NEEDS_CHECKOUT.search(source) or "kvstore docs" in source):  # parsing every module takes seconds
        return
    nodes = list(ast.walk(ast.parse(source)))
    private = {
        node.body[0].value
        for node in nodes
        if isinstance(node, (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef))
        and ast.get_docstring(node)
        and not getattr(node, "decorator_list", None)
    }
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in private:
            yield " ".join(node.value.split())


@cache
def messages() -> list[tuple[str, str]]:
    packages = ("kvstore", "services", "demo")
    templates = [path for name in packages for path in (ROOT / name).glob("**/templates/**/*.*")]
    return [
        *((relative_path(path), text) for path in sources(*packages) for text in texts_in(path)),
        *((relative_path(path), path.read_text(encoding="utf-8")) for path in templates),
    ]


def test_no_message_needs_a_checkout() -> None:
    found = [(file, match[0]) for file, text in messages() if (match := _NEEDS_CHECKOUT.search(text))]
    assert [(file, text) for file, text in found if file not in _EXEMPT] == []


def test_messages_name_existing_pages_and_sections() -> None:
    pattern = re.compile(r'(?:["“]([^"“”]+)["”] in )?`kvstore docs ([\w/-]+)`')
    references = {reference for _, text in messages() for reference in pattern.findall(text)}
    assert ("Logs conflict", "operate/operations") in references
    for heading, page in references:
        assert f"# {heading}" in find_pages()[page].read_text(encoding="utf-8"), (heading, page)


def test_docs_command_shows_a_page_by_any_of_its_names() -> None:
    page = (ROOT / "docs/operate/backups.md").read_text(encoding="utf-8")
    for name in ("operate/backups", "backups", "docs/operate/backups.md", "../operate/backups.md#restore"):
        assert CliRunner().invoke(docs, [name]).stdout.rstrip() == page.rstrip()
    assert re.search(r"(?m)^shop/start +Your own shop$", CliRunner().invoke(docs).stdout)
    assert "\n\nThe files are Markdown" in CliRunner().invoke(docs).stdout
    assert "Choose reference/redis or store/redis" in CliRunner().invoke(docs, ["redis"]).stderr
    assert "to list the pages" in CliRunner().invoke(docs, ["../../LICENSE"]).stderr
