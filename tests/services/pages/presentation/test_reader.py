"""Unit tests for translations, amounts, addresses, dates and plots."""

from __future__ import annotations

from datetime import UTC, date
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from babel import localedata

from services.contracts.addresses import COUNTRIES, PostalAddress
from services.contracts.states import MACHINES
from services.orders.staff.search import WaitsFor
from services.pages.presentation import plots, wording
from services.pages.visitor.localization import Reader, negotiate
from services.shared.translations import parse_catalogue
from tests.services.pages import catalogue


@pytest.mark.parametrize("path", catalogue.catalogue_paths(), ids=lambda path: "/".join(path.parts[-3:]))
def test_catalogue_is_complete_and_up_to_date(path: Path) -> None:
    problems = catalogue.find_problems(path) + parse_catalogue(path.read_text(encoding="utf-8"))[1]
    assert not problems, "\n".join(["Run `python -m tests.services.pages.catalogue`, and translate:", *problems])


@pytest.mark.parametrize("directory", [catalogue.CATALOGUES, catalogue.STAFF], ids=["customers", "staff"])
def test_chinese_uses_the_everyday_word_for_a_credit_note(directory: Path) -> None:
    translations = catalogue.read_translations(directory / "zh.po")
    texts = [text for message, text in translations.items() if "credit note" in message.lower()]
    assert texts
    assert [text for text in texts if "退款单" not in text] == []


def test_number_of_locales_clients_can_load_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    languages = frozenset({"en", "az"})
    tags = [name.replace("_", "-") for name in localedata.locale_identifiers()]
    locales = {str(negotiate(tag, "", languages)[1]) for tag in tags}
    assert (len(locales) < 450, {"az", "fr_CH"} <= locales) == (True, True)
    monkeypatch.delattr(localedata, "exists")  # it caches every name it is given
    assert str(negotiate("qqq-QQ, zh-tw", "", languages)[1]) == "zh_Hant_TW"


def test_every_state_and_work_list_has_a_label() -> None:
    assert {transition.target for machine in MACHINES for transition in machine.transitions} <= set(wording.STATES)
    assert set(WaitsFor) == set(wording.WORK_LISTS)


@pytest.mark.parametrize(
    ("header", "preference", "language", "money"),
    [
        ("", "", "en", "€1,234.50"),
        ("fr;q=0.2, de-AT;q=0.9, zh;q=0.5", "", "de", "€\xa01.234,50"),
        ("nl, zh;q=0.5", "", "zh", "€\xa01.234,50"),
        ("zh;q=0, en-ZZ", "", "en", "€1,234.50"),
        ("zh-Hans-CN", "en", "en", "€1,234.50"),
        ("*, ../../etc, xx;q=1.0.0, root, und", "no such", "en", "€1,234.50"),
    ],
)
def test_language_and_formats_are_negotiated(header: str, preference: str, language: str, money: str) -> None:
    reader = Reader(header, preference, UTC)
    assert (reader.language, reader.money(123450, "EUR")) == (language, money)


@pytest.mark.parametrize(
    ("text", "currency", "amount"),
    [
        ("12.5", "EUR", 1250), ("12,50", "EUR", 1250), ("１２", "EUR", 1200), ("1.250", "KWD", 1250), ("7", "JPY", 7),
        ("1,250", "EUR", None), ("1,250", "KWD", None), ("7.5", "JPY", None), ("-1", "EUR", None), ("1e3", "EUR", None),
    ],
)  # fmt: skip
def test_amount_is_parsed_exactly_or_rejected(text: str, currency: str, amount: int | None) -> None:
    assert Reader("en", "", UTC).parse_amount(text, currency) == amount


def test_formatted_amount_round_trips_in_each_locale() -> None:
    for tag in ("en", "de", "fr-CH", "ar-EG", "fa", "zh"):
        reader = Reader(tag, "", UTC)
        for currency in ("EUR", "JPY", "KWD", "CLF"):
            for amount in (0, 5, 1250, 10**12):
                assert reader.parse_amount(reader.amount(amount, currency), currency) == amount


def test_address_follows_country_format_and_omits_nothing() -> None:
    def lines(tag: str, country: str) -> list[str]:
        return Reader(tag, "", UTC).address(
            PostalAddress("Name", "One", "Two", "12345", "City", "Region", country, "+1")
        )

    assert lines("en", "US") == ["Name", "One", "Two", "City, Region 12345", "United States", "+1"]
    assert lines("en", "DE")[3] == "12345 City"
    assert lines("zh", "CN") == ["12345", "RegionCity", "One", "Two", "Name", "中国", "+1"]
    for country in COUNTRIES:
        assert all(part in " ".join(lines("en", country)) for part in ("Name", "Two", "12345", "City", "Region"))


def test_day_boundaries_follow_the_shop_time_zone() -> None:
    reader = Reader("en-GB", "", ZoneInfo("Europe/Berlin"))
    short_day = date(2026, 3, 29)
    assert (reader.midnight(short_day), reader.midnight(short_day, 1)) == (
        "2026-03-29T00:00:00+01:00",
        "2026-03-30T00:00:00+02:00",
    )
    assert reader.moment("2026-12-31T23:30:00.000Z") == "1 Jan 2027 00:30"


def test_curve_has_a_gap_for_a_missing_sample() -> None:
    plot = plots.curve([(0, 0), (1, 30), (2, None), (4, 20)], 0, 4, marks=[1, 9])
    assert (plot.top, plot.line, plot.marks) == (40, "M0 100L250 25h0M1000 50h0", (250,))
