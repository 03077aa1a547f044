"""A fake cluster that speaks the native protocol over loopback. Tests script how each node handles requests."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any, Protocol, cast

from msgspec import Raw

from kvstore.protocol import codec, limits, model
from kvstore.protocol.codec import (
    Answer,
    ClientFrame,
    Failure,
    Hello,
    Read,
    ServerFrame,
    StatusAnswer,
    StatusRequest,
    Welcome,
    Write,
)
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import (
    Add,
    AddResult,
    CloseSession,
    Compact,
    CompactResult,
    Compare,
    Delete,
    DeleteResult,
    ErrorResult,
    KeepSession,
    OpenSession,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Range,
    RangeResult,
    ReadPage,
    Record,
    Relation,
    Result,
    SessionResult,
    SortBy,
    Target,
    Txn,
    TxnResult,
)

CLUSTER_ID = "fake-cluster"


class Store(Protocol):
    @property
    def revision(self) -> int: ...

    def apply(self, session: int, seq: int, acked_below: int, request: model.Mutation) -> Result: ...

    def read(self, request: Range | Txn) -> Result: ...


class _Rejection(Exception):
    def __init__(self, code: str, message: str, *path: int) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.path = path


class _Session:
    def __init__(self) -> None:
        self.acked_below = 1
        self.results: dict[int, Result] = {}


class FakeStore:
    """A minimal state machine that keeps a full copy of the records for every revision."""

    def __init__(self) -> None:
        self.history: list[dict[bytes, Record]] = [{}]
        self.compacted = 0
        self.session_ttl_ms = 60_000
        self.sessions: dict[int, _Session] = {}
        self.index = 0
        self.applied: Counter[tuple[int, int]] = Counter()

    @property
    def revision(self) -> int:
        return len(self.history) - 1

    @property
    def records(self) -> dict[bytes, Record]:
        return self.history[-1]

    def apply(self, session: int, seq: int, acked_below: int, request: model.Mutation) -> Result:
        self.index += 1
        if isinstance(request, OpenSession):
            self.sessions[self.index] = _Session()
            return SessionResult(self.index, self.session_ttl_ms)
        state = self.sessions.get(session)
        if session and state is None:
            return ErrorResult("session_expired", "no such session")
        if state is not None:
            state.acked_below = max(state.acked_below, acked_below)
            for old in [number for number in state.results if number < state.acked_below]:
                del state.results[old]
            if seq < state.acked_below:
                return ErrorResult("stale_sequence", "already acknowledged")
            if seq in state.results:
                return state.results[seq]
            if len(state.results) >= 1024:
                return ErrorResult("session_full", "1024 unacknowledged results")
        self.applied[session, seq] += 1
        result = self._execute(session, request)
        if state is not None:
            state.results[seq] = result
        return result

    def read(self, request: Range | Txn) -> Result:
        return self._run_atomically(request)

    def _execute(self, session: int, request: model.Mutation) -> Result:
        if isinstance(request, (KeepSession, CloseSession)):
            if isinstance(request, CloseSession):
                del self.sessions[session]
            return SessionResult(session, self.session_ttl_ms)
        if isinstance(request, Compact):
            self.compacted = request.revision
            return CompactResult(self.revision)
        assert isinstance(request, (Put, Delete, Add, Range, Txn))
        return self._run_atomically(request)

    def _run_atomically(self, request: Operation) -> Result:
        staged = dict(self.records)
        written: set[bytes] = set()
        try:
            result = self._run_operation(request, staged, written, self.revision + 1)
        except _Rejection as rejection:
            return ErrorResult(rejection.code, rejection.message, rejection.path)
        if written:
            self.history.append(staged)
        return result

    def _run_operation(
        self, request: Operation, staged: dict[bytes, Record], written: set[bytes], next_revision: int
    ) -> OperationResult:
        if isinstance(request, Put):
            old = staged.get(request.key)
            self._set(staged, written, request.key, request.value, next_revision)
            return PutResult(next_revision, old if request.prev else None)
        if isinstance(request, Add):
            return self._add(request, staged, written, next_revision)
        if isinstance(request, Delete):
            deleted = [staged[key] for key in sorted(staged) if _in_range(key, request.start, request.end)]
            for record in deleted:
                if record.key in written:
                    raise _Rejection("duplicate_key", "written twice")
                written.add(record.key)
                del staged[record.key]
            return DeleteResult(
                next_revision if deleted else self.revision, len(deleted), tuple(deleted) if request.prev else ()
            )
        if isinstance(request, Range):
            return self._range(request, staged if written else self.records)
        return self._txn(request, staged, written, next_revision)

    def _txn(self, txn: Txn, staged: dict[bytes, Record], written: set[bytes], next_revision: int) -> TxnResult:
        succeeded = all(self._evaluate(compare) for compare in txn.compare)
        results: list[OperationResult] = []
        for position, operation in enumerate(txn.success if succeeded else txn.failure):
            try:
                results.append(self._run_operation(operation, staged, written, next_revision))
            except _Rejection as rejection:
                raise _Rejection(rejection.code, rejection.message, position, *rejection.path) from None
        return TxnResult(next_revision if written else self.revision, succeeded, tuple(results))

    def _add(self, add: Add, staged: dict[bytes, Record], written: set[bytes], next_revision: int) -> AddResult:
        old = staged.get(add.key)
        text = old.value if old is not None else b"0"
        if not text.removeprefix(b"-").isdigit():
            raise _Rejection("not_a_number", "not a number")
        total = int(text) + add.delta
        if not model.INT64_MIN <= total <= model.INT64_MAX:
            raise _Rejection("overflow", "too large")
        if (add.min is not None and total < add.min) or (add.max is not None and total > add.max):
            raise _Rejection("out_of_range", f"{total} is out of bounds")
        self._set(staged, written, add.key, str(total).encode(), next_revision)
        return AddResult(next_revision, total)

    def _set(
        self, staged: dict[bytes, Record], written: set[bytes], key: bytes, value: bytes, next_revision: int
    ) -> None:
        if key in written:
            raise _Rejection("duplicate_key", "written twice")
        written.add(key)
        old = staged.get(key)
        staged[key] = Record(
            key, value, old.create_revision if old else next_revision, next_revision, old.version + 1 if old else 1
        )

    def _range(self, request: Range, newest: dict[bytes, Record]) -> RangeResult:
        if request.revision > self.revision:
            raise _Rejection("revision_in_future", "the revision does not exist yet")
        if request.revision and request.revision < self.compacted:
            raise _Rejection("revision_compacted", "the revision was compacted")
        state = self.history[request.revision] if request.revision else newest
        matches = [state[key] for key in sorted(state) if _in_range(key, request.start, request.end)]
        if request.sort is not SortBy.KEY:
            name = {
                SortBy.VERSION: "version",
                SortBy.CREATE_REVISION: "create_revision",
                SortBy.MOD_REVISION: "mod_revision",
                SortBy.VALUE: "value",
            }[request.sort]
            matches.sort(key=lambda record: getattr(record, name))
        if request.reverse:
            matches.reverse()
        if request.count_only:
            return RangeResult(self.revision, (), len(matches))
        page: list[Record] = []
        size = 0
        for record in matches:
            size += len(record.key) + (0 if request.keys_only else len(record.value)) + 32
            if (request.limit and len(page) == request.limit) or (page and size > model.RESULT_BYTES_MAX):
                break
            page.append(
                Record(record.key, b"", record.create_revision, record.mod_revision, record.version)
                if request.keys_only
                else record
            )
        return RangeResult(self.revision, tuple(page), len(matches), len(page) < len(matches))

    def _evaluate(self, compare: Compare) -> bool:
        matches = [record for key, record in self.records.items() if _in_range(key, compare.key, compare.end)]
        relation: Callable[[Any, Any], bool] = {
            Relation.EQUAL: lambda a, b: a == b,
            Relation.NOT_EQUAL: lambda a, b: a != b,
            Relation.LESS: lambda a, b: a < b,
            Relation.GREATER: lambda a, b: a > b,
        }[compare.relation]
        if compare.target is Target.COUNT:
            return relation(len(matches), compare.operand)
        if compare.end is None and not matches:
            return compare.target is not Target.VALUE and relation(0, compare.operand)
        get_target: Callable[[Record], object] = {
            Target.VALUE: lambda record: record.value,
            Target.NUMBER: lambda record: int(record.value),
            Target.VERSION: lambda record: record.version,
            Target.CREATE_REVISION: lambda record: record.create_revision,
            Target.MOD_REVISION: lambda record: record.mod_revision,
            Target.LEASE: lambda record: record.lease,
        }[compare.target]
        return all(relation(get_target(record), compare.operand) for record in matches)


def _in_range(key: bytes, start: bytes, end: bytes | None) -> bool:
    return key == start if end is None else start <= key and (not end or key < end)


Action = Callable[["FakeNode", "_Connection", "Write | Read"], None]


def respond(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
    connection.reply(node.execute(frame))


def apply_without_reply(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
    node.execute(frame)


def apply_and_close(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
    node.execute(frame)
    connection.close()


def close(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
    connection.close()


def swallow(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
    """Drop the request without applying it or responding."""


class DelayedReplies:
    """An action that holds requests until `release` applies them and responds."""

    def __init__(self) -> None:
        self.pending: list[tuple[FakeNode, _Connection, Write | Read]] = []

    def __call__(self, node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
        self.pending.append((node, connection, frame))

    def release(self) -> None:
        while self.pending:
            respond(*self.pending.pop(0))


def fail(code: str, leader: str = "") -> Action:
    def action(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
        connection.reply(Failure(frame.id, code, f"injected failure: {code}", leader))

    return action


def apply_and_fail(code: str) -> Action:
    def action(node: FakeNode, connection: _Connection, frame: Write | Read) -> None:
        node.execute(frame)
        connection.reply(Failure(frame.id, code, f"injected failure: {code}"))

    return action


class FakeNode:
    """A node that listens on loopback and handles requests as `script` and `always` dictate."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.address = ""
        self.script: deque[Action] = deque()
        self.always: Action | None = None
        self.silent = False
        self.status_delay_s = 0.0
        self.frames: list[ClientFrame] = []
        self.connections: set[_Connection] = set()
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self.loop = loop = asyncio.get_running_loop()
        host, _, port = (self.address or "127.0.0.1:0").rpartition(":")
        self._server = await loop.create_server(lambda: _Connection(self), host, int(port))
        self.address = f"{host}:{self._server.sockets[0].getsockname()[1]}"

    async def stop(self) -> None:
        if self._server is None:
            return
        server, self._server = self._server, None
        server.close()
        for connection in tuple(self.connections):
            connection.close()
        await server.wait_closed()

    @property
    def running(self) -> bool:
        return self._server is not None

    @property
    def writes(self) -> list[Write]:
        """The writes that this node received, excluding session management."""
        return [frame for frame in self.frames if isinstance(frame, Write) and not is_session_request(frame)]

    @property
    def reads(self) -> list[Read]:
        return [frame for frame in self.frames if isinstance(frame, Read)]

    def execute(self, frame: Write | Read) -> ServerFrame:
        store = self.cluster.store
        result: Result
        try:
            if isinstance(frame, Write):
                mutation = codec.decode_mutation(frame.request)
                limits.check_mutation(mutation, len(frame.request))
                result = store.apply(frame.session, frame.seq, frame.acked_below, mutation)
            else:
                read = codec.decode_read(frame.request)
                if isinstance(read, ReadPage):
                    read = read.as_range()
                limits.check_read(read, len(frame.request))
                result = store.read(read)
        except Refused as error:
            result = ErrorResult(error.code, error.message, error.operation)
        return Answer(frame.id, Raw(codec.encode_result(result)))

    def received(self, connection: _Connection, frame: ClientFrame) -> None:
        self.frames.append(frame)
        cluster = self.cluster
        if self.silent:
            return
        if isinstance(frame, Hello):
            if frame.cluster_id and frame.cluster_id != cluster.cluster_id:
                connection.reply(Failure(0, "wrong_cluster", f"this is {cluster.cluster_id}"))
                connection.close()
                return
            connection.reply(
                Welcome(frame.id, codec.PROTOCOL_VERSION, cluster.cluster_id, self.name, cluster.leader_address)
            )
        elif isinstance(frame, StatusRequest) and self.status_delay_s:
            self.loop.call_later(self.status_delay_s, connection.reply, StatusAnswer(frame.id, self.status()))
        elif isinstance(frame, StatusRequest):
            connection.reply(StatusAnswer(frame.id, self.status()))
        elif isinstance(frame, codec.Intent):  # granted immediately, and never blocks writes
            connection.reply(Answer(frame.id, Raw(codec.encode_result(model.DoneResult(0, 1)))))
        elif isinstance(frame, (Write, Read)):
            if self.script and not (isinstance(frame, Write) and is_session_request(frame)):
                self.script.popleft()(self, connection, frame)
            elif self.always is not None and not (isinstance(frame, Write) and is_session_request(frame)):
                self.always(self, connection, frame)
            elif isinstance(frame, Write) and cluster.leader is not self:
                code = "not_leader" if cluster.leader is not None else "no_leader"
                connection.reply(Failure(frame.id, code, "this node is not the leader", cluster.leader_address))
            else:
                respond(self, connection, frame)
        else:
            cluster.admin_requests.append(frame)
            if cluster.leader is not self:
                connection.reply(Failure(frame.id, "not_leader", "this node is not the leader", cluster.leader_address))
            elif cluster.admin_failure:
                connection.reply(Failure(frame.id, cluster.admin_failure, "injected failure"))
            else:
                connection.reply(codec.AdminAnswer(frame.id, cluster.members()))

    def status(self) -> model.NodeStatus:
        cluster = self.cluster
        leader = cluster.leader
        return model.NodeStatus(
            name=self.name,
            cluster_id=cluster.cluster_id,
            ancestors=cluster.ancestors,
            role="leader" if leader is self else "follower",
            leader=leader.name if leader is not None else "",
            leader_client_address=cluster.leader_address,
            term=cluster.term,
            commit_index=1,
            applied_index=1,
            last_index=1,
            durable_index=1,
            revision=cluster.store.revision,
            members=cluster.members(),
            peers=(),
        )


class FakeCluster:
    """Nodes that share a store. Use it as an async context manager. The first node starts as the leader."""

    def __init__(self, size: int = 1, store: Store | None = None, cluster_id: str = CLUSTER_ID) -> None:
        self.store: Store = store if store is not None else FakeStore()
        self.cluster_id = cluster_id
        self.ancestors: tuple[str, ...] = ()
        self.nodes = [FakeNode(self, f"n{number}") for number in range(1, size + 1)]
        self.leader: FakeNode | None = self.nodes[0]
        self.term = 1
        self.admin_requests: list[ClientFrame] = []
        self.admin_failure = ""

    @property
    def fake(self) -> FakeStore:
        return cast(FakeStore, self.store)

    @property
    def leader_address(self) -> str:
        return self.leader.address if self.leader is not None else ""

    @property
    def endpoints(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def members(self) -> tuple[model.Member, ...]:
        return tuple(model.Member(node.name, "", node.address, "", True) for node in self.nodes if node.address)

    def elect(self, node: FakeNode | None) -> None:
        self.leader = node
        self.term += 1

    async def __aenter__(self) -> FakeCluster:
        async with AsyncExitStack() as cleanup:
            for node in self.nodes:
                await node.start()
                cleanup.push_async_callback(node.stop)
            cleanup.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.nodes:
            await node.stop()


class _Connection(asyncio.Protocol):
    def __init__(self, node: FakeNode) -> None:
        self.node = node
        self.reader = codec.FrameReader()
        self.transport: asyncio.Transport | None = None
        self._outbox: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.node.connections.add(self)

    def connection_lost(self, error: Exception | None) -> None:
        self.transport = None
        self.node.connections.discard(self)

    def data_received(self, data: bytes) -> None:
        for body in self.reader.feed(data):
            self.node.received(self, codec.decode_client_frame(body))

    def reply(self, frame: ServerFrame) -> None:
        if not self._outbox:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outbox.append(codec.encode_frame(frame))

    def close(self) -> None:
        self._flush()
        if self.transport is not None:
            self.transport.close()

    def _flush(self) -> None:
        if self.transport is not None and self._outbox:
            self.transport.write(b"".join(self._outbox))
        self._outbox.clear()


def is_session_request(frame: Write) -> bool:
    return isinstance(codec.decode_mutation(frame.request), (OpenSession, KeepSession, CloseSession))
