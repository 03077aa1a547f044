from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.hardships.hardships import Hardships, Options

pytestmark = pytest.mark.slow


async def test_client_recovers_from_each_failure(tmp_path: Path) -> None:
    campaign = Hardships(Options(connections=300, hold=1.0), tmp_path)
    await campaign.run()
    assert not campaign.violations
    assert campaign.markdown().count(": recovered ") == 4
