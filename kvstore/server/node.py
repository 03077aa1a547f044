"""`ServerNode` puts a node together: storage, state, consensus and listeners. All requests come in at `handle`.

`handle(frame, reply)` takes a frame of the native protocol, from the native listener or from an embedded client. It
calls `reply` exactly once with the response, at once or later on the event loop:

- the first frame of a connection goes to `Authenticator`, which authenticates the client;
- writes are validated in `_write`, and go to the `Batcher`. Without an admin key, they pass `AdmissionControl` first,
  which keeps unauthorized writes out of the log;
- a follower responds to a write with `not_leader` and the leader's address. If a client cannot reach that address, it
  asks the follower to forward the request (`listeners/relay.py`);
- a write that only reads is served as a linearizable read (`writes/read_only.py`);
- reads are validated in `_read`, and go to `Reads`;
- write intents go to `WriteIntents`, which may also make a write wait;
- watches go to the `WatchHub`, which sends their events through the client's connection;
- membership changes and leadership transfers go to consensus.

An invalid request gets an `ErrorResult`. If a request was not accepted, or its outcome is unknown, the response is a
`Failure`.

**Start**: lock the directory, open consensus (which opens log and state), open the listeners. Only then claim the
directory for this node and cluster, and serve requests: a first start that fails leaves nothing that would stop the
next one. An initial member of a new cluster opens its listeners first, and waits for the bootstrap
(`raft/membership/bootstrap.py`). Meanwhile it tells clients and probes what it waits for.

**Stop**: stop reading, transfer leadership, drain the requests in flight, close the listeners, stop consensus. Each
step has a timeout.

After a storage failure, the node reopens log and state (`recovery.py`). This is like a start, but the directory stays
locked and the listeners stay open. If damage keeps it from opening the state, or stops it twice at the same entry, it
rejects all requests until the state is repaired (`raft/snapshot/repair.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, cast

import msgspec
from msgspec import Struct

from kvstore.protocol import codec, defaults, limits, model, versions
from kvstore.protocol.addresses import cannot_listen, is_loopback_address
from kvstore.protocol.alarms import STATE_DAMAGED
from kvstore.protocol.errors import KvError, Refused, StartupError, Unavailable
from kvstore.raft.log.storage_failure import StateDamaged, StorageFailure, check_headroom, is_damage_confirmed
from kvstore.raft.membership.bootstrap import Bootstrap, derive_cluster_id
from kvstore.raft.membership.proofs import LostKey
from kvstore.raft.node import RaftNode
from kvstore.raft.snapshot.repair import Repair
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.connection import NOT_BOOTSTRAPPED
from kvstore.server.access.admin_keys import AdminKeys
from kvstore.server.access.authentication import Authenticator, key_revoked
from kvstore.server.identity import DataDirectory, Meta, check_name
from kvstore.server.listeners.certificate import NodeCertificate
from kvstore.server.listeners.native import NativeListener, NativeStats
from kvstore.server.listeners.relay import Relay
from kvstore.server.reads.long_reads import Job
from kvstore.server.reads.reads import Reads, Waiting
from kvstore.server.reads.watch import WatchHub
from kvstore.server.recovery import Recovery
from kvstore.server.requests.replies import (
    ClientConnection,
    Reply,
    not_leading,
    refusal,
    shutting_down,
    starting,
    unreadable,
)
from kvstore.server.requests.slow_requests import SlowRequests
from kvstore.server.scrub import Scrub
from kvstore.server.telemetry.recent_logs import RecentEvents
from kvstore.server.upgrade import upgrade
from kvstore.server.writes.admission_control import AdmissionControl
from kvstore.server.writes.batcher import Batcher
from kvstore.server.writes.intents import WriteIntents
from kvstore.server.writes.log_clock import LogClock
from kvstore.server.writes.maintenance import Maintenance
from kvstore.server.writes.quota import QUOTA, Quota
from kvstore.server.writes.read_only import ReadOnlyWrites
from kvstore.shares import ADMINS, TimeShares, keep_alive_account
from kvstore.state.access.keys import NOBODY, Access
from kvstore.state.backup_notes import BACKUP_FAILED
from kvstore.state.extension import CommandClock
from kvstore.state.machine import Machine, inspect_checkpoint
from kvstore.state.mvcc import Retention
from kvstore.state.storage.storage import OpenStorage, RocksStorage
from kvstore.system.env import Environment, Log
from kvstore.system.shortage import is_io_error
from kvstore.system.timing.meters import Meter
from kvstore.system.tls.certificates import CertificateFiles
from kvstore.work import pause

if TYPE_CHECKING:
    from kvstore.server.telemetry.http import HttpListener

# How long a stopping leader tries to transfer leadership: a few election timeouts. If it fails, the others elect a
# leader.
TRANSFER_S = 2.0
# How long a stopping node waits for the responses to proposed requests.
DRAIN_S = 2.0


class ServerOptions(Struct, frozen=True, kw_only=True):
    """The options of one node.

    - `members`: the initial members, with this node. Empty if it joins a cluster, or has a data directory already.
    - `founding_id`: from the names of the initial members and the token. With it, an empty node bootstraps a cluster.
    - `cluster_id`, `ancestors`: those of the cluster that an empty node joins.
    - `founders`: the node ids of the initial members. `start` reads them from the directory, like the two above.
    - `client_listen`, `http_listen`: if empty, there is no such listener. An embedded store has none.
    - `peer_advertise`, `client_advertise`: the addresses that others and clients are told, if not the above.
    - `certificates`: the connections of the node use TLS. None: they do not.
    - `insecure`: also accept connections without TLS, and clients without a certificate.
    - `quota_bytes`, `client_rate`: 0 means without a limit.
    - `scrub_interval_s`: how often all data is read and compared with the other replicas. 0 means never.
    - `admin_key`: creates the first access key. Until the cluster has one, the node serves nobody.
    """

    name: str
    data_dir: str
    founding_id: str = ""
    cluster_id: str = ""
    ancestors: tuple[str, ...] = ()
    founders: tuple[str, ...] = ()
    members: tuple[model.Member, ...] = ()
    peer_listen: str = ""
    client_listen: str = ""
    http_listen: str = ""
    peer_advertise: str = ""
    client_advertise: str = ""
    certificates: CertificateFiles | None = None
    insecure: bool = False
    heartbeat_ms: int = defaults.HEARTBEAT_MS
    election_min_ms: int = defaults.ELECTION_MIN_MS
    election_max_ms: int = defaults.ELECTION_MAX_MS
    quota_bytes: int = defaults.QUOTA_BYTES
    client_rate: int = 0
    retention: Retention = Retention()
    scrub_interval_s: float = defaults.SCRUB_INTERVAL_S
    version: str = ""
    admin_key: model.SetAccess | None = None


# Requests that `_check_or_rewrite` may refuse or rewrite before they enter the log.
_CHECKED_BY_LEADER = frozenset(
    {model.ExpireSessions, model.ExpireLeases, model.RaiseVersion, model.SkipRevisions, model.NoteBackup, model.Compact}
)

RaftFactory = Callable[[ServerOptions, Environment, str, Log], RaftNode]


def _with_request(write: codec.Write, mutation: model.Mutation) -> tuple[codec.Write, model.Mutation]:
    """Return the write with another request, and that request as the followers will decode it."""
    encoded = codec.encode_request(mutation)
    return msgspec.structs.replace(write, request=msgspec.Raw(encoded)), codec.decode_mutation(encoded)


class ServerNode:
    """One node. Call `start`, then `handle` for each request, then `stop`."""

    def __init__(
        self,
        options: ServerOptions,
        env: Environment,
        log: Log,
        open_raft: RaftFactory,
        open_storage: OpenStorage = RocksStorage,
    ) -> None:
        """`open_raft(options, env, data_dir, log)` builds consensus. `assembly.build_node` passes the real one."""
        self.options = options
        self._env = env
        self._log = RecentEvents(log, env.clock)
        self._slow = SlowRequests(env.clock, lambda: self.machine.access)
        self.time = TimeShares(env.clock.monotonic, env.scheduler.call_later)
        self._open_raft, self._open_storage = open_raft, open_storage
        self._running = False  # true while requests are taken
        self._started = self._stopped = False
        self._directory: DataDirectory
        self.bootstrap: Bootstrap | None = None  # while this node waits for it
        self.repair: Repair | None = None  # while the damaged state is being replaced
        self._damage: StateDamaged | None = None  # the next reopening has to replace the state
        self._failed_index, self._failing_since = -1, env.clock.monotonic()  # where storage last failed, and since when
        self._raft: RaftNode
        self._log_clock: LogClock
        self._command_clock: CommandClock
        self._batcher: Batcher
        self._screening: AdmissionControl
        self._intents: WriteIntents
        self._reads: Reads
        self._read_only: ReadOnlyWrites
        self._watches: WatchHub
        self._relay: Relay
        self._maintenance: Maintenance
        self._scrub: Scrub
        self._authenticator: Authenticator
        self._access: Access  # as the connections and watches were last authorized by it
        self._quota: Quota
        self.listener: NativeListener | None = None
        self.http: HttpListener | None = None
        self._certificate: NodeCertificate | None = None
        self.leader_changes = 0
        self.on_fatal: Callable[[KvError], None] = lambda _error: None
        self.on_recovered: Callable[[], None] = lambda: None
        self._recovery = Recovery(env, self._log, self._probe_room, self._reopen, self._gave_up)
        self._lost: KvError | None = None  # the reason if log and state could not be opened anew

    # --- start and stop -----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the node. In a new cluster, this returns only when all initial members run, and with a damaged state
        only when that is repaired. Both waits may be cancelled.

        Raises `StartupError`, and then leaves nothing open.
        """
        options = self.options
        check_name(options.name)
        self._check_listeners()
        if options.certificates is not None:
            self._certificate = NodeCertificate(
                options.name, options.certificates, self._env, self._log, accepts_plain=options.insecure
            )
            self._env = msgspec.structs.replace(self._env, tls=self._certificate.tls)
        self._directory = DataDirectory(self._env.files, options.data_dir)
        try:
            await self._open()
        except BaseException as error:
            if self.listener is not None:
                self.listener.stop_accepting()
            await self._close_listeners()
            self.listener = self.http = None
            self._directory.close()
            if isinstance(error, OSError):
                raise StartupError(f"cannot open the data in {options.data_dir}: {error}") from error
            raise
        self._started = True
        if self._certificate is not None:
            self._certificate.start(options.client_advertise or options.client_listen)
        self._serve()

    async def _open(self) -> None:
        options = self.options
        meta = self._directory.check(options.name, options.cluster_id, options.founding_id)
        if meta is not None:
            upgrade(self._env.files, self._open_storage, self._directory, meta)
        joins = meta is None and bool(options.cluster_id)
        if joins:
            self._directory.first_log(self._env.rng)
            meta = Meta.of(options.name, options.cluster_id, options.ancestors)
        elif meta is None or not meta.is_bootstrapped:
            meta = await self._bootstrap_cluster(meta)
        options = self.options = msgspec.structs.replace(
            options, cluster_id=meta.cluster_id, ancestors=meta.ancestors, founders=meta.founders
        )
        self._raft = await self._start_raft()
        try:
            self._assemble()
            self._access = self.machine.access
            self._refuse_revoked()
            await self._open_listeners()
            if joins:
                self._directory.claim(meta)
        except BaseException:
            await self._recovery.stop()
            await self._raft.stop()
            raise

    async def _start_raft(self) -> RaftNode:
        """Open log and state, after a repair if the state is damaged. Raises OSError and `StartupError`."""
        env, data_dir = self._env, self.options.data_dir
        raft = self._open_raft(self.options, env, data_dir, self._log)
        damage, self._damage = self._damage, None
        if damage is not None and damage.replacement:
            kept = StateDirectory(env.files, f"{data_dir}/state").replace_damaged(damage.replacement, damage.damage)
            self._log.warning("the state is repaired", damaged_files=kept)
        elif damage is not None:
            await self._repair(raft, damage.damage, self._failed_index + 1)
        while True:  # `Repair` gives up after `REPAIRS_MAX`, and waits between attempts after an I/O error
            try:
                await raft.start()
            except StartupError as error:
                if error.code != "state_damaged" or isinstance(error, LostKey):
                    raise
                await self._repair(raft, error.message)
            else:
                return raft

    async def _repair(self, raft: RaftNode, damage: str, failed_entry: int = 0) -> None:
        env = self._env
        if self._stopped:
            raise asyncio.CancelledError
        confirmed = is_damage_confirmed(damage, env.clock.monotonic() - self._failing_since)
        inspect = partial(inspect_checkpoint, self._open_storage, is_cancelled=lambda: self._stopped)
        try:
            self.repair = Repair(raft.config, env, self.options.data_dir, inspect, self._log, damage, failed_entry)
        except StartupError as error:
            if not is_io_error(damage):
                raise
            advice = f"Start the node again, and read on only if the error persists: {error.message}"
            raise StartupError(f"the disk cannot be read ({damage}). {advice}") from error
        try:
            if env.tls is not None and not self._started:
                env.tls.trust.set_revoked(self._directory.revoked())
            await self._open_listeners()
            await self.repair.run(is_confirmed=confirmed)
        finally:
            self.repair = None

    async def _bootstrap_cluster(self, restored: Meta | None) -> Meta:
        """Wait until the cluster is bootstrapped, and record it. `restored` is the `META` that a restore has
        written."""
        options = self.options
        if restored is None and not options.founding_id:
            if self._directory.has_log:
                self._directory.first_log(self._env.rng)  # raises if the directory has data, and has lost its META
            raise StartupError(
                f"{options.data_dir} is new, so this node cannot know its cluster: give --peers and --cluster-token "
                "to start a cluster, or use `kvstore join` to join one"
            )
        founding, members, ancestors = options.founding_id, options.members, options.ancestors
        if restored is not None:
            founding, ancestors = restored.cluster_id.removeprefix(NOT_BOOTSTRAPPED), restored.ancestors
            moved = {member.name: member for member in options.members}
            members = tuple(moved.get(member.name, member) for member in restored.first_members)
        # Restored members all have the same data. A sole member has nobody whose data could replace its own.
        node_id = self._directory.first_log(self._env.rng, may_have_data=restored is not None or len(members) == 1)
        own = model.Member(options.name, "", "", node_id, True)
        self.bootstrap = Bootstrap(self._env, self._log, founding, own, members, options.peer_listen)
        await self._open_listeners()
        founders = await self.bootstrap.wait()
        meta = Meta.of(options.name, derive_cluster_id(founding, founders), ancestors, founders)
        self._directory.claim(meta)
        self.bootstrap = None
        self._log.info("the cluster is bootstrapped", cluster_id=meta.cluster_id)
        return meta

    def _serve(self) -> None:
        self._running = True
        self._watches.start()
        self._maintenance.start()
        self._scrub.start()

    async def _reopen(self) -> None:
        """Open log and state anew, as a restart does. Raises OSError and `StartupError`; then it may be called again.

        Waiting requests fail. Watches are closed, and their clients open them again.
        """
        self._running = False
        self._maintenance.stop()
        self._scrub.stop()
        self._watches.stop()
        self._intents.release_all(shutting_down())
        await self._within(DRAIN_S, self._batcher.stop)
        self._reads.stop()
        self._relay.stop()
        await self._raft.stop()
        self._directory.check(self.options.name, self.options.cluster_id)
        self._raft = await self._start_raft()
        self._assemble()
        self._applied()  # a repaired state may have ended rights, and no entry need follow it
        self._backpressure(False)
        if not self._stopped:
            self._serve()
            self.on_recovered()

    async def stop(self) -> None:
        """Stop cleanly, within a few seconds even if the other nodes do not respond. May be called twice."""
        if not self._started or self._stopped:
            return
        self._running = False
        self._stopped = True
        if self._certificate is not None:
            self._certificate.stop()
        if self.repair is not None:
            self.repair.cancel()
        await self._recovery.stop()
        self.machine.is_stopping = True
        self._maintenance.stop()
        self._scrub.stop()
        self._watches.stop()
        self._intents.release_all(shutting_down())
        if self.listener is not None:
            self.listener.stop_accepting()
        if self._raft.is_leader and sum(member.voter for member in self._raft.members) > 1:
            await self._within(TRANSFER_S, lambda done: self._raft.transfer("", self._log_transfer(done)))
        await self._within(DRAIN_S, self._batcher.stop)
        self._reads.stop()
        self._relay.stop()
        await self._close_listeners()
        await self._raft.stop()
        self._directory.close()

    @property
    def raft(self) -> RaftNode:
        return self._raft

    @property
    def machine(self) -> Machine:
        """The state machine. Do not keep it: an installed snapshot replaces it."""
        return cast(Machine, self._raft.machine)

    # --- requests -----------------------------------------------------------------------------------------------------

    def handle(self, frame: codec.ClientFrame, reply: Reply, connection: ClientConnection | None = None) -> None:
        """Respond to `frame` through `reply`, exactly once. A client's mistake never raises."""
        kind = type(frame)
        if not self._running:
            reply(self._failure(frame.id, self._not_running()))
        elif kind is codec.Write:
            self._write(cast(codec.Write, frame), reply, connection)
        elif kind is codec.Read:
            self._read(cast(codec.Read, frame), reply, connection)
        elif isinstance(frame, codec.Intent):
            self._intent(frame, reply, connection)
        elif isinstance(frame, (codec.Watch, codec.WatchCredit, codec.WatchCancel)):
            self._watch(frame, reply, connection)
        elif isinstance(frame, codec.Hello):
            self._greet(frame, reply, connection)
        elif isinstance(frame, codec.StatusRequest):
            self._tell_status(frame, reply, NOBODY if connection is None else connection.actor)
        elif isinstance(frame, codec.Relayed):
            self._relay.pass_on(frame, reply, connection)
        else:
            self._execute_other(frame, reply, NOBODY if connection is None else connection.actor)

    def caller(self, connection: ClientConnection | None) -> int:
        """Return whose fair share of the pools a connection uses (`kvstore/shares.py`)."""
        return self._access.caller(NOBODY if connection is None else connection.actor)

    def account(self, connection: ClientConnection | None) -> int:
        """Return who is charged for the time of a connection."""
        return self._access.account(NOBODY if connection is None else connection.actor)

    def gone(self, connection: ClientConnection) -> None:
        """Forget the watches and write intents of a connection that was closed."""
        if self._running:
            self._watches.gone(connection)
            self._intents.gone(connection)

    def status(self, *, digest: bool = False) -> model.NodeStatus:
        """Return the status of this node. With `digest` it hashes the whole state, and may pause."""
        raft, machine = self._raft, self.machine
        status, now_ms = raft.status(), self._env.clock.wall_ms()
        return model.NodeStatus(
            name=self.options.name,
            cluster_id=self.options.cluster_id,
            role=status.role,
            leader=raft.leader,
            leader_client_address=self._leader_address(),
            term=status.term,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            last_index=status.last_index,
            durable_index=status.durable_index,
            revision=machine.revision,
            members=raft.members,
            peers=tuple(status.peers),
            storage_error=status.storage_error,
            version=self.options.version,
            digest=machine.digest() if digest else "",
            alarms=(QUOTA,) * self._quota.exceeded + status.alarms + machine.backups.alarms(now_ms),
            size_bytes=machine.size_bytes,
            cluster_version=machine.version,
            node_id=raft.node_id,
            tls="off" if self._env.tls is None else "optional" if self._env.tls.accepts_plain else "required",
            relays=self._relay.is_ready,
            clock_ms=now_ms,
            ancestors=self.options.ancestors,
            behind=status.behind,
            leapt_ms=machine.extension.leapt_ms(machine.command_time, now_ms - self._log_clock.now_ms()),
        )

    def damage_alarms(self) -> tuple[str, ...]:
        """Return the alarm of a node that has no status, because it is waiting for its repair."""
        return (f"{STATE_DAMAGED}:{self.options.name}",) * (self.repair is not None)

    def _tell_status(self, frame: codec.StatusRequest, reply: Reply, actor: int) -> None:
        """Respond with the status, which every client needs to find the leader. Only an admin key also gets the
        addresses and ids with which nodes meet each other."""
        rights = self.machine.access.rights(actor)
        try:
            if rights is None:
                raise key_revoked()
            if frame.digest:
                rights.check_read(b"", b"")
        except Refused as error:
            reply(refusal(frame.id, error))
            return

        def tell() -> None:
            while frame.digest and self.machine.is_applying and pause():
                pass  # a digest has whole entries
            try:
                status = self.status(digest=frame.digest)
            except OSError as error:
                reply(self._failure(frame.id, unreadable(error)))
                return
            if not rights.is_admin:
                members = tuple(msgspec.structs.replace(one, peer_address="", node_id="") for one in status.members)
                status = msgspec.structs.replace(status, members=members, node_id="")
            reply(codec.StatusAnswer(frame.id, status))

        if frame.digest:
            job = Job(tell, lambda error: reply(self._failure(frame.id, error)), True, self._access.account(actor))
            self._reads.long.run(actor, job)
        else:
            tell()

    def _write(self, frame: codec.Write, reply: Reply, connection: ClientConnection | None) -> None:
        """Validate a write, and pass it on towards the log."""
        raft, actor = self._raft, NOBODY if connection is None else connection.actor
        if not raft.is_leader:
            reply(self._failure(frame.id, not_leading(raft)))
            return
        try:
            mutation = codec.decode_mutation(frame.request)
            limits.check_mutation(mutation, len(frame.request))
            if type(mutation) in _CHECKED_BY_LEADER:
                frame, mutation = _with_request(frame, self._check_or_rewrite(mutation, actor))
            if self._quota.exceeded:
                self._quota.check(mutation)
            if (frame.session | frame.seq | frame.acked_below) >> 63:  # not 0 if one of them is negative or too large
                raise Refused("session, seq and acked_below are numbers from 0 to 2^63 - 1")
            if self._batcher.entry_version < versions.VERSION:
                versions.check(mutation, self._batcher.entry_version)
            if raft.machine.damage:  # once committed, a write that cannot be applied would stop this node
                self.machine.check_readable(mutation)
        except Refused as error:
            # If an earlier attempt has succeeded, for example before the quota was exceeded, repeat its response.
            kept = self.machine.kept_response(frame, actor)
            reply(refusal(frame.id, error) if kept is None else codec.Answer(frame.id, msgspec.Raw(kept)))
            return
        except (Unavailable, OSError) as error:
            reply(self._failure(frame.id, error if isinstance(error, Unavailable) else unreadable(error)))
            return
        if type(mutation) is not model.Put and self._read_only.only_reads(mutation, actor):
            caller, account = self.caller(connection), self.account(connection)
            read = Waiting(frame.id, cast(model.Read, mutation), reply, connection, caller, account)
            self._read_only.serve(frame, actor, read)
            return
        if self._intents.granted:
            if type(mutation) is model.RunCommands and mutation.defers:
                if (deferred := self._intents.defer(mutation, actor)) is not mutation:
                    with suppress(Refused):  # if the markers make it too large, it ignores the intents
                        frame, mutation = _with_request(frame, deferred)
            elif self._intents.holds_back(frame, mutation, actor, partial(self._submit, frame, mutation, reply, actor)):
                return
        self._submit(frame, mutation, reply, actor)

    def _submit(self, frame: codec.Write, mutation: model.Mutation, reply: Reply, actor: int) -> None:
        if self._access.caller(actor) == ADMINS:
            self._batcher.submit(frame, mutation, reply, actor, self._access.account(actor))
        else:
            self._screening.submit(frame, mutation, reply, actor)

    def _check_or_rewrite(self, mutation: model.Mutation, actor: int) -> model.Mutation:
        """Return a compaction that need not wait, or the note of a backup with this node's time. Otherwise raises
        `Refused`."""
        if isinstance(mutation, model.Compact):
            if self._access.caller(actor) == ADMINS and self._reads.followers.hold_back(mutation.revision):
                why = "a follower of backups has not saved these revisions yet; ask again in a moment"
                raise Refused(why, code="backup_behind")
            return mutation
        if not isinstance(mutation, model.NoteBackup):
            raise Refused("only the leader itself may propose this")
        return msgspec.structs.replace(mutation, clock_ms=self._env.clock.wall_ms())

    def _read(self, frame: codec.Read, reply: Reply, connection: ClientConnection | None) -> None:
        try:
            request = codec.decode_read(frame.request)
            limits.check_read(request, len(frame.request))
            if frame.level not in (codec.ReadLevel.LINEARIZABLE, codec.ReadLevel.LOCAL):
                raise Refused(f"there is no read level {frame.level}")
        except Refused as error:
            reply(refusal(frame.id, error))
            return
        if type(request) is model.ReadChanges:
            if not self._raft.is_leader:
                reply(self._failure(frame.id, not_leading(self._raft)))
                return
            if self.machine.refusal(request, NOBODY if connection is None else connection.actor) is None:
                self.time.refund_changes(self.account(connection))
        read = Waiting(frame.id, request, reply, connection, self.caller(connection), self.account(connection))
        if frame.level != codec.ReadLevel.LOCAL:
            self._reads.linearizable(read)
        elif type(request) is not model.RunCommands or not self._intents.delays_read(
            connection, partial(self._reads.local, read, frame.min_revision)
        ):
            self._reads.local(read, frame.min_revision)

    def _intent(self, frame: codec.Intent, reply: Reply, connection: ClientConnection | None) -> None:
        if self._raft.is_leader:
            self._intents.handle(frame, reply, connection)
        else:
            reply(self._failure(frame.id, not_leading(self._raft)))

    def _watch(
        self,
        frame: codec.Watch | codec.WatchCredit | codec.WatchCancel,
        reply: Reply,
        connection: ClientConnection | None,
    ) -> None:
        if connection is None:
            reply(refusal(frame.id, Refused("a watch needs a connection to send its events on")))
        elif isinstance(frame, codec.Watch):
            self._watches.open(frame, reply, connection)
        elif isinstance(frame, codec.WatchCredit):
            self._watches.credit(frame, connection)
        else:
            self._watches.cancel(frame, connection)

    def _greet(self, hello: codec.Hello, reply: Reply, connection: ClientConnection | None) -> None:
        own, tls = self.options.cluster_id, self._env.tls

        def admitted(error: KvError | None) -> None:
            if error is not None:
                reply(self._failure(0, error))
            else:
                welcome = codec.Welcome(
                    hello.id, codec.PROTOCOL_VERSION, own, self.options.name, self._leader_address()
                )
                reply(welcome)

        needs_proof = tls is not None and not tls.accepts_plain and not hello.name
        if needs_proof and connection is not None and not (connection.certificate and connection.certificate.name):
            message = (
                "this node only serves clients that show a certificate or an access key: `kvstore certs client NAME` "
                "makes a certificate. Pass it as in kvstore://host:port?ca=ca.pem&certificate=NAME.pem"
            )
            admitted(Refused(message, code="certificate_missing"))
        elif hello.protocol != codec.PROTOCOL_VERSION:
            admitted(codec.other_protocol(hello.protocol))
        elif hello.cluster_id and hello.cluster_id != own:
            message = f"this is cluster {own}, not {hello.cluster_id}; check the endpoints"
            admitted(Refused(message, code="wrong_cluster"))
        elif connection is None:
            admitted(None)  # it proves nothing, and so it is nobody
        else:
            self._authenticator.admit(hello, connection, admitted)

    def _execute_other(self, frame: codec.ClientFrame, reply: Reply, actor: int) -> None:
        raft = self._raft

        def done(error: KvError | None) -> None:
            if error is not None:
                reply(self._failure(frame.id, error))
            else:
                reply(codec.AdminAnswer(frame.id, raft.members))

        rights = self.machine.access.rights(actor)
        if not raft.is_leader:
            done(not_leading(raft))
        elif self._lags() or (
            isinstance(frame, (codec.MemberAdd, codec.MemberPromote)) and self._maintenance.raises_version
        ):
            why = "the leader must first apply entries that may change the cluster's version or access keys; try again"
            done(Unavailable(why, code="membership_busy"))
        elif rights is None or not rights.is_admin:
            reply(refusal(frame.id, key_revoked() if rights is None else rights.needs_admin()))
        elif isinstance(frame, codec.MemberAdd):
            if frame.cluster_id != self.options.cluster_id:
                message = f"this is cluster {self.options.cluster_id}, the new node is of {frame.cluster_id}"
                done(Refused(f"{message}; join with this cluster's token", code="wrong_cluster"))
                return
            new = model.Member(frame.name, frame.peer_address, frame.client_address, frame.node_id, voter=False)
            raft.add_learner(new, done, version=self._batcher.entry_version)
        elif isinstance(frame, codec.MemberPromote):
            raft.promote(frame.name, done, version=self._batcher.entry_version)
        elif isinstance(frame, codec.MemberRemove):
            raft.remove(frame.name, done, force=frame.force)
        else:
            assert isinstance(frame, codec.TransferLeader), f"no way to handle {type(frame).__name__}"
            raft.transfer(frame.name, done)

    def _lags(self) -> bool:
        """True while a new leader may not have applied everything that was committed before."""
        return self.machine.applied_term != self._raft.term

    # --- numbers for metrics (metrics.Observed) -----------------------------------------------------------------------

    def statistics(self) -> dict[str, float]:
        """Return the numbers of `metrics.STATISTICS`. An unknown number is left out."""
        found: dict[str, float] = {"quota_bytes": self.options.quota_bytes, **self._raft.snapshot_statistics()}
        found |= self.machine.backups.statistics(self._env.clock.wall_ms())
        if (memory_bytes := self._env.resident_bytes()) is not None:
            found["memory_bytes"] = memory_bytes
        # A node whose disk has failed must still tell the rest. Its status has the error.
        with suppress(OSError):
            found["disk_free_bytes"], found["disk_total_bytes"] = self._env.files.space(self.options.data_dir)
        with suppress(OSError):
            found |= self.machine.storage_statistics()
        return found

    def _report(self, actor: int) -> model.NodeReport:
        """Return the report for a client whose access key is valid. Events name addresses, files and access keys."""
        machine, now_ms, state = self.machine, self._env.clock.wall_ms(), self.state()
        rights = machine.access.rights(actor)
        assert rights is not None, "the read was refused before"
        found = self.statistics() | {"watches": self._watches.count}
        found |= {name: int(state[name]) for name in ("records_bytes", "history_bytes", "sessions", "leases")}
        for name, meter in (("commit", self._batcher.commit_times), ("fsync", self._raft.sync_times)):
            found |= {f"{name}s_total": sum(meter.counts), f"{name}_seconds_total": meter.total_s}
        if (stats := self.listener_stats()) is not None:
            found["connections"] = stats.connections
            for kind in ("read", "write"):
                found[f"{kind}s_total"] = sum(count for of, _, count in stats.responses if of == kind)
        tells_problem = rights.reads.hold(b"", b"") and BACKUP_FAILED in machine.backups.alarms(now_ms)
        return model.NodeReport(
            name=self.options.name,
            clock_ms=now_ms,
            statistics=found,
            is_admin=rights.is_admin,
            events=tuple(self._log.events) if rights.is_admin else (),
            slowest=self._slow.seen_by(actor),
            backup_problem=machine.backups.problem if tells_problem else "",
            readable=rights.reads.prefixes,
        )

    def queues(self) -> dict[str, int]:
        """The length of each queue."""
        batcher = self._batcher
        return {
            "writes": batcher.waiting,
            "entries_in_flight": batcher.in_flight,
            "reads": self._reads.waiting,
            "relayed": self._relay.waiting,
        }

    def times(self) -> dict[str, Meter]:
        raft = self._raft
        return {"commit": self._batcher.commit_times, "fsync": raft.sync_times, "apply": raft.apply_times}

    def time_by_key(self) -> dict[str, tuple[float, float]]:
        """Return by the name of each access key how many seconds it has used, and how many it has waited."""
        accounts, found = self.time.accounts, {}
        for name, key in self._access.by_name.items():
            if own := [accounts[one] for one in (key.number, keep_alive_account(key.number)) if one in accounts]:
                found[name] = sum(one.used_s for one in own), sum(one.waited_s for one in own)
        return found

    def proposed(self) -> tuple[int, int]:
        """The number of proposed entries, and of the requests in them."""
        return self._batcher.proposed_entries, self._batcher.proposed_requests

    def watchers(self) -> tuple[int, int]:
        """The number of watches, and of those that lag."""
        return self._watches.count, self._watches.lagging

    def why_not_serving(self) -> str:
        """Return why this node refuses all requests. Empty if it takes them."""
        return "" if self._running else self._not_running().message

    def has_started(self) -> bool:
        """Return whether there are log and state to report on."""
        return self._started

    def state(self) -> dict[str, int | str]:
        return self.machine.describe(False)

    def certificate_left_s(self) -> float | None:
        """The seconds until the node's certificate, or a CA above it, expires. None if it has none."""
        return None if self._certificate is None else self._certificate.left_s

    def listener_stats(self) -> NativeStats | None:
        return None if self.listener is None else self.listener.stats()

    # --- events of consensus ------------------------------------------------------------------------------------------

    def _leadership_changed(self, leading: bool) -> None:
        self.leader_changes += 1
        self._log_clock.observe(self.machine.log_time_ms, self.machine.stamped_index)
        self._log_clock.forget_own()
        self._command_clock.leadership_changed()
        if leading:
            self._reads.followers.began_to_lead()
            self._maintenance.began_to_lead()
        else:
            self._intents.release_all(not_leading(self._raft))
        self._batcher.leadership_changed(leading)

    def _charge_entry(self, seconds: float, now: float) -> None:
        """Divide the time of an entry among its keys, by their counted work. Followers do this too. So they know who is
        active, and a new leader knows the debts."""
        charged_work = self.machine.charged_work
        if len(charged_work) == 1:
            self.time.charge_entry(charged_work[0][0], seconds, now)
        elif charged_work:
            for (account, from_us), (_, to_us) in pairwise(charged_work):
                self.time.charge_entry(account, seconds * (to_us - from_us) / charged_work[-1][1], now)

    def _applied(self) -> None:
        machine, raft = self.machine, self._raft
        if machine.log_time_ms:
            self._log_clock.observe(machine.log_time_ms, machine.stamped_index)
        elif raft.is_leader and machine.applied_term == raft.term:
            self._log_clock.begin()
        self._command_clock.observe(machine.command_time)
        if machine.access is not self._access:
            self._access_changed(machine.access)
        self._reads.applied()
        self._watches.applied()
        self._quota.look()
        self._batcher.entry_version = machine.version

    def _access_changed(self, access: Access) -> None:
        """Close the connections and watches of clients that have lost their access."""
        changed, self._access = access.changed_since(self._access), access
        self._refuse_revoked()
        if not changed:
            return  # this node has a new state, with the same keys
        self._log.info("access_changed", keys=changed, index=self.machine.applied_index)
        if self.listener is not None:
            self.listener.dismiss(lambda actor: access.rights(actor) is not None, key_revoked())
        self._watches.access_changed()

    def _refuse_revoked(self) -> None:
        """Refuse the revoked certificates at all ports, and close their connections."""
        if self._env.tls is not None:
            self._env.tls.trust.set_revoked(self._access.revoked)
            try:
                self._directory.save_revoked(self._access.revoked)
            except OSError as error:  # the next start tries again
                self._log.error("the copy of the revoked certificates is outdated", error=str(error))

    def _failed(self, error: KvError) -> None:
        """Tell the process that consensus has stopped (`on_fatal`). After a storage failure, try to come back."""
        self.on_fatal(error)
        if not isinstance(error, StorageFailure):
            return
        has_recurred = self.machine.applied_index == self._failed_index and self._recovery.is_recent
        if not has_recurred:
            self._failed_index, self._failing_since = self.machine.applied_index, self._env.clock.monotonic()
        if isinstance(error, StateDamaged) and (has_recurred or error.replacement):
            self._damage = error
        self._recovery.begin(at_once=isinstance(error, StateDamaged))

    def _probe_room(self) -> None:
        """Raise OSError while the node still lacks what made it stop. Runs in a thread."""
        if self._raft.is_syncing:
            raise TimeoutError("a sync of the log has not returned")
        failure = self._raft.failure
        assert isinstance(failure, StorageFailure)
        check_headroom(self._env.files, self.options.data_dir, failure.room_bytes)

    def _gave_up(self, error: KvError) -> None:
        """Note that log and state are closed and cannot be opened again."""
        self._lost = error
        self.on_fatal(error)

    # --- parts --------------------------------------------------------------------------------------------------------

    def _check_listeners(self) -> None:
        options = self.options
        for what, address in (
            ("peers", options.peer_listen),
            ("clients", options.client_listen),
            ("http", options.http_listen),
        ):
            if not address or is_loopback_address(address):
                continue
            if options.insecure:
                self._log.warning(
                    "insecure_listener",
                    address=address,
                    of=what,
                    message="anyone who can reach this address can read and change everything",
                )
            elif options.certificates is None:
                raise StartupError(
                    f"{address} can be reached from other machines, and this node has no certificate: make one with "
                    "`kvstore certs`, and pass --certs. Or listen on 127.0.0.1, or pass --insecure if everyone who can "
                    "reach it may read and change everything",
                    code="address_not_loopback",
                )

    def _assemble(self) -> None:
        env, raft = self._env, self._raft
        self._log_clock = LogClock(env.clock, self.machine.log_time_ms, self.machine.stamped_index)
        self._command_clock = self.machine.extension.clock(env.clock.monotonic, raft.real_time)
        self._command_clock.observe(self.machine.command_time)
        self._batcher = Batcher(
            env,
            raft,
            self.machine.proposed,
            self._log_clock,
            self._command_clock,
            self._failure,
            self._backpressure,
            self._slow,
            self.time,
        )
        self._screening = AdmissionControl(env, raft, lambda: self.machine, self._batcher, self._failure)
        self._reads = Reads(
            env,
            raft,
            lambda: self.machine,
            self._failure,
            self._log_clock.now_ms,
            self._command_clock.now_ms,
            self._report,
            self._slow,
            self.time,
            self.options.cluster_id,
        )
        self._read_only = ReadOnlyWrites(lambda: self.machine, self._reads, self._batcher)
        self._intents = WriteIntents(env, lambda: self.machine, self._batcher, self._failure)
        self._watches = WatchHub(env, raft, lambda: self.machine, self._failure, self.time)
        self._relay = Relay(
            env, raft, self.options.name, lambda: self.machine.access, self.handle, self._failure, self.time
        )
        first_key = self.options.admin_key
        self._authenticator = Authenticator(env, raft, lambda: self.machine, needs_key=first_key is not None)
        admin_keys = AdminKeys(env.files, env.clock, self._log, self.options.data_dir, first_key)
        self._maintenance = Maintenance(
            env,
            raft,
            lambda: self.machine,
            self._log_clock,
            self._batcher,
            self._log,
            admin_keys,
            self._reads.followers,
        )
        self._scrub = Scrub(env, raft, self.machine, self._log)
        self._quota = Quota(self.options.quota_bytes, lambda: self.machine, self._log)
        self._quota.look()
        self._batcher.entry_version = self.machine.version
        raft.on_leadership = self._leadership_changed
        raft.on_applied = self._applied
        raft.on_entry = self._charge_entry
        raft.on_fatal = self._failed

    async def _open_listeners(self) -> None:
        if self.options.client_listen and self.listener is None:
            listener = NativeListener(self._env, self, self._log, self.options.client_rate)
            await self._listen(self.options.client_listen, listener.start)
            self.listener = listener
        if self.options.http_listen and self.http is None:
            # Imported only here, so that a node without this listener starts faster and needs less memory.
            from kvstore.server.telemetry.http import HttpListener

            http = HttpListener(self._env, self, self._log)
            await self._listen(self.options.http_listen, http.start)
            self.http = http

    @staticmethod
    async def _listen(address: str, start: Callable[[str], Awaitable[None]]) -> None:
        """Open a listener. Raises `StartupError`."""
        try:
            await start(address)
        except OSError as error:
            raise cannot_listen(address, error) from error

    async def _close_listeners(self) -> None:
        if self.listener is not None:
            # The listener has a time limit of its own, after which it cuts the connections.
            await self._within(DRAIN_S, self.listener.close)
        if self.http is not None:
            await self.http.stop()

    def _not_running(self) -> Unavailable:
        if self._stopped:
            return shutting_down()
        if self._lost is not None:
            return Unavailable(self._lost.message, code="storage_failed")
        if self.repair is not None:
            return StateDamaged(self.repair.damage)
        if self.bootstrap is not None:
            return Unavailable(self.bootstrap.why_waiting)
        # The listeners open a moment before the directory is claimed (`start`).
        return starting() if not self._started or self._raft.failure is None else not_leading(self._raft)

    def _backpressure(self, is_on: bool) -> None:
        if self.listener is not None:
            self.listener.set_backpressure(is_on)

    def _leader_address(self) -> str:
        leader = self._raft.leader
        for member in self._raft.members:
            if member.name == leader:
                return member.client_address
        return ""

    def _failure(self, request_id: int, error: KvError) -> codec.Failure:
        leader = self._leader_address() if error.code == "not_leader" else ""
        return codec.Failure(request_id, error.code, error.message, leader)

    def _log_transfer(self, done: Callable[[], None]) -> Callable[[KvError | None], None]:
        def transferred(error: KvError | None) -> None:
            if error is not None:
                self._log.warning("leadership_transfer_failed", code=error.code, message=error.message)
            done()

        return transferred

    async def _within(self, timeout_s: float, begin: Callable[[Callable[[], None]], None]) -> None:
        """Run `begin(done)`, and wait until `done()` was called or the time is over."""
        over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done() -> None:
            if not over.done():
                over.set_result(None)

        timer = self._env.scheduler.call_later(timeout_s, done)
        begin(done)
        await over
        timer.cancel()
