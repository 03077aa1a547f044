"""Idempotent commands: a retried request takes effect once and gets the original response.

A *command* is a write with an `Idempotency-Key` header, scoped to the caller, method and path. A single transaction
applies the change and stores the response, provided that none is stored yet. If duplicates race, one takes effect and
the other gets its response. Neither is rejected as "still running".

    async def prepare(results: Sequence[kvstore.RangeResult]) -> Attempt:
        ...  # read and decide; raise `Problem` to reject
        return Attempt(Response(201, body, location), compare=[...], success=[...])

    response = await command.run(store, prepare)

Rules:
1. Reusing a key with a different body fails with `idempotency_key_reused`.
2. Rejections that depend on stored state, such as insufficient stock, are recorded like successes. Otherwise a delayed
   duplicate could place an order that the client was told had failed. Validation errors raised before `run` are
   deterministic and are not recorded. Neither are retryable errors.
3. Records expire after `RETENTION_S`.
4. Responses with personal data (`Response.is_personal`) are stored encrypted. Request bodies are stored only as an
   HMAC, so they cannot be recovered by guessing.
5. Staff commands require an unrevoked session, and write an audit entry in the same transaction (`audit_log.py`).
6. If a response body can be rebuilt from other records, only `Response.body_arguments` is stored.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

import kvstore
from services.shared.problems import Problem
from services.shared.store.audit_log import NO_CHANGE, AuditLog, Change, StaffRequest
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, personal_data
from services.shared.store.records import encode
from services.shared.store.sealing import DataKey

RETENTION_S: Final = 24 * 3600.0
_LEASE: Final = kvstore.lease_for(RETENTION_S)
# Conflicts are rare, because an attempt touches few records and lasts only milliseconds.
_ATTEMPTS_MAX: Final = 16


class RequestRecord(Struct, frozen=True, tag_field="v", tag=1):
    """A request fingerprint and its stored response. `body` is a JSON string if encrypted, otherwise an object."""

    fingerprint: str
    status: int
    location: str
    body: Raw
    created_ms: int


class ShortRecord(Struct, frozen=True, tag_field="v", tag=2):
    """A compact record whose response body is rebuilt from `body_arguments`."""

    fingerprint: str
    status: int
    location: str
    body_arguments: tuple[int, ...]


_decode: Callable[[bytes], RequestRecord | ShortRecord] = msgspec.json.Decoder(RequestRecord | ShortRecord).decode
_encode_body = msgspec.msgpack.Encoder(order="deterministic").encode  # a retry may reorder metadata keys


class Response(Struct, frozen=True):
    """A command's response: an HTTP status, a JSON body and the path of any new resource.

    `is_replay` marks a replay of a stored response. `body_arguments` lets a `BuildBody` recreate the body. `revision`
    is the transaction's revision, or 0 for a replay.
    """

    status: int
    body: bytes
    location: str = ""
    is_replay: bool = False
    is_personal: bool = False
    body_arguments: tuple[int, ...] = ()
    revision: int = 0


class Attempt(Struct, frozen=True):
    """One attempt at a command: a transaction, and the response to send if it succeeds.

    If a comparison fails, the results of `reads` are passed to the next `prepare` call. If the store rejects the
    transaction, `on_refused` converts the error to a problem. `change` is the audit data for staff commands.
    """

    response: Response
    compare: Sequence[kvstore.Compare]
    success: Sequence[kvstore.Operation]
    reads: Sequence[kvstore.Range] = ()
    on_refused: Callable[[kvstore.Refused], Problem] | None = None
    change: Change = NO_CHANGE


class SingleUse(Struct, frozen=True):
    """A record that only one successful command may write. Later commands fail with `problem`."""

    put: kvstore.Put
    problem: Problem


Prepare = Callable[[Sequence[kvstore.RangeResult]], Awaitable[Attempt]]
BuildBody = Callable[..., Awaitable[bytes]]


class IdempotentRequest:
    """A command to execute at most once. `path` and `request_id` appear in stored problem responses."""

    __slots__ = (
        "_audit",
        "_digest",
        "_path",
        "_personal_data",
        "_request_id",
        "check_match",
        "key",
        "single_use",
        "staff",
    )

    def __init__(
        self,
        key: bytes,
        digest: str,
        path: str,
        request_id: str,
        staff: StaffRequest | None,
        audit: AuditLog,
        personal_data: PersonalData,
    ) -> None:
        self.key = key
        self.staff = staff
        self.single_use: SingleUse | None = None
        self.check_match: Callable[[Sequence[str]], None] | None = None
        """Callback that validates `If-Match`, or None for an unconditional request. `prepare` must call it."""
        self._audit = audit
        self._digest = digest
        self._path = path
        self._personal_data = personal_data
        self._request_id = request_id

    async def run(self, store: kvstore.Client, prepare: Prepare, build_body: BuildBody | None = None) -> Response:
        """Execute the command at most once and return its response.

        `prepare` is called before each attempt, with the results of the previous attempt's reads. `build_body` is
        required if responses use `body_arguments`.

        Raises `Problem`: any raised by `prepare`, `idempotency_key_reused`, `contended`, or `invalid_token` if a staff
        session is revoked.
        """
        results: Sequence[kvstore.RangeResult] = ()
        guards = [kvstore.absent(self.key)]
        reads = [kvstore.Range(self.key)]
        staff = self.staff
        if staff is not None:
            guards += staff.session_guards
            reads += staff.revocation_reads
        single_use = self.single_use
        if single_use is not None:
            guards.append(kvstore.absent(single_use.put.key))
            reads.insert(1, kvstore.Range(single_use.put.key))
        for _ in range(_ATTEMPTS_MAX):
            try:
                attempt = await prepare(results)
            except Problem as problem:
                return await self._reject(store, problem, build_body)
            success = [*attempt.success, await self._put(attempt.response)]
            if single_use is not None:
                success.append(single_use.put)
            if staff is not None:
                success += await self._audit.staff_puts(staff, attempt.change, attempt.response.location)
            try:
                result = await store.txn([*guards, *attempt.compare], success, [*reads, *attempt.reads])
            except kvstore.Refused as error:
                if attempt.on_refused is None:
                    raise
                return await self._reject(store, attempt.on_refused(error), build_body)
            if result.succeeded:
                return replace(attempt.response, revision=result.revision)
            stored, *others = result.ranges
            if single_use is not None and others.pop(0).records and not stored.records:
                return await self._reject(store, single_use.problem, build_body)
            results = others if staff is None else staff.check(others)
            if stored.records:
                return await self._replay(stored.records[0], build_body)
        raise Problem("contended", "The request conflicted with concurrent changes and had no effect; try again")

    async def stored_response(self, store: kvstore.Client, build_body: BuildBody) -> Response | None:
        """Return the response of an earlier execution, if any. Raises `Problem` `idempotency_key_reused`."""
        record = await store.get(self.key)
        return None if record is None else await self._replay(record, build_body)

    async def shop_key(self) -> DataKey:
        """Return the service's data key, for encrypting free text in the request."""
        return await self._personal_data.shop_key()

    async def _reject(self, store: kvstore.Client, problem: Problem, build_body: BuildBody | None) -> Response:
        """Record and raise a problem, unless a duplicate has already stored a response, which is returned instead."""
        if problem.retryable or not problem.is_stored:
            raise problem
        response = Response(problem.kind.status, problem.body(self._path, self._request_id))
        result = await store.txn([kvstore.absent(self.key)], [await self._put(response)], [kvstore.Range(self.key)])
        if result.succeeded:
            raise problem
        return await self._replay(result.ranges[0].records[0], build_body)

    async def _put(self, response: Response) -> kvstore.Put:
        record: RequestRecord | ShortRecord
        if response.body_arguments:
            record = ShortRecord(await self._fingerprint(), response.status, response.location, response.body_arguments)
        else:
            body = await self._personal_data.seal_json(response.body) if response.is_personal else response.body
            record = RequestRecord(await self._fingerprint(), response.status, response.location, Raw(body), now_ms())
        return kvstore.Put(self.key, encode(record), lease=_LEASE)

    async def _replay(self, record: kvstore.Record, build_body: BuildBody | None) -> Response:
        stored = _decode(record.value)
        if stored.fingerprint != await self._fingerprint():
            raise Problem("idempotency_key_reused", "Use a new Idempotency-Key for each distinct request")
        if isinstance(stored, ShortRecord):
            assert build_body is not None, "an endpoint that stores body_arguments must pass build_body"
            body = await build_body(*stored.body_arguments)
        else:
            body = await self._personal_data.open_json(bytes(stored.body))
        return Response(stored.status, body, stored.location, is_replay=True)

    async def _fingerprint(self) -> str:
        return await self._personal_data.pseudonym(f"command {self._digest}")


def responses_prefix(service: Service) -> bytes:
    return service.prefix + b"idem/"


class Idempotency:
    """Creates commands from requests. One per process."""

    def __init__(self, store: kvstore.Client, service: Service) -> None:
        self._key_prefix = responses_prefix(service)
        self._audit = AuditLog(store, service)
        self._personal_data = personal_data(store, service)

    def new(
        self, scope: str, body: Struct | None, path: str, request_id: str, staff: StaffRequest | None = None
    ) -> IdempotentRequest:
        """Create a command. `scope` combines the caller, method, path and idempotency key."""
        digest = hashlib.blake2b(_encode_body(body), digest_size=16).hexdigest()
        key = self._key_prefix + scope.encode()
        return IdempotentRequest(key, digest, path, request_id, staff, self._audit, self._personal_data)
