from __future__ import annotations

import pytest

from kvstore.console import app, monitor, sessions
from kvstore.server.access import authentication as admission


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "SAMPLE_INTERVAL_S", 0.02)
    for module in (app, sessions):
        monkeypatch.setattr(module, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(admission, "REJECTION_DELAY_S", 0.0)
