"""A restore keeps the directory that it replaces."""

from __future__ import annotations

from pathlib import Path

from services.admin.own_shop import restore
from services.admin.own_shop.layout import replaced_directories


def test_restores_in_quick_succession_keep_every_earlier_directory(tmp_path: Path) -> None:
    shop_dir = tmp_path / "shop"
    for content in "abcd":
        with restore.replace_shop_dir(shop_dir) as staging:
            (staging / "file").write_text(content)
    directories = [*replaced_directories(shop_dir), shop_dir]
    assert [(directory / "file").read_text() for directory in directories] == list("abcd")
