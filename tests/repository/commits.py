"""Creates commits in temporary Git repositories."""

from __future__ import annotations

from pathlib import Path

from tests.campaigns.verify.history import git


def commit(root: Path) -> None:
    git(root, "add", "-A")
    git(root, "-c", "user.name=A", "-c", "user.email=a@example.com", "commit", "-qm.", "--no-gpg-sign", "--allow-empty")
