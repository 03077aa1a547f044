"""The owner and the installer both edit `settings.env`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from services.admin.own_shop.layout import SETTINGS, read_settings, set_setting
from services.admin.own_shop.start import load_settings


def test_repeated_setting_is_reported_once_without_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    SETTINGS.write_text("# Ada's\nKEY='hush\nOTHER=1'\n#OTHER=2\nOTHER=3 KEY=hush\n")
    with patch.dict(os.environ):
        assert load_settings()["KEY"] == "hush"
    [warning] = capsys.readouterr().err.splitlines()
    assert "KEY is set on lines 2 and 5" in warning
    assert "hush" not in warning


def test_setting_replaces_the_templates_example(tmp_path: Path) -> None:
    read_settings(path := tmp_path / SETTINGS)
    template = path.read_text()
    set_setting(path, "BACKUP_DIRECTORY", "")
    assert path.read_text() == template.replace("#BACKUP_DIRECTORY='/mnt/other-disk/backups'", "BACKUP_DIRECTORY=''")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (" A=1 B=2 # note\n", " A=new B=2 # note\n"),
        ("A='1\n2'\nB=2\nA=3", "A=new\nB=2\n"),
        ('B="\\"\nA=1"\n', 'B="\\"\nA=1"\nA=new\n'),
        ("#A=earlier", "#A=earlier\nA=new\n"),
    ],
)
def test_changing_a_setting_preserves_everything_else(tmp_path: Path, before: str, after: str) -> None:
    (path := tmp_path / SETTINGS).write_text(before)
    set_setting(path, "A", "new")
    assert path.read_text() == after
