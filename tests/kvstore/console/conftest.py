from __future__ import annotations

import pytest

from kvstore.console import monitor
from kvstore.server.access import authentication as admission


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "SAMPLE_INTERVAL_S", 0.02)
    monkeypatch.setattr(admission, "REJECTION_DELAY_S", 0.0)
