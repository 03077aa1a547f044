from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.redis_suites.service import WRK, run
from tests.support.length import length

pytestmark = pytest.mark.slow


@pytest.mark.skipif(WRK is None, reason="wrk is not installed: apt install wrk")
async def test_no_request_fails_when_leader_is_killed(tmp_path: Path) -> None:
    result = await run(tmp_path, seconds=length(short=3, long=6), kills=1)
    assert (result.errors, result.first_error) == (0, "")
    assert result.responses > 0
