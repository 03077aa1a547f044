"""Validates each client frame, and passes it to the component that serves it.

An invalid request gets an `ErrorResult`. One that was not accepted, or whose outcome is unknown, gets a `Failure`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import cast

import msgspec

from kvstore.protocol import codec, limits, model, versions
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.server.access.authentication import key_revoked_error
from kvstore.server.components import Components
from kvstore.server.options import ServerOptions
from kvstore.server.reads.long_reads import Job
from kvstore.server.reads.reads import PendingRead
from kvstore.server.requests.replies import (
    ClientConnection,
    Reply,
    error_response,
    failure_response,
    leader_address,
    not_leader_error,
    read_error,
)
from kvstore.server.telemetry.reporter import Reporter
from kvstore.shares import ADMINS
from kvstore.state.access.keys import NOBODY
from kvstore.system.env import Environment
from kvstore.work import pause

# Requests that `_check_or_rewrite` may reject or rewrite before they enter the log.
_CHECKED_BY_LEADER = frozenset(
    {model.ExpireSessions, model.ExpireLeases, model.RaiseVersion, model.SkipRevisions, model.NoteBackup, model.Compact}
)


def _with_request(write: codec.Write, mutation: model.Mutation) -> tuple[codec.Write, model.Mutation]:
    """Return a copy of `write` that carries `mutation`, and the mutation as followers will decode it."""
    encoded = codec.encode_request(mutation)
    return msgspec.structs.replace(write, request=msgspec.Raw(encoded)), codec.decode_mutation(encoded)


class Dispatcher:
    """Serves the frames of a running node. `ServerNode.handle` describes the responses."""

    def __init__(self, options: ServerOptions, env: Environment, components: Components, reporter: Reporter) -> None:
        self._options = options
        self._env = env
        self._components = components
        self._raft = components.raft
        self._machine = components.machine
        self._reporter = reporter
        self._failure = partial(failure_response, components.raft)

    def dispatch(self, frame: codec.ClientFrame, reply: Reply, connection: ClientConnection | None) -> None:
        kind = type(frame)
        if kind is codec.Write:
            self._write(cast(codec.Write, frame), reply, connection)
        elif kind is codec.Read:
            self._read(cast(codec.Read, frame), reply, connection)
        elif isinstance(frame, codec.Intent):
            self._intent(frame, reply, connection)
        elif isinstance(frame, (codec.Watch, codec.WatchCredit, codec.WatchCancel)):
            self._watch(frame, reply, connection)
        elif isinstance(frame, codec.Hello):
            self._handle_hello(frame, reply, connection)
        elif isinstance(frame, codec.StatusRequest):
            self._send_status(frame, reply, NOBODY if connection is None else connection.credential_id)
        elif isinstance(frame, codec.Relayed):
            self._components.relay.forward(frame, reply, connection)
        else:
            self._handle_admin(frame, reply, NOBODY if connection is None else connection.credential_id)

    def _write(self, frame: codec.Write, reply: Reply, connection: ClientConnection | None) -> None:
        raft = self._raft
        components = self._components
        credential_id = NOBODY if connection is None else connection.credential_id
        if not raft.is_leader:
            reply(self._failure(frame.id, not_leader_error(raft)))
            return
        try:
            mutation = codec.decode_mutation(frame.request)
            limits.check_mutation(mutation, len(frame.request))
            if type(mutation) in _CHECKED_BY_LEADER:
                frame, mutation = _with_request(frame, self._check_or_rewrite(mutation, credential_id))
            if components.quota.exceeded:
                components.quota.check(mutation)
            if (frame.session | frame.seq | frame.acked_below) >> 63:  # non-zero if any is negative or too large
                raise Refused("session, seq and acked_below must be between 0 and 2^63 - 1")
            if components.batcher.entry_version < versions.VERSION:
                versions.check(mutation, components.batcher.entry_version)
            if raft.machine.damage:  # once committed, a write that cannot be applied would stop this node
                self._machine.reader.check_readable(mutation)
        except Refused as error:
            # An earlier attempt may have succeeded, say before the quota was exceeded. If so, replay its response.
            cached = self._machine.reader.stored_response(frame, credential_id)
            reply(error_response(frame.id, error) if cached is None else codec.Answer(frame.id, msgspec.Raw(cached)))
            return
        except (Unavailable, OSError) as error:
            reply(self._failure(frame.id, error if isinstance(error, Unavailable) else read_error(error)))
            return
        if type(mutation) is not model.Put and components.read_only.only_reads(mutation, credential_id):
            share_owner = components.access.share_owner(credential_id)
            cpu_account = components.access.cpu_account(credential_id)
            read = PendingRead(frame.id, cast(model.Read, mutation), reply, connection, share_owner, cpu_account)
            components.read_only.serve(frame, credential_id, read)
            return
        if components.intents.granted:
            if type(mutation) is model.RunCommands and mutation.defers:
                if (deferred := components.intents.defer(mutation, credential_id)) is not mutation:
                    with suppress(Refused):  # ignore the intents if the markers make the request too large
                        frame, mutation = _with_request(frame, deferred)
            elif components.intents.delays_write(
                frame, mutation, credential_id, partial(self._submit, frame, mutation, reply, credential_id)
            ):
                return
        self._submit(frame, mutation, reply, credential_id)

    def _submit(self, frame: codec.Write, mutation: model.Mutation, reply: Reply, credential_id: int) -> None:
        access = self._components.access
        if access.share_owner(credential_id) == ADMINS:
            self._components.batcher.submit(frame, mutation, reply, credential_id, access.cpu_account(credential_id))
        else:
            self._components.admission.submit(frame, mutation, reply, credential_id)

    def _check_or_rewrite(self, mutation: model.Mutation, credential_id: int) -> model.Mutation:
        """Check a compaction, or stamp a `NoteBackup` with this node's time.

        Raises `Refused` if the compaction must wait for a backup follower, or if only the leader may propose the
        request.
        """
        if isinstance(mutation, model.Compact):
            is_admin = self._components.access.share_owner(credential_id) == ADMINS
            if is_admin and self._components.reads.followers.should_delay_compaction(mutation.revision):
                message = "a backup follower has not saved these revisions yet; try again in a moment"
                raise Refused(message, code="backup_behind")
            return mutation
        if not isinstance(mutation, model.NoteBackup):
            raise Refused("this request is internal to the cluster, and cannot be sent by a client")
        return msgspec.structs.replace(mutation, clock_ms=self._env.clock.wall_ms())

    def _read(self, frame: codec.Read, reply: Reply, connection: ClientConnection | None) -> None:
        try:
            request = codec.decode_read(frame.request)
            limits.check_read(request, len(frame.request))
            if frame.level not in (codec.ReadLevel.LINEARIZABLE, codec.ReadLevel.LOCAL):
                raise Refused(f"unknown read level {frame.level}")
        except Refused as error:
            reply(error_response(frame.id, error))
            return
        components = self._components
        credential_id = NOBODY if connection is None else connection.credential_id
        cpu_account = components.access.cpu_account(credential_id)
        if type(request) is model.ReadChanges:
            if not self._raft.is_leader:
                reply(self._failure(frame.id, not_leader_error(self._raft)))
                return
            if self._machine.reader.authorize_read(request, credential_id) is None:
                components.time.refund_changes(cpu_account)
        read = PendingRead(
            frame.id, request, reply, connection, components.access.share_owner(credential_id), cpu_account
        )
        if frame.level != codec.ReadLevel.LOCAL:
            components.reads.linearizable(read)
        elif type(request) is not model.RunCommands or not components.intents.delays_read(
            connection, partial(components.reads.local, read, frame.min_revision)
        ):
            components.reads.local(read, frame.min_revision)

    def _intent(self, frame: codec.Intent, reply: Reply, connection: ClientConnection | None) -> None:
        if self._raft.is_leader:
            self._components.intents.handle(frame, reply, connection)
        else:
            reply(self._failure(frame.id, not_leader_error(self._raft)))

    def _watch(
        self,
        frame: codec.Watch | codec.WatchCredit | codec.WatchCancel,
        reply: Reply,
        connection: ClientConnection | None,
    ) -> None:
        if connection is None:
            reply(error_response(frame.id, Refused("a watch requires a connection")))
        elif isinstance(frame, codec.Watch):
            self._components.watches.open(frame, reply, connection)
        elif isinstance(frame, codec.WatchCredit):
            self._components.watches.credit(frame, connection)
        else:
            self._components.watches.cancel(frame, connection)

    def _handle_hello(self, hello: codec.Hello, reply: Reply, connection: ClientConnection | None) -> None:
        cluster_id = self._options.cluster_id
        tls = self._env.tls

        def respond(error: KvError | None) -> None:
            if error is not None:
                reply(self._failure(0, error))
            else:
                leader = leader_address(self._raft)
                reply(codec.Welcome(hello.id, hello.protocol, cluster_id, self._options.name, leader))

        needs_certificate = tls is not None and not tls.accepts_plain and not hello.name
        if (
            needs_certificate
            and connection is not None
            and not (connection.certificate and connection.certificate.name)
        ):
            message = (
                "this node requires a client certificate or an access key. Create a certificate with `kvstore certs "
                "client NAME`, and pass it as in kvstore://host:port?ca=ca.pem&certificate=NAME.pem"
            )
            respond(Refused(message, code="certificate_missing"))
        elif hello.protocol not in (codec.PROTOCOL_VERSION, codec.PREVIOUS_PROTOCOL):
            respond(codec.protocol_mismatch(hello.protocol))
        elif hello.cluster_id and hello.cluster_id != cluster_id:
            message = f"this is cluster {cluster_id}, not {hello.cluster_id}; check the endpoints"
            respond(Refused(message, code="wrong_cluster"))
        elif connection is None:
            respond(None)  # without a connection, requests are anonymous
        else:
            self._components.authenticator.admit(hello, connection, respond)

    def _send_status(self, frame: codec.StatusRequest, reply: Reply, credential_id: int) -> None:
        """Respond with the status, which clients need to find the leader. Only admins see peer addresses and ids."""
        permissions = self._machine.access.rights(credential_id)
        try:
            if permissions is None:
                raise key_revoked_error()
            if frame.digest:
                permissions.check_read(b"", b"")
        except Refused as error:
            reply(error_response(frame.id, error))
            return

        def respond() -> None:
            while frame.digest and self._machine.is_applying and pause():
                pass  # the digest must not include a partly applied entry
            try:
                status = self._reporter.status(digest=frame.digest)
            except OSError as error:
                reply(self._failure(frame.id, read_error(error)))
                return
            if not permissions.is_admin:
                members = tuple(
                    msgspec.structs.replace(member, peer_address="", node_id="") for member in status.members
                )
                status = msgspec.structs.replace(status, members=members, node_id="")
            reply(codec.StatusAnswer(frame.id, status))

        if frame.digest:
            job = Job(
                respond,
                lambda error: reply(self._failure(frame.id, error)),
                True,
                self._components.access.cpu_account(credential_id),
            )
            self._components.reads.long_reads.run(credential_id, job)
        else:
            respond()

    def _handle_admin(self, frame: codec.ClientFrame, reply: Reply, credential_id: int) -> None:
        raft = self._raft

        def done(error: KvError | None) -> None:
            if error is not None:
                reply(self._failure(frame.id, error))
            else:
                reply(codec.AdminAnswer(frame.id, raft.members))

        permissions = self._machine.access.rights(credential_id)
        if not raft.is_leader:
            done(not_leader_error(raft))
        elif self._components.is_catching_up or (
            isinstance(frame, (codec.MemberAdd, codec.MemberPromote))
            and self._components.maintenance.is_raising_version
        ):
            reason = "the leader is still applying pending log entries; try again"
            done(Unavailable(reason, code="membership_busy"))
        elif permissions is None or not permissions.is_admin:
            reply(
                error_response(
                    frame.id, key_revoked_error() if permissions is None else permissions.admin_required_error()
                )
            )
        elif isinstance(frame, codec.MemberAdd):
            if frame.cluster_id != self._options.cluster_id:
                message = f"this is cluster {self._options.cluster_id}, but the new node belongs to {frame.cluster_id}"
                done(Refused(f"{message}; join with this cluster's token", code="wrong_cluster"))
                return
            learner = model.Member(frame.name, frame.peer_address, frame.client_address, frame.node_id, voter=False)
            raft.changes.add_learner(learner, done, version=self._components.batcher.entry_version)
        elif isinstance(frame, codec.MemberPromote):
            raft.changes.promote(frame.name, done, version=self._components.batcher.entry_version)
        elif isinstance(frame, codec.MemberRemove):
            raft.changes.remove(frame.name, done, force=frame.force)
        else:
            assert isinstance(frame, codec.TransferLeader), f"unexpected frame type {type(frame).__name__}"
            raft.transfer(frame.name, done)
