"""State machines on in-memory storage, which tests drive one entry at a time."""

from __future__ import annotations

from typing import Any

from kvstore.protocol import codec, versions
from kvstore.protocol.model import Range, Read, SetAccess
from kvstore.protocol.secret import hash_secret
from kvstore.server.assembly import open_machine
from kvstore.state.access.keys import NOBODY
from kvstore.state.machine import DATA
from tests.kvstore.state.model import Call, decode_results, encode_entry, error_code
from tests.support.fakes.storage import MemoryDisk

SECRET = "s" * 32
NEW_KEY_ARGS = {"is_new": True, "secret": hash_secret(SECRET)}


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
        return codec.decode_result(self.machine.reader.read(request, at_ms))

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


class AccessNode(StateNode):
    """A node with the admin key `ops`, the key `shop` for `order/`, and the key `mail` for `mail/`."""

    now_ms = 1_000

    def __init__(self, *, is_open: bool = False) -> None:
        super().__init__()
        if not is_open:
            self.send(SetAccess("ops", admin=True, **NEW_KEY_ARGS))
            self.ops = self.credential_id("ops")
            for name in ("shop", "mail"):
                prefix = (b"order/" if name == "shop" else b"mail/",)
                self.send(SetAccess(name, read=prefix, write=prefix, **NEW_KEY_ARGS), self.ops)
            self.shop, self.mail = self.credential_id("shop"), self.credential_id("mail")

    def credential_id(self, name: str, secret: str = SECRET) -> int:
        credential_id = self.machine.access.authenticate(name, secret)
        assert credential_id is not None
        return credential_id

    def send(self, request: Any, credential_id: int = NOBODY, session: int = 0, seq: int = 0) -> Any:
        return self.apply(Call(request, session, seq, 1, credential_id))[0]

    def read_error(self, request: Any, credential_id: int) -> str:
        """Return the error code with which a read is denied, or an empty string if it is allowed."""
        denial = self.machine.reader.authorize_read(request, credential_id)
        return "" if denial is None else error_code(decode_results([denial])[0])
