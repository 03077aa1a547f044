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
OPEN = Access({}, NODE)
CLOSED = OPEN.after(KEY, 0, 0)


class Setup:
    def __init__(self, access: Access, *, needs_key: bool = False) -> None:
        self.world, self.raft, self.access = World(), FakeRaft(), access

        def machine() -> Machine:
            return cast(Machine, SimpleNamespace(access=self.access))

        env, raft = virtual_environment(self.world), cast(RaftNode, self.raft)
        self.admission = Authenticator(env, raft, machine, needs_key=needs_key)
        self.connection = SimpleNamespace(actor=NOBODY, certificate=None)
        self.answers: list[KvError | None] = []

    def admit(self, name: str = "", secret: str = SECRET) -> None:
        hello = codec.Hello(1, codec.PROTOCOL_VERSION, "", name, secret if name else "")
        self.admission.admit(hello, cast(ClientConnection, self.connection), self.answers.append)

    def codes(self) -> list[str]:
        return ["" if response is None else response.code for response in self.answers]


def test_a_known_key_is_admitted_at_once_also_without_a_leader() -> None:
    setup = Setup(CLOSED)
    setup.admit("ops")
    assert (setup.codes(), setup.raft.barriers) == ([""], [])
    assert setup.connection.actor == CLOSED.authenticate("ops", SECRET)


def test_a_certificate_with_the_name_of_a_key_also_proves_it() -> None:
    setup = Setup(CLOSED)
    setup.connection.certificate = SimpleNamespace(name="ops")
    setup.admit()
    assert setup.codes() == [""]
    assert setup.connection.actor == CLOSED.by_name["ops"].number
    rights = CLOSED.rights(setup.connection.actor)
    assert rights is not None
    assert rights.is_admin


def test_a_node_that_lags_learns_of_a_key_before_it_refuses_it() -> None:
    setup = Setup(OPEN)
    setup.admit("ops")
    assert setup.answers == []
    setup.access = CLOSED
    setup.raft.confirm()
    assert setup.codes() == [""]


@pytest.mark.parametrize(
    ("access", "name", "secret", "reason"),
    [
        (CLOSED, "", "", "requires an access key"),
        (CLOSED, "ops", "t" * 32, "its secret is wrong"),
        (CLOSED, "nobody", SECRET, "does not exist"),
        (OPEN, "ops", SECRET, "has no access keys"),
    ],
)
def test_a_refusal_comes_late_and_says_why(access: Access, name: str, secret: str, why: str) -> None:
    setup = Setup(access)
    setup.admit(name, secret)
    setup.raft.confirm()
    setup.world.advance(REJECTION_DELAY_S / 2)
    assert setup.answers == []
    setup.world.advance(REJECTION_DELAY_S)
    [refused] = setup.answers
    assert refused is not None
    assert refused.code == "unauthenticated"
    assert why in refused.message
    assert SECRET not in refused.message


def test_a_refusal_names_the_certificate_that_has_no_access_key() -> None:
    setup = Setup(CLOSED)
    setup.connection.certificate = SimpleNamespace(name="shop")
    setup.admit()
    setup.raft.confirm()
    setup.world.advance(REJECTION_DELAY_S)
    [refused] = setup.answers
    assert refused is not None
    assert "`kvstore access add shop --certificate`" in refused.message


def test_without_a_leader_nobody_is_refused_for_good() -> None:
    setup = Setup(CLOSED)
    setup.admit("new")
    setup.raft.confirm(Unavailable("no leader", code="no_leader"))
    assert setup.codes() == ["no_leader"]


def test_nobody_is_served_before_the_first_key_exists() -> None:
    setup = Setup(OPEN, needs_key=True)
    setup.admit()
    assert setup.codes() == ["unavailable"]
    setup.access = CLOSED
    setup.admit("ops")
    assert setup.codes() == ["unavailable", ""]
