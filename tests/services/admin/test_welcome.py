"""`make shop` and `server.sh` wait for a store that starts slowly."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

import kvstore
from services.admin.own_shop import welcome


async def test_wait_for_the_store_is_reported_and_ends_after_twenty_minutes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    elapsed_minutes = 0

    async def fail_after_a_minute(*_: object) -> None:
        nonlocal elapsed_minutes
        elapsed_minutes += 1
        raise kvstore.Unavailable("no node responds")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(welcome, "provision_access_keys", fail_after_a_minute)
    monkeypatch.setattr(welcome, "time", SimpleNamespace(monotonic=lambda: 60 * elapsed_minutes))
    monkeypatch.setattr(welcome, "_POLL_INTERVAL_S", 0)
    with pytest.raises(SystemExit, match=r"after 1200 s waiting for the store: .*no node responds"):
        await welcome.welcome("127.0.0.1:1", "", "", "http://127.0.0.1:1")
    assert capsys.readouterr().out.count("Still waiting for the store") == 20
