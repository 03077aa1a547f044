"""Sets the services' clocks ahead."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
import time_machine

from services.pages.visitor import visit

DAY_S = 24 * 3600
YEAR_S = 365 * DAY_S


def clock_ahead(seconds: float) -> time_machine.travel:
    return time_machine.travel(time.time() + seconds)


def set_clock_ahead(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Set the clock that the storefront uses for token expiry `seconds` ahead of real time."""
    monkeypatch.setattr(visit, "time", SimpleNamespace(time=lambda: time.time() + seconds))
