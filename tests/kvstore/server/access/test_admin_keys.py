"""The initial admin key, and the rescue file with which an operator creates a new one."""

from __future__ import annotations

import errno
import json
from typing import Any

import pytest

from kvstore.protocol.model import ANYBODY, SetAccess
from kvstore.protocol.secret import hash_secret
from kvstore.server.access.admin_keys import RESCUE_VALID_MS, AdminKeys, write_rescue_file
from kvstore.state.access.keys import NODE, Access
from tests.kvstore.server.fakes import RecordingLog, World
from tests.support.fakes.files import FaultyFiles

HASH = hash_secret("s" * 32)
FIRST = SetAccess("ops", True, admin=True, secret=HASH)
OPEN = Access({}, NODE)
CLOSED = OPEN.after(FIRST, 0, 0)
FILE = "data/admin-key.json"


class Setup:
    def __init__(self, first: SetAccess | None = None) -> None:
        self.files, self.world, self.log = FaultyFiles(), World(), RecordingLog()
        self.files.make_dirs("data")
        self.keys = AdminKeys(self.files, self.world, self.log, "data", first)


def test_the_first_key_is_wanted_until_there_is_one() -> None:
    assert Setup(FIRST).keys.pending_request(OPEN) == FIRST
    assert Setup(FIRST).keys.pending_request(CLOSED) is None
    assert Setup().keys.pending_request(OPEN) is None


@pytest.mark.parametrize("age_ms", [0, RESCUE_VALID_MS, RESCUE_VALID_MS + 1, -RESCUE_VALID_MS, -RESCUE_VALID_MS - 1])
def test_a_file_counts_for_ten_minutes(age_ms: int) -> None:
    setup = Setup()
    write_rescue_file(setup.files, "data", "rescue", HASH, setup.world.wall_ms() - age_ms)
    is_valid = abs(age_ms) <= RESCUE_VALID_MS
    assert setup.keys.pending_request(CLOSED) == (
        SetAccess("rescue", True, admin=True, secret=HASH) if is_valid else None
    )
    assert setup.files.exists(FILE) is is_valid


def test_the_file_is_removed_when_its_key_exists() -> None:
    setup = Setup()
    write_rescue_file(setup.files, "data", "ops", HASH, setup.world.wall_ms())
    assert setup.keys.pending_request(CLOSED) is None
    assert not setup.files.exists(FILE)


@pytest.mark.parametrize(
    "overrides", [{"name": ANYBODY}, {"name": "a/b"}, {"sha256": "00"}, {"sha256": "?"}, {"name": 1}]
)
def test_a_file_that_cannot_be_used_is_reported_once(wrong: dict[str, Any]) -> None:
    """In particular, it must not grant admin access to anonymous clients."""
    setup = Setup()
    content = {"name": "rescue", "sha256": HASH.hex(), "made_ms": setup.world.wall_ms(), **wrong}
    setup.files.replace(FILE, json.dumps(content).encode())
    assert [setup.keys.pending_request(CLOSED) for _ in range(3)] == [None] * 3
    [(_, event, fields)] = setup.log.events
    assert (event, fields["path"]) == ("admin_key_not_created", FILE)
    assert fields["message"]


def test_a_shortage_does_not_cost_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_path: str) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    setup = Setup()
    write_rescue_file(setup.files, "data", "rescue", HASH, setup.world.wall_ms())
    with monkeypatch.context() as shortage:
        shortage.setattr(setup.files, "read", fail)
        assert setup.keys.pending_request(CLOSED) is None
    assert setup.keys.pending_request(CLOSED) == SetAccess("rescue", True, admin=True, secret=HASH)
