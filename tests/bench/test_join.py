"""The fourth node of `python -m bench tail`."""

from __future__ import annotations

import pytest

from bench.store import join
from kvstore.cli.shared.logs import server_log


def test_the_time_of_a_snapshot_is_read_from_a_node_s_log(capsys: pytest.CaptureFixture[str]) -> None:
    log = server_log("n4", "json", "info")
    log.info("receiving a snapshot", sender="n1", index=7, size_bytes=1000)
    log.info("installing a snapshot", index=7, term=1, sender="n1")
    log.info("receiving a snapshot", sender="n1", index=9, size_bytes=2000)
    (found,) = join.snapshots_in(capsys.readouterr().err + "Traceback\n")
    assert found.size_bytes == 1000
    assert 0 <= found.seconds < 60
