"""Authenticates a client: finds out which access key its connection has.

A client proves an access key by its secret, in the first frame of its connection (`Hello`), or by a certificate with
the name of the key. From then on, the connection has a number, its *actor*. The state authorizes every request by that
number (`state/access/keys.py`). So nothing here decides what a client may do.

If this node does not know the key or the secret, it may only lag. So it first waits until it has applied everything
that was acknowledged before, and checks again. A key therefore works on every node as soon as `kvstore access add` has
returned. A refusal comes late, so that a client that guesses, or tries again without a pause, costs little.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol import codec
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.raft.node import RaftNode
from kvstore.server.requests.replies import ClientConnection
from kvstore.state.access.keys import NODE
from kvstore.state.machine import Machine
from kvstore.system.env import Environment

# Shorter than a client waits for the response to its handshake.
REFUSED_AFTER_S = 0.25

Admitted = Callable[[KvError | None], None]


class Authenticator:
    """Each node has one."""

    def __init__(self, env: Environment, raft: RaftNode, machine: Callable[[], Machine], *, needs_key: bool) -> None:
        """With `needs_key`, nobody is admitted before the cluster has its first access key."""
        self._env = env
        self._raft = raft
        self._machine = machine
        self._needs_key = needs_key

    def admit(self, hello: codec.Hello, connection: ClientConnection, done: Admitted) -> None:
        """Call `done(None)` when the client may use the connection, otherwise `done(error)`: at once, or later."""
        if self._needs_key and self._machine().access.is_open and connection.actor != NODE:
            done(Unavailable("this cluster is about to get its first access key; try again in a moment"))
            return
        if self._prove(hello, connection):
            done(None)
            return

        def caught_up(error: KvError | None) -> None:
            if error is not None:
                done(error)
            elif self._prove(hello, connection):
                done(None)
            else:
                why = self._why_refused(hello, connection.certificate.name if connection.certificate else "")
                self._env.scheduler.call_later(REFUSED_AFTER_S, done, why)

        self._raft.read_index(caught_up)

    def _prove(self, hello: codec.Hello, connection: ClientConnection) -> bool:
        """Give the connection its actor. Return False if the client has not proved who it is."""
        access, actor = self._machine().access, connection.actor  # the program of an embedded store is `NODE` already
        if hello.name or hello.secret:
            proved = access.prove(hello.name, hello.secret)
            if proved is None:
                return False
            actor = proved
        elif connection.certificate is not None and connection.certificate.name in access.by_name:
            actor = access.by_name[connection.certificate.name].number
        if access.rights(actor) is None:
            return False
        connection.actor = actor
        return True

    def _why_refused(self, hello: codec.Hello, certified_name: str) -> Refused:
        if not (hello.name or hello.secret):
            why = "this cluster serves only clients with an access key"
            if certified_name:
                why += (
                    f", and none has the name of your certificate, {certified_name!r}: an admin makes one with "
                    f"`kvstore access add {certified_name} --certificate` and the rights that it needs"
                )
            else:
                why += ": its name and secret belong into the URL, as in kvstore://NAME:SECRET@host:port"
        elif self._machine().access.is_open:
            why = (
                f"this cluster has no access keys, so it does not know {hello.name!r}. If yours had some, this is "
                "another cluster, or a new and empty one: check the endpoints and the disks of the nodes. Otherwise "
                "use its URL without a key"
            )
        else:
            why = f"the access key {hello.name!r} does not exist, or its secret is wrong or has expired"
        return Refused(why, code="unauthenticated")


def key_revoked() -> Refused:
    """Return the error that closes the connection of a client whose access key is revoked."""
    return Refused("the access key of this connection is revoked, or one is needed now", code="unauthenticated")
