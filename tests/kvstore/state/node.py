from __future__ import annotations

from typing import Any

from kvstore.protocol import codec, versions
from kvstore.protocol.model import Range, Read
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from tests.kvstore.state.model import decode_results, encode_entry
from tests.support.fakes.storage import MemoryDisk


class StateNode:
    """Applies consecutive log entries. `now_ms` is their default log time."""

    now_ms = 0

    def __init__(self) -> None:
        self.disk = MemoryDisk()
        self.machine = open_machine(self.disk.open, "state")

    def apply_raw(self, *calls: Any, at_ms: int | None = None, version: int = versions.VERSION) -> list[bytes]:
        payload = encode_entry(self.now_ms if at_ms is None else at_ms, calls, version)
        return self.machine.apply(self.machine.applied_index + 1, 1, DATA, payload)

    def apply(self, *calls: Any, at_ms: int | None = None, version: int = versions.VERSION) -> list[Any]:
        return decode_results(self.apply_raw(*calls, at_ms=at_ms, version=version))

    def execute(self, request: Any, *, at_ms: int | None = None, version: int = versions.VERSION) -> Any:
        return self.apply(request, at_ms=at_ms, version=version)[0]

    def read(self, request: Read, at_ms: int = 0) -> Any:
        return codec.decode_result(self.machine.read(request, at_ms))

    def keys(self) -> list[bytes]:
        return [record.key for record in self.read(Range(b"", b"")).records]

    def value(self, key: bytes) -> bytes | None:
        records = self.read(Range(key)).records
        return records[0].value if records else None

    def restart(self) -> None:
        """Reopen the machine, and assert that its state is unchanged."""
        digest = self.machine.digest()
        self.machine.close()
        self.machine = open_machine(self.disk.open, "state")
        assert self.machine.digest() == digest
