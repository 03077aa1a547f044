"""Controls the clock of `max_staleness`, so that the level of a read does not depend on the machine's speed."""

from __future__ import annotations

import pytest


def stop_staleness_clock(monkeypatch: pytest.MonkeyPatch, at_s: float = 0.0) -> None:
    """Stop the clock at `at_s`. A client that has already read by the real clock stays fresh indefinitely."""
    monkeypatch.setattr("kvstore.client.staleness.monotonic", lambda: at_s)
