"""Tests for the Markdown documentation and the site that `make docs` builds from it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from tests.campaigns.verify.history import git
from tests.support.imports import ROOT
from tests.support.skips import needs_git

pytestmark = needs_git

# Generated files, and files in the reader's own project.
UNTRACKED_PREFIXES = ("build/", "myapp/")


def tracked_files(pattern: str) -> list[str]:
    return git(ROOT, "ls-files", pattern).splitlines()


def test_docs_mention_only_existing_files() -> None:
    """Leading directories may be omitted, as in `raft/guard.py`."""
    suffixes = {
        name[start:] for name in tracked_files("*") for start in (0, *(slash.end() for slash in re.finditer("/", name)))
    }
    for page in tracked_files("*.md"):
        text = (ROOT / page).read_text(encoding="utf-8")
        mentioned = set(re.findall(r"`([\w./-]+\.(?:py|toml|md|svg))\b[^`]*`", text))
        missing = {name for name in mentioned - suffixes if not name.startswith(UNTRACKED_PREFIXES)}
        assert missing == set(), f"{page} mentions files that do not exist"


@pytest.mark.slow
def test_site_contains_all_pages_and_works_offline(tmp_path: Path) -> None:
    """The build itself fails on a broken link, a table it cannot generate, or a page missing from docs/README.md."""
    pytest.importorskip("sphinx", reason="Sphinx is not installed: run `make`")
    command = [sys.executable, "-m", "sphinx", "-q", "--fail-on-warning", "--keep-going", "-c", "docs/site", "."]
    result = subprocess.run([*command, str(tmp_path)], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert {name for name in tracked_files("*.md") if not (tmp_path / name).with_suffix(".html").exists()} == set()
    assert (tmp_path / "searchindex.js").exists()
    for page in tmp_path.rglob("*.html"):
        remote_assets = re.findall(
            r"<(?:script|link|img)\b[^>]*\b(?:src|href)=\"(?:https?:)?//[^\"]*", page.read_text()
        )
        assert remote_assets == [], f"{page.name} loads something from the network"
        assert "<!-- generated:" not in page.read_text(), f"{page.name} lacks a generated table"
    reference = (tmp_path / "docs" / "site" / "reference.html").read_text()
    assert {name for name in kvstore.__all__ if f'id="kvstore.{name}"' not in reference} == set()
    assert not re.search(r"\. Internal[.:]", reference), "the API reference must not list internal names"
