"""Idempotent commands: a retried request takes effect once, and gets the original response.

A *command* is a write with an `Idempotency-Key` header. A key is scoped to one caller, method and path. One transaction
makes the change and stores the response, on the condition that no response is stored yet. If two duplicates arrive at
the same time, one takes effect and the other gets the stored response. Neither is rejected as "still running".

    async def prepare(found: Sequence[kvstore.RangeResult]) -> Attempt:
        ...  # read, decide, raise `Problem` to refuse
        return Attempt(Response(201, body, location), compare=[...], success=[...])

    response = await command.run(store, prepare)

Rules:
1. The same key with another body is refused (`idempotency_key_reused`), whatever the record holds.
2. A refusal that depends on the store's state (no such product, not enough stock) is stored like a success. Otherwise a
   duplicate that is delayed in the network could place an order after its sender was told that it was refused. A
   refusal that depends on the body alone comes before `run` and is not stored: a retry gets the same one. A retryable
   error (503) is not stored either.
3. A record expires after `KEPT_S`.
4. If a response has personal data (`Response.is_personal`), it is stored encrypted. The body of the request may have
   some as well. So the record has only an HMAC of the body: nobody can find out the body by trying likely ones.
5. A command of staff takes effect only while its sender is signed in, and the same transaction writes an entry in the
   audit log (`audit_log.py`). For a command of a customer, this costs nothing.
6. If the body of a response can be rebuilt from other records, a few numbers are stored instead
   (`Response.body_arguments`).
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

KEPT_S: Final = 24 * 3600.0
_TTL: Final = kvstore.lease_for(KEPT_S)
# An attempt fails only if another request changed one of its few records in the milliseconds since they were read.
_ATTEMPTS_MAX: Final = 16


class RequestRecord(Struct, frozen=True, tag_field="v", tag=1):
    """The record of a command: a fingerprint of the request's body, and the response. An encrypted body is a text.
    Others are objects."""

    fingerprint: str
    status: int
    location: str
    body: Raw
    created_ms: int


class ShortRecord(Struct, frozen=True, tag_field="v", tag=2):
    """The record of a command whose response is made again from `body_arguments`."""

    fingerprint: str
    status: int
    location: str
    body_arguments: tuple[int, ...]


_decode: Callable[[bytes], RequestRecord | ShortRecord] = msgspec.json.Decoder(RequestRecord | ShortRecord).decode
_encode_body = msgspec.msgpack.Encoder(order="deterministic").encode  # a retry may reorder the keys of its metadata


class Response(Struct, frozen=True):
    """The response to a command: an HTTP status, a body in JSON, and the path of the new resource, if there is one.
    `is_repeated` is true if the response comes from the record of an earlier attempt. `body_arguments` has the
    arguments with which a `MakeBody` returns the same body. `revision` is that of the command's transaction, unless the
    response is repeated."""

    status: int
    body: bytes
    location: str = ""
    is_repeated: bool = False
    is_personal: bool = False
    body_arguments: tuple[int, ...] = ()
    revision: int = 0


class Attempt(Struct, frozen=True):
    """One attempt at a command: a transaction, and the response if it succeeds.

    If a comparison fails, the store reads the ranges `reads`, and the command is prepared again with their records.
    `refused` is called if the store refuses the transaction, and returns the problem for the response. `change` is for
    the audit log, and only used for commands of staff.
    """

    response: Response
    compare: Sequence[kvstore.Compare]
    success: Sequence[kvstore.Operation]
    reads: Sequence[kvstore.Range] = ()
    refused: Callable[[kvstore.Refused], Problem] | None = None
    change: Change = NO_CHANGE


Prepare = Callable[[Sequence[kvstore.RangeResult]], Awaitable[Attempt]]
MakeBody = Callable[..., Awaitable[bytes]]


class IdempotentRequest:
    """One command of one caller. If it is refused, the problem names `path` and `request_id`. `staff` is None if a
    customer sent it."""

    __slots__ = ("_audit", "_digest", "_path", "_personal", "_request_id", "check_match", "key", "staff")

    def __init__(
        self,
        key: bytes,
        digest: str,
        path: str,
        request_id: str,
        staff: StaffRequest | None,
        audit: AuditLog,
        personal: PersonalData,
    ) -> None:
        self.key = key
        self.staff = staff
        self.check_match: Callable[[Sequence[str]], None] | None = None
        """If the request has a condition, this is `etags.check_tags` for it, which `prepare` has to call."""
        self._audit = audit
        self._digest = digest
        self._path = path
        self._personal = personal
        self._request_id = request_id

    async def run(self, store: kvstore.Client, prepare: Prepare, make_body: MakeBody | None = None) -> Response:
        """Execute the command at most once, and return its response. `prepare` is called before each attempt, with the
        records that the previous attempt has read. Raises `Problem`: those of `prepare`, `idempotency_key_reused`,
        `contended`, and `invalid_token` if the session of a member of staff has ended.

        If a response may have `body_arguments`, give `make_body`."""
        found: Sequence[kvstore.RangeResult] = ()
        compared, reads, staff = [kvstore.absent(self.key)], [kvstore.Range(self.key)], self.staff
        if staff is not None:
            compared += staff.signed_in
            reads += staff.marks
        for _ in range(_ATTEMPTS_MAX):
            try:
                attempt = await prepare(found)
            except Problem as problem:
                return await self._refuse(store, problem, make_body)
            success = [*attempt.success, await self._put(attempt.response)]
            if staff is not None:
                success += await self._audit.puts_by(staff, attempt.change, attempt.response.location)
            try:
                result = await store.txn([*compared, *attempt.compare], success, [*reads, *attempt.reads])
            except kvstore.Refused as refusal:
                if attempt.refused is None:
                    raise
                return await self._refuse(store, attempt.refused(refusal), make_body)
            if result.succeeded:
                return replace(attempt.response, revision=result.revision)
            stored, *others = result.ranges
            found = others if staff is None else staff.check(others)
            if stored.records:
                return await self._repeat(stored.records[0], make_body)
        raise Problem("contended", "Other requests kept changing the same records. This one changed nothing: try again")

    async def shop_key(self) -> DataKey:
        """Return the service's own key, with which the command encrypts what its sender has typed."""
        return await self._personal.shop_key()

    async def _refuse(self, store: kvstore.Client, problem: Problem, make_body: MakeBody | None) -> Response:
        """Store the problem as the response, and raise it. If a duplicate has stored its response meanwhile, return
        that."""
        if problem.retryable or not problem.is_kept:
            raise problem
        response = Response(problem.kind.status, problem.body(self._path, self._request_id))
        result = await store.txn([kvstore.absent(self.key)], [await self._put(response)], [kvstore.Range(self.key)])
        if result.succeeded:
            raise problem
        return await self._repeat(result.ranges[0].records[0], make_body)

    async def _put(self, response: Response) -> kvstore.Put:
        record: RequestRecord | ShortRecord
        if response.body_arguments:
            record = ShortRecord(await self._fingerprint(), response.status, response.location, response.body_arguments)
        else:
            body = await self._personal.seal_json(response.body) if response.is_personal else response.body
            record = RequestRecord(await self._fingerprint(), response.status, response.location, Raw(body), now_ms())
        return kvstore.Put(self.key, encode(record), lease=_TTL)

    async def _repeat(self, record: kvstore.Record, make_body: MakeBody | None) -> Response:
        stored = _decode(record.value)
        if stored.fingerprint != await self._fingerprint():
            raise Problem("idempotency_key_reused", "Use a new Idempotency-Key for another request")
        if isinstance(stored, ShortRecord):
            assert make_body is not None, "a key counts for one endpoint, and that one has given the arguments"
            body = await make_body(*stored.body_arguments)
        else:
            body = await self._personal.open_json(bytes(stored.body))
        return Response(stored.status, body, stored.location, is_repeated=True)

    async def _fingerprint(self) -> str:
        return await self._personal.pseudonym(f"command {self._digest}")


def responses_of(service: Service) -> bytes:
    """Return the prefix of the keys of a service's stored responses."""
    return service.prefix + b"idem/"


class Idempotency:
    """Makes commands from requests. One per process."""

    def __init__(self, store: kvstore.Client, service: Service) -> None:
        self._responses = responses_of(service)
        self._audit = AuditLog(store, service)
        self._personal = personal_data(store, service)

    def new(
        self, scope: str, body: Struct | None, path: str, request_id: str, staff: StaffRequest | None = None
    ) -> IdempotentRequest:
        """Return the command that `scope` names. The scope is the caller, the method and path, and the client's key. If
        the caller has the role staff or admin, give `staff`."""
        digest = hashlib.blake2b(_encode_body(body), digest_size=16).hexdigest()
        key = self._responses + scope.encode()
        return IdempotentRequest(key, digest, path, request_id, staff, self._audit, self._personal)
