"""The number of decimals of each currency, on which all stored amounts depend."""

from __future__ import annotations

import runpy
from datetime import UTC
from decimal import Decimal
from types import SimpleNamespace

import iso4217
import pytest

from services.contracts import currencies
from services.contracts.currencies import MINOR_DIGITS, format_decimal
from services.orders.emails.template_values import format_money
from services.pages.visitor.localization import Reader

RETIRED = dict.fromkeys(("ANG", "BGN", "CUC", "HRK", "SLL", "ZWL"), 2)


def test_decimals_match_the_pinned_edition_of_iso_4217() -> None:
    """If an update of `iso4217` fails this test, add each new currency to the shop, and each dropped one to `RETIRED`.

    A changed exponent needs a decision: stored amounts keep the old unit, but payment providers may expect the new one.
    """
    active = {currency.code: currency.exponent for currency in iso4217.Currency if currency.exponent is not None}
    assert active | RETIRED == MINOR_DIGITS


def test_an_update_of_iso4217_changes_no_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    edition = [SimpleNamespace(code="EUR", exponent=0), SimpleNamespace(code="NEW", exponent=2)]
    monkeypatch.setattr(iso4217, "Currency", edition)
    updated = runpy.run_path(currencies.__file__)
    figures = [updated["format_decimal"](59500, code) for code in ("EUR", "USD", "JPY", "KWD")]
    assert figures == ["595.00", "595.00", "59500", "59.500"]
    assert updated["ACTIVE_CURRENCIES"] == ["EUR"]


def test_babels_own_decimals_do_not_change_an_amount() -> None:
    for code in MINOR_DIGITS | RETIRED:
        for text in (Reader("en", "", UTC).money(59501, code), format_money(59501, code, "en")):
            figure = "".join(char for char in text if char in "0123456789.").strip(".")
            assert Decimal(figure) == Decimal(format_decimal(59501, code)), text
