"""Authenticates clients by mapping each connection to an access key.

A client presents either the key's secret, in its `Hello` frame, or a certificate issued in the key's name. The
connection is then assigned a number, the *credential id*, which the state machine uses to authorise every request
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
REJECTION_DELAY_S = 0.25

AuthCallback = Callable[[KvError | None], None]


class Authenticator:
    def __init__(self, env: Environment, raft: RaftNode, machine: Machine, *, needs_key: Callable[[], bool]) -> None:
        """While `needs_key()` is true, clients are rejected until the cluster's first access key exists."""
        self._env = env
        self._raft = raft
        self._machine = machine
        self._needs_key = needs_key

    def admit(self, hello: codec.Hello, connection: ClientConnection, done: AuthCallback) -> None:
        """Authenticate the client and call `done`, possibly later, with None on success or with the error."""
        if self._machine.access.is_open and self._needs_key() and connection.credential_id != NODE:
            done(Unavailable("this cluster is still creating its first access key; try again in a moment"))
            return
        if self._check_credentials(hello, connection):
            done(None)
            return

        def on_caught_up(error: KvError | None) -> None:
            if error is not None:
                done(error)
            elif self._check_credentials(hello, connection):
                done(None)
            else:
                rejection = self._rejection_error(hello, connection.certificate.name if connection.certificate else "")
                self._env.scheduler.call_later(REJECTION_DELAY_S, done, rejection)

        self._raft.read_index(on_caught_up)

    def _check_credentials(self, hello: codec.Hello, connection: ClientConnection) -> bool:
        """Set the connection's credential id from its credentials. Return False if they are missing or invalid."""
        access = self._machine.access
        credential_id = connection.credential_id  # an embedded store's client is already `NODE`
        if hello.name or hello.secret:
            authenticated = access.authenticate(hello.name, hello.secret)
            if authenticated is None:
                return False
            credential_id = authenticated
        elif connection.certificate is not None and connection.certificate.name in access.by_name:
            credential_id = access.by_name[connection.certificate.name].number
        if access.rights(credential_id) is None:
            return False
        connection.credential_id = credential_id
        return True

    def _rejection_error(self, hello: codec.Hello, certified_name: str) -> Refused:
        if not (hello.name or hello.secret):
            message = "this cluster requires an access key"
            if certified_name:
                message += (
                    f", and no key matches the name in your certificate, {certified_name!r}: ask an admin to run "
                    f"`kvstore access add {certified_name} --certificate` with the permissions that you need"
                )
            else:
                message += ": put its name and secret in the URL, as in kvstore://NAME:SECRET@host:port"
        elif self._machine.access.is_open:
            message = (
                f"this cluster has no access keys, so {hello.name!r} is unknown. If your cluster does use keys, you "
                "have reached a different or newly created one: check the endpoints and the nodes' disks. Otherwise, "
                "remove the key from the URL"
            )
        else:
            message = f"the access key {hello.name!r} does not exist, or its secret is wrong or has expired"
        if not self._machine.revision and not self._machine.access.is_open:
            message += ". This cluster is empty: if it should contain data, first check that its disks are mounted"
        return Refused(message, code="unauthenticated")


def key_revoked_error() -> Refused:
    return Refused("this connection's access key was revoked, or a key is now required", code="unauthenticated")
