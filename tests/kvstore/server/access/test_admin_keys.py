"""The initial admin key, and the rescue file with which an operator creates a new one."""

from __future__ import annotations

import errno
import json
from typing import Any

import pytest

from kvstore.protocol.model import ANYBODY, SetAccess
from kvstore.protocol.secret import hash_secret
from kvstore.server.access.admin_keys import RESCUE_TTL_MS, AdminKeys, write_rescue_file
from kvstore.state.access.keys import NODE, Access
from tests.kvstore.server.fakes import RecordingLog, World
from tests.support.fakes.files import FaultyFiles

SECRET_HASH = hash_secret("s" * 32)
INITIAL_KEY = SetAccess("ops", True, admin=True, secret=SECRET_HASH)
EMPTY_ACCESS = Access({}, NODE)
ACCESS_WITH_KEY = EMPTY_ACCESS.with_change(INITIAL_KEY, 0, 0)
RESCUE_FILE = "data/admin-key.json"


class Setup:
    def __init__(self, initial_key: SetAccess | None = None) -> None:
        self.files, self.world, self.log = FaultyFiles(), World(), RecordingLog()
        self.files.make_dirs("data")
        self.keys = AdminKeys(self.files, self.world, self.log, "data", lambda: initial_key)


def test_initial_key_is_requested_only_while_no_key_exists() -> None:
    assert Setup(INITIAL_KEY).keys.pending_request(EMPTY_ACCESS) == INITIAL_KEY
    assert Setup(INITIAL_KEY).keys.pending_request(ACCESS_WITH_KEY) is None
    assert Setup().keys.pending_request(EMPTY_ACCESS) is None


@pytest.mark.parametrize("age_ms", [0, RESCUE_TTL_MS, RESCUE_TTL_MS + 1, -RESCUE_TTL_MS, -RESCUE_TTL_MS - 1])
def test_rescue_file_is_valid_for_ten_minutes(age_ms: int) -> None:
    setup = Setup()
    write_rescue_file(setup.files, "data", "rescue", SECRET_HASH, setup.world.wall_ms() - age_ms)
    is_valid = abs(age_ms) <= RESCUE_TTL_MS
    assert setup.keys.pending_request(ACCESS_WITH_KEY) == (
        SetAccess("rescue", True, admin=True, secret=SECRET_HASH) if is_valid else None
    )
    assert setup.files.exists(RESCUE_FILE) is is_valid


def test_rescue_file_is_removed_once_its_key_exists() -> None:
    setup = Setup()
    write_rescue_file(setup.files, "data", "ops", SECRET_HASH, setup.world.wall_ms())
    assert setup.keys.pending_request(ACCESS_WITH_KEY) is None
    assert not setup.files.exists(RESCUE_FILE)


@pytest.mark.parametrize(
    "overrides", [{"name": ANYBODY}, {"name": "a/b"}, {"sha256": "00"}, {"sha256": "?"}, {"name": 1}]
)
def test_invalid_rescue_file_is_logged_once(overrides: dict[str, Any]) -> None:
    """In particular, it must not grant admin access to anonymous clients."""
    setup = Setup()
    content = {"name": "rescue", "sha256": SECRET_HASH.hex(), "made_ms": setup.world.wall_ms(), **overrides}
    setup.files.replace(RESCUE_FILE, json.dumps(content).encode())
    assert [setup.keys.pending_request(ACCESS_WITH_KEY) for _ in range(3)] == [None] * 3
    [(_, event, fields)] = setup.log.events
    assert (event, fields["path"]) == ("admin_key_not_created", RESCUE_FILE)
    assert fields["message"]


def test_rescue_file_is_kept_after_transient_read_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_path: str) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    setup = Setup()
    write_rescue_file(setup.files, "data", "rescue", SECRET_HASH, setup.world.wall_ms())
    with monkeypatch.context() as patch:
        patch.setattr(setup.files, "read", fail)
        assert setup.keys.pending_request(ACCESS_WITH_KEY) is None
    assert setup.keys.pending_request(ACCESS_WITH_KEY) == SetAccess("rescue", True, admin=True, secret=SECRET_HASH)
