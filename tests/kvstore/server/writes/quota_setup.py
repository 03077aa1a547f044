"""A quota on a state machine whose size the test sets."""

from __future__ import annotations

from types import SimpleNamespace

from kvstore.server.assembly import EXTENSION
from kvstore.server.writes.quota import Quota
from tests.kvstore.server.fakes import RecordingLog


class FakeMachine:
    extension = EXTENSION

    def __init__(self) -> None:
        self.state = SimpleNamespace(size_bytes=0)


class Setup:
    def __init__(self, quota_bytes: int = 1000) -> None:
        self.machine = FakeMachine()
        self.log = RecordingLog()
        self.quota = Quota(quota_bytes, self.machine, self.log)  # type: ignore[arg-type]

    def resize(self, size_bytes: int) -> bool:
        self.machine.state.size_bytes = size_bytes
        self.quota.update_alarm()
        return self.quota.exceeded
