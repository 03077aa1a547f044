"""An in-memory store for testing Redis commands without a node."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence

from kvstore.redis.protocol.reply import encode
from kvstore.redis.run import run_all
from kvstore.redis.storage.database import SharedState
from kvstore.work import Work

ROOT = b"redis/"


class FakeView:
    """An in-memory `View`. It raises `KeyError` on deleting a missing record, or on scanning one deleted mid-scan."""

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}
        self.revisions: dict[bytes, int] = {}
        self.current_revision = 0
        self._names: list[bytes] = []
        self._last_id = 0
        self.work = Work()

    def get(self, key: bytes) -> bytes | None:
        return self.records.get(key)

    def revision(self, key: bytes) -> int:
        return self.revisions.get(key, 0)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        low = bisect_left(self._names, start)
        high = bisect_left(self._names, end) if end else len(self._names)
        names = self._names[low:high]
        for name in reversed(names) if reverse else names:
            yield name, self.records[name]

    def put(self, key: bytes, value: bytes) -> None:
        if key not in self.records:
            insort(self._names, key)
        self.records[key] = value
        self.revisions[key] = self.current_revision

    def delete(self, key: bytes) -> None:
        del self.records[key]
        del self.revisions[key]
        del self._names[bisect_left(self._names, key)]

    def new_id(self) -> bytes:
        self._last_id += 1
        return self._last_id.to_bytes(12, "big")

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        assert min(steps, size_bytes) >= 0


class Store:
    """A single Redis database. The next request runs at time `now_ms`."""

    def __init__(self) -> None:
        self.view = FakeView()
        self.now_ms = 1_000_000
        self.messages: list[tuple[bytes, bytes]] = []

    def run(self, *commands: Sequence[bytes]) -> list[bytes]:
        """Run the commands as one request and return their encoded replies."""
        self.view.current_revision += 1
        shared = SharedState(self.view, ROOT, self.now_ms, self.now_ms, self.view.current_revision, writes=True)
        replies = [encode(reply) for reply in run_all(shared, commands)]
        self.messages += shared.messages
        return replies
