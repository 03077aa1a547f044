"""Tests for the Markdown documentation and the site that `make docs` builds from it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from bench.rig.environment import ROOT
from tests.campaigns.verify.history import git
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


def anchor(heading: str) -> str:
    """Return the anchor that GitHub derives from a heading."""
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def anchors(page: Path) -> set[str]:
    text = re.sub(r"(?ms)^```.*?^```", "", page.read_text(encoding="utf-8"))
    return {anchor(heading) for heading in re.findall(r"(?m)^#+ (.+)", text)}


def test_code_mentions_only_existing_pages_and_sections() -> None:
    """Comments and deploy/ name a section as `PAGE#anchor`, or as `"Heading" in PAGE`."""
    lines = git(ROOT, "grep", "-I", "--no-color", r"docs/.*\.md", "--", ":!*.md").splitlines()
    assert lines
    broken = []
    for line in lines:
        for heading, page, fragment in re.findall(r'(?:"([^"]+)" in )?(docs/[\w./-]+\.md)(?:#([\w-]+))?', line):
            section = fragment or anchor(heading)
            if not (ROOT / page).is_file() or (section and section not in anchors(ROOT / page)):
                broken.append(line)
    assert broken == []


@pytest.mark.integration
def test_reference_pages_are_up_to_date(tmp_path: Path) -> None:
    """Generates them in a new process, so that nothing that other tests have imported or registered appears in them."""
    command = [sys.executable, "-m", "docs.site.generate", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    generated = {page.name: page.read_text(encoding="utf-8") for page in tmp_path.glob("*.md")}
    committed = {page.name: page.read_text(encoding="utf-8") for page in (ROOT / "docs/reference").glob("*.md")}
    for name, text in generated.items():
        assert committed.get(name) == text, f"docs/reference/{name} is out of date: run `make docs`"
    assert committed.keys() == generated.keys(), "docs/reference/ may contain only the pages of `make docs`"


@pytest.mark.slow
def test_site_contains_all_pages_and_works_offline(tmp_path: Path) -> None:
    """The build itself fails on a broken link, or a page missing from docs/README.md."""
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


def test_api_reference_lists_exactly_the_public_names() -> None:
    reference = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    names = re.findall(r"(?m)^### `(\w+)`", reference.partition("## Returned objects")[0])
    assert sorted(names) == sorted(kvstore.__all__), "update docs/site/python_api.py, and run `make docs`"
    assert not re.search(r"\. Internal[.:]", reference), "the API reference must not list internal names"


def test_provider_reference_shows_the_fields_of_private_bases() -> None:
    reference = (ROOT / "docs/reference/providers.md").read_text(encoding="utf-8")
    assert "class Refund(kw_only=True):\n    key: str\n    amount: int\n    currency: str\n" in reference
