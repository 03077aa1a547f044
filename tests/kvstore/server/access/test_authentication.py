"""Client authentication on a node that may be lagging."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError, Unavailable
from kvstore.protocol.secret import hash_secret
from kvstore.raft.node import RaftNode
from kvstore.server.access.authentication import REJECTION_DELAY_S, Authenticator
from kvstore.server.requests.replies import ClientConnection
from kvstore.state.access.keys import NOBODY, NODE, Access
from kvstore.state.machine import Machine
from tests.kvstore.server.fakes import FakeRaft, World, virtual_environment

SECRET = "s" * 32
KEY = model.SetAccess("ops", True, admin=True, secret=hash_secret(SECRET))
EMPTY_ACCESS = Access({}, NODE)
ACCESS_WITH_KEY = EMPTY_ACCESS.with_change(KEY, 0, 0)


class Setup:
    def __init__(self, access: Access, *, needs_key: bool = False) -> None:
        self.world, self.raft = World(), FakeRaft()
        self.machine = machine = cast(Machine, SimpleNamespace(access=access, revision=1))
        env = virtual_environment(self.world)
        raft = cast(RaftNode, self.raft)
        self.authenticator = Authenticator(env, raft, machine, needs_key=lambda: needs_key)
        self.connection = SimpleNamespace(credential_id=NOBODY, certificate=None)
        self.responses: list[KvError | None] = []

    def admit(self, name: str = "", secret: str = SECRET) -> None:
        hello = codec.Hello(1, codec.PROTOCOL_VERSION, "", name, secret if name else "")
        self.authenticator.admit(hello, cast(ClientConnection, self.connection), self.responses.append)

    def codes(self) -> list[str]:
        return ["" if response is None else response.code for response in self.responses]


def test_known_key_is_admitted_without_read_barrier() -> None:
    setup = Setup(ACCESS_WITH_KEY)
    setup.admit("ops")
    assert (setup.codes(), setup.raft.barriers) == ([""], [])
    assert setup.connection.credential_id == ACCESS_WITH_KEY.authenticate("ops", SECRET)


def test_certificate_authenticates_key_of_same_name() -> None:
    setup = Setup(ACCESS_WITH_KEY)
    setup.connection.certificate = SimpleNamespace(name="ops")
    setup.admit()
    assert setup.codes() == [""]
    assert setup.connection.credential_id == ACCESS_WITH_KEY.by_name["ops"].number
    permissions = ACCESS_WITH_KEY.rights(setup.connection.credential_id)
    assert permissions is not None
    assert permissions.is_admin


def test_lagging_node_catches_up_before_rejecting_key() -> None:
    setup = Setup(EMPTY_ACCESS)
    setup.admit("ops")
    assert setup.responses == []
    setup.machine.access = ACCESS_WITH_KEY
    setup.raft.confirm()
    assert setup.codes() == [""]


@pytest.mark.parametrize(
    ("access", "name", "secret", "reason"),
    [
        (ACCESS_WITH_KEY, "", "", "requires an access key"),
        (ACCESS_WITH_KEY, "ops", "t" * 32, "its secret is wrong"),
        (ACCESS_WITH_KEY, "nobody", SECRET, "does not exist"),
        (EMPTY_ACCESS, "ops", SECRET, "has no access keys"),
    ],
)
def test_rejection_is_delayed_and_includes_reason(access: Access, name: str, secret: str, reason: str) -> None:
    setup = Setup(access)
    setup.admit(name, secret)
    setup.raft.confirm()
    setup.world.advance(REJECTION_DELAY_S / 2)
    assert setup.responses == []
    setup.world.advance(REJECTION_DELAY_S)
    [error] = setup.responses
    assert error is not None
    assert error.code == "unauthenticated"
    assert reason in error.message
    assert SECRET not in error.message


def test_certificate_without_key_is_rejected_with_hint() -> None:
    setup = Setup(ACCESS_WITH_KEY)
    setup.connection.certificate = SimpleNamespace(name="shop")
    setup.admit()
    setup.raft.confirm()
    setup.world.advance(REJECTION_DELAY_S)
    [error] = setup.responses
    assert error is not None
    assert "`kvstore access add shop --certificate`" in error.message


def test_unknown_key_gets_retryable_error_without_leader() -> None:
    setup = Setup(ACCESS_WITH_KEY)
    setup.admit("new")
    setup.raft.confirm(Unavailable("no leader", code="no_leader"))
    assert setup.codes() == ["no_leader"]


def test_node_is_unavailable_until_initial_key_exists() -> None:
    setup = Setup(EMPTY_ACCESS, needs_key=True)
    setup.admit()
    assert setup.codes() == ["unavailable"]
    setup.machine.access = ACCESS_WITH_KEY
    setup.admit("ops")
    assert setup.codes() == ["unavailable", ""]
