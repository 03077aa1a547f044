"""A setting or an option is understood as it was meant, or the owner is told."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

import kvstore
from services.admin.own_shop import restore
from services.admin.own_shop.layout import warn_of_ignored_settings
from services.admin.own_shop.start import validate_environment
from services.orders.command import main as orders
from services.shared.command_line import serve
from services.shared.language import check_shop_language, shop_language_tag


@pytest.mark.parametrize(
    ("setting", "tag"),
    [("", "en"), (" DE ", "de"), ("de_CH.UTF-8", "de-ch"), ("de_DE@euro", "de-de"), ("zh-Hans-CN", "zh-hans-cn")],
)
def test_language_code_is_accepted(monkeypatch: pytest.MonkeyPatch, setting: str, tag: str) -> None:
    monkeypatch.setenv("SHOP_LANGUAGE", setting)
    check_shop_language()
    assert shop_language_tag() == tag


@pytest.mark.parametrize("setting", ["German", "deu", "中文", "cn", "de,en"])
def test_nothing_starts_with_an_unknown_language(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, setting: str) -> None:
    monkeypatch.chdir(tmp_path)
    Path("overlay").mkdir()
    monkeypatch.setenv("SHOP_LANGUAGE", setting)
    with pytest.raises(kvstore.StartupError, match="set SHOP_LANGUAGE to a two-letter language code"):
        validate_environment()
    with pytest.raises(kvstore.StartupError, match="SHOP_LANGUAGE"):
        serve("pages", pytest.fail, access_log=False, requests_per_minute=0, workers=1)  # type: ignore[arg-type]
    for command in ([], ["worker"]):
        result = CliRunner().invoke(orders, [*command, "--endpoints", "127.0.0.1:1"])
        assert (result.exit_code, f"unknown language {setting!r}" in result.output) == (1, True)


def test_misspelt_setting_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "settings.env"
    path.write_text("SHOP_TIMEZONE=Asia/Tokyo SHOP_LANGUAGE=de BANK_TRANSFER_MAX=100 MY_PROVIDER_KEY=hush")
    warn_of_ignored_settings(path)
    assert capsys.readouterr().err == f"Warning: {path} sets the unknown SHOP_TIMEZONE. Did you mean SHOP_TIME_ZONE?\n"


def parse_at(text: str) -> object:
    return restore.main.make_context("restore", ["--from", "backups", "--keys", "keys", "--at", text]).params["at"]


@pytest.mark.parametrize("text", ["2030-01-31T13:00+01:00", "2030-01-31 12:00:00Z", "2030-01-31T13:00:00.000+0100"])
def test_restore_reads_times_as_the_store_does(text: str) -> None:
    assert parse_at(text) == datetime(2030, 1, 31, 12, tzinfo=UTC)


def test_restore_does_not_guess_a_time_zone() -> None:
    with pytest.raises(click.BadParameter, match="has no time zone"):
        parse_at("2030-01-31T13:00")
