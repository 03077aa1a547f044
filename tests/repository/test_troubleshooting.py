"""The owner's page covers every alert and alarm. `test_tracker.py` checks the incidents."""

from __future__ import annotations

import re

from bench.rig.environment import ROOT
from services.contracts.shop import AlertKind
from services.pages.presentation.wording import ALERTS
from services.shared.store.alarms import KNOWN_KINDS

_PAGE = (ROOT / "docs/shop/troubleshooting.md").read_text(encoding="utf-8")


def test_every_alert_is_quoted() -> None:
    """The overview shows no code for an alert, so the owner looks it up by its message."""
    quotes = re.findall(r'"(.+?)"', _PAGE)
    assert not [kind for kind in AlertKind if not any(quote in ALERTS[kind] for quote in quotes)]


def test_every_store_alarm_is_listed() -> None:
    assert not [kind for kind in KNOWN_KINDS if f"`{kind}`" not in _PAGE]


def test_sections_named_in_messages_can_be_found() -> None:
    assert {"Incidents", "Database alarms", "Damaged database"} <= set(re.findall(r"^#+ (.+)", _PAGE, re.M))
