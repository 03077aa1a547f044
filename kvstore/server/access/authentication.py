"""Authenticates clients by mapping each connection to an access key.

A client presents either the key's secret, in its `Hello` frame, or a certificate issued in the key's name. The
connection is then assigned a number, the *actor*, which the state machine uses to authorise every request
(`state/access/keys.py`).

An unknown key or secret may only mean that this node is lagging, so the node catches up with the leader and checks
again. As a result, a key works on every node as soon as `kvstore access add` returns. Rejections are delayed to slow
down clients that guess secrets or retry without backoff.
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

# Must be shorter than the client's handshake timeout.
REFUSED_AFTER_S = 0.25

Admitted = Callable[[KvError | None], None]


class Authenticator:
    def __init__(self, env: Environment, raft: RaftNode, machine: Callable[[], Machine], *, needs_key: bool) -> None:
        """With `needs_key`, clients are rejected until the cluster's first access key exists."""
        self._env = env
        self._raft = raft
        self._machine = machine
        self._needs_key = needs_key

    def admit(self, hello: codec.Hello, connection: ClientConnection, done: Admitted) -> None:
        """Authenticate the client and call `done`, possibly later, with None on success or with the error."""
        if self._needs_key and self._machine().access.is_open and connection.actor != NODE:
            done(Unavailable("this cluster is still creating its first access key; try again in a moment"))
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
        """Set the connection's actor from its credentials. Return False if they are missing or invalid."""
        access, actor = self._machine().access, connection.actor  # an embedded store's client is already `NODE`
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
            why = "this cluster requires an access key"
            if certified_name:
                why += (
                    f", and no key matches the name in your certificate, {certified_name!r}: ask an admin to run "
                    f"`kvstore access add {certified_name} --certificate` with the permissions that you need"
                )
            else:
                why += ": put its name and secret in the URL, as in kvstore://NAME:SECRET@host:port"
        elif self._machine().access.is_open:
            why = (
                f"this cluster has no access keys, so {hello.name!r} is unknown. If your cluster does use keys, you "
                "have reached a different or newly created one: check the endpoints and the nodes' disks. Otherwise, "
                "remove the key from the URL"
            )
        else:
            why = f"the access key {hello.name!r} does not exist, or its secret is wrong or has expired"
        return Refused(why, code="unauthenticated")


def key_revoked() -> Refused:
    """Return the error for a client whose access has been revoked."""
    return Refused("this connection's access key was revoked, or a key is now required", code="unauthenticated")
