"""API keys, which let a program act as staff on the endpoints covered by the key's scopes.

Each key is stored as an `ApiKey` at `orders/api-key/{id}`.

Rules:

1. A secret has the form `kvapi_{id}_{random}_{HMAC}`, so forgeries are rejected without a read. Only a hash is stored.
2. Every request reads the key's record, so revocation takes effect immediately in all processes.
3. A key acts as a session: its revocation markers stop transactions and streams that are already in flight.
4. A record restored from a backup is never accepted, because the key may have been revoked since. Never rewrite an
   active key, or it would no longer be recognised as restored.
5. The admin who created a key has seen its secret, so the key is disabled when they lose the admin role.
6. A key outlives the session that created it, which may have been stolen. Creating one therefore requires a recent
   sign-in and alerts the owner.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

import kvstore
from services.contracts.api_keys import API_KEY_IDS, ApiKeyBody, ApiKeyState
from services.orders.records.alerts import AlertKind, put_alert
from services.orders.records.damage import decode_intact
from services.shared.api.audit_api import AuditQuery, AuditReader
from services.shared.auth.ended_sessions import EndedSessions
from services.shared.auth.tokens import API_KEY_PREFIX, TOKEN_TTL_S, Caller, Role, Scope, token_problem
from services.shared.events.records import Grant
from services.shared.problems import Problem
from services.shared.store.audit_log import Change
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import body_of, encode, write

API_KEYS: Final = b"orders/api-key/"
KEYS_MAX: Final = 100  # so that one response lists them all, and one transaction can disable them all
_RANGE_END: Final = kvstore.prefix_end(API_KEYS)
_KEY_FORMAT: Final = API_KEYS + b"%d"
_DISABLED_REASONS: Final = {
    ApiKeyState.RESTORED: "This API key was disabled by a restore from backup",
    ApiKeyState.ADMIN_LEFT: "The user who created this API key is no longer an admin",
}


class ApiKey(msgspec.Struct, frozen=True, tag_field="v", tag=1):
    id: int
    name: str
    scopes: tuple[Scope, ...]
    secret_hash: str
    created_by: int
    created_ms: int
    state: ApiKeyState = ApiKeyState.ACTIVE

    @property
    def session_id(self) -> str:
        return f"api-key-{self.id}"


decode_api_key: Final = msgspec.json.Decoder(ApiKey).decode


class ApiKeys:
    def __init__(self, store: kvstore.Client, ended_sessions: EndedSessions) -> None:
        self._store = store
        self._ended_sessions = ended_sessions
        self._personal_data = personal_data(store, Service.ORDERS)

    async def verify(self, secret: str) -> Caller:
        """Authenticate a secret and return its caller. Raises `Problem` `invalid_token`."""
        if not (secret.isascii() and hmac.compare_digest(secret, await self._sign(secret.rpartition("_")[0]))):
            raise token_problem("invalid_token", "This API key is not valid for this shop. Check that it is complete")
        key = await self._read(int(secret.split("_")[1]))
        if key is None or not hmac.compare_digest(key.secret_hash, _hash(secret)):
            raise token_problem("invalid_token", "This API key was revoked, or lost in a restore. Ask for a new one")
        if key.state is not ApiKeyState.ACTIVE:
            raise token_problem("invalid_token", f"{_DISABLED_REASONS[key.state]}. Ask for a new one")
        now_s = time.time()
        expires_at = now_s + TOKEN_TTL_S  # a stream must not outlive a revocation marker
        return Caller(key.id, Role.STAFF, key.session_id, expires_at, now_s, api_key=key.name, scopes=key.scopes)

    async def read_all(self) -> list[ApiKeyBody]:
        keys = await self._decode_keys(await self._store.range(API_KEYS, _RANGE_END))
        return sorted(map(_body, keys), key=lambda key: key.created_at)

    async def names(self, key_ids: Collection[int]) -> dict[int, str]:
        """Return the keys' names by id. A revoked key is included for as long as its revocation is in the audit log."""
        names = {key.id: key.name for key in await self.read_all() if key.id in key_ids}
        audit = AuditReader(self._store, Service.ORDERS)
        for key_id in set(key_ids) - set(names):
            page = await audit.page(AuditQuery(about=f"api-keys/{key_id}", action="revoke_api_key"))
            if page.data:
                names[key_id] = str(page.data[0].before.get("name", ""))
        return names

    async def create(self, command: IdempotentRequest, admin: int, name: str, scopes: tuple[Scope, ...]) -> Response:
        """Create a key. Replayed responses omit the secret. Raises `Problem` `too_many_api_keys`."""
        key_id = secrets.choice(API_KEY_IDS)
        secret = await self._sign(f"{API_KEY_PREFIX}{key_id}_{secrets.token_hex(16)}")
        key = ApiKey(key_id, name, tuple(scope for scope in Scope if scope in scopes), _hash(secret), admin, now_ms())

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            if len(await self.read_all()) >= KEYS_MAX:
                raise Problem("too_many_api_keys", f"The limit is {KEYS_MAX} API keys: revoke one first")
            has_room = kvstore.Compare(API_KEYS, kvstore.Target.COUNT, kvstore.Relation.LESS, KEYS_MAX, _RANGE_END)
            return Attempt(
                Response(201, encode(_body(key))),
                [has_room, kvstore.absent(_KEY_FORMAT % key_id)],
                [kvstore.Put(_KEY_FORMAT % key_id, encode(key)), put_alert(AlertKind.API_KEY_CREATED)],
                change=Change(target=f"api-keys/{key_id}", after={"name": name, "scopes": key.scopes}),
            )

        response = await command.run(self._store, prepare)
        return response if response.is_replay else replace(response, body=encode(_body(key, secret)))

    async def revoke(self, command: IdempotentRequest, key_id: int) -> Response:
        """Delete a key. Raises `Problem` `not_found`."""

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            if (key := await self._read(key_id)) is None:
                raise Problem("not_found", "There is no such API key. It may already have been revoked")
            writes: list[kvstore.Operation] = [
                kvstore.Delete(_KEY_FORMAT % key_id),
                *self._ended_sessions.session_revocations([key.session_id]),
            ]
            return Attempt(Response(200, encode(_body(key))), [], writes, change=Change(before={"name": key.name}))

        return await command.run(self._store, prepare)

    async def disable(self, txn: kvstore.Transaction, state: ApiKeyState, is_void: Callable[[Grant], bool]) -> None:
        """Disable, within `txn`, each key for which `is_void` rejects its creator and creation time.

        The keys stay listed, so that admins can see which ones to replace.
        """
        for key in await self._decode_keys(await txn.range(prefix=API_KEYS)):
            if is_void(Grant(key.created_by, key.created_ms)) and key.state is ApiKeyState.ACTIVE:
                txn.put(_KEY_FORMAT % key.id, encode(replace(key, state=state)))
                write(txn, self._ended_sessions.session_revocations([key.session_id]))

    async def _read(self, key_id: int) -> ApiKey | None:
        return next(iter(await self._decode_keys(await self._store.range(_KEY_FORMAT % key_id))), None)

    async def _decode_keys(self, result: kvstore.RangeResult) -> list[ApiKey]:
        """Decode keys, marking those from a backup as restored. Damaged records are reported and skipped."""
        return [
            replace(key, state=ApiKeyState.RESTORED) if result.is_from_backup(record) else key
            for record in result.records
            for key in await decode_intact(self._store, [record], decode_api_key)
        ]

    async def _sign(self, text: str) -> str:
        return f"{text}_{await self._personal_data.pseudonym(f'api key {text}')}"


def _body(key: ApiKey, secret: str | None = None) -> ApiKeyBody:
    return body_of(ApiKeyBody, key, secret=secret)


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
