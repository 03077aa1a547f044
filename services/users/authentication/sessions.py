"""Sessions, which are created at sign-in and kept alive by rotating refresh tokens.

A refresh token has the form `{user}.{family}.{secret}`. All of a session's tokens share the 128-bit random family, and
each has its own 256-bit secret. Only hashes are stored, and the family's hash is the session id, so a token cannot be
forged from the store's contents or a session id.

Rotation and reuse detection:
1. A refresh replaces the token with a successor, whose secret is the HMAC-SHA256 of the old secret and a random nonce.
   The session stores the nonce and the new secret's hash.
2. For the next `REUSE_GRACE_S`, the old token returns **the same successor** and changes nothing. This covers lost
   responses and concurrent refreshes from two tabs.
3. After that, or once the successor has been used, an older token counts as **reused** and possibly stolen. The session
   is revoked, and its owner must sign in again.
4. A token from an unknown family is rejected without side effects.

A session ends when:
- its owner signs out
- all access to the account is revoked (see below)
- a refresh token is reused
- it is idle for `IDLE_TIMEOUT_S`, or older than `LIFETIME_S` (`STAFF_LIFETIME_S` for staff and admins)
- the store is restored from a backup, or rolled back
- its owner exceeds `SESSIONS_MAX`, and it is the least recently refreshed

A revoked session's access tokens stop working within ten seconds (see `services/shared/auth/ended_sessions.py`). Other
services are notified by the `session.ended` event.

**Revoking all access.** `revoke_all` revokes an account's sessions, emailed tokens and any unconfirmed email change. It
is called by every transaction that changes the password, email, second factor or role, blocks or erases the account, or
signs out everywhere.

It also rewrites `secured/{user}`. An emailed token is valid only if that record is unchanged since the token was
requested. For example, if an attacker requests a password reset and the owner changes the password while the email is
still queued, the request can no longer produce a valid token.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

import kvstore
from services.contracts import events
from services.shared.auth.tokens import Caller, Role, Tokens
from services.shared.events.log import RawEvent
from services.shared.problems import Problem
from services.shared.store.alarms import has_new_rollback
from services.shared.store.audit_log import AuditLog, Origin
from services.shared.store.ids import now_ms, parse_id
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data, shop_keys_key
from services.shared.store.records import revision_of, write
from services.shared.store.sessions import session_ended
from services.users.audit_log import Action
from services.users.records import (
    EMAILED_TOKENS,
    EVENTS,
    SESSIONS,
    Session,
    User,
    email_change_key,
    emailed_tokens_prefix,
    enrolment_key,
    redacted_session,
    revocation_key,
    secret_hash,
    session_key,
    sessions_prefix,
    user_key,
)

IDLE_TIMEOUT_S: Final = 30 * 24 * 3600
LIFETIME_S: Final = 365 * 24 * 3600
STAFF_LIFETIME_S: Final = 12 * 3600  # a long working day
REUSE_GRACE_S: Final = 10  # long enough for a client to time out and retry
SESSIONS_MAX: Final = 20  # more devices than one person uses, and few enough to revoke them all in one transaction
REFRESH_TOKEN_CHARS_MAX: Final = 128  # real tokens have at most 83

_RESTORE_MARKER_KEY: Final = b"users/sessions-ended"  # when they last were, in Unix ms. Empty before 4.0.0
_DELETES_MAX: Final = 1000  # within the 1,024 operations that every cluster version accepts


class SessionGrant(Struct, frozen=True):
    """The session details issued to a client. `refresh_token` is never stored. `role` is the role for its tokens."""

    user_id: int
    role: Role
    session_id: str
    refresh_token: str
    expires_ms: int
    needs_second_factor: bool
    email: str
    is_email_verified: bool
    signed_in_s: int


class PreparedSession(NamedTuple):
    """An uncommitted session, the ids of the sessions that it evicts, and the writes for both."""

    grant: SessionGrant
    ended: list[str]
    operations: list[kvstore.Operation]


class Sessions:
    def __init__(
        self,
        store: kvstore.Client,
        tokens: Tokens,
        audit: AuditLog,
        clock_ms: Callable[[], int],
        *,
        requires_second_factor: bool,
    ) -> None:
        self._requires_second_factor = requires_second_factor
        self._store = store
        self._tokens = tokens
        self._audit = audit
        self._clock_ms = clock_ms

    # --- within the caller's transaction ------------------------------------------------------------------------------

    async def prepare(
        self, user: User, existing: Sequence[kvstore.Record], origin: Origin, started_ms: int = 0
    ) -> PreparedSession:
        """Prepare a new session, evicting the least recently refreshed ones if the user has too many.

        `existing` must be all of the user's sessions, which the caller's transaction has to verify. When replacing a
        session, pass its creation time as `started_ms`.
        """
        now = self._clock_ms()
        family = secrets.token_urlsafe(16)
        secret = secrets.token_urlsafe(32)
        session = Session(
            _session_id(family),
            user.id,
            started_ms or now,
            now,
            _expiry_ms(user, started_ms or now, now),
            secret_hash(secret),
            "",
            "",
            origin.address,
            origin.user_agent,
        )
        oldest_first = sorted(
            (redacted_session(record.value) for record in existing), key=lambda other: other.refreshed_ms
        )
        evicted_ids = [other.id for other in oldest_first[: max(0, len(oldest_first) + 1 - SESSIONS_MAX)]]
        operations: list[kvstore.Operation] = []
        if evicted_ids:
            operations += [
                *self._revocation_writes(user.id, evicted_ids),
                EVENTS.append(*_session_ended_events(user.id, evicted_ids)),
            ]
        value = await personal_data(self._store, Service.USERS).encode(session, user.id)
        operations.append(kvstore.Put(session_key(user.id, session.id), value, lease=kvstore.lease_for(IDLE_TIMEOUT_S)))
        return PreparedSession(self._build_grant(user, session, family, secret), evicted_ids, operations)

    async def create_replacement(
        self, txn: kvstore.Transaction, user: User, caller: Caller, origin: Origin
    ) -> SessionGrant:
        """Create a session within `txn` that inherits the caller's start time, and therefore its lifetime limit.

        Follow this with `revoke_all`, keeping only the new session. Raises `Problem` `invalid_token` if the caller's
        session has ended.
        """
        record = await _read_session(txn, user.id, caller.session_id)
        current = redacted_session(record.value) if record is not None else None
        if current is None or self._clock_ms() >= current.expires_ms:
            raise session_ended()
        prepared = await self.prepare(user, (), origin, current.created_ms)
        write(txn, [op for op in prepared.operations if isinstance(op, kvstore.Put)])  # nothing is evicted
        return prepared.grant

    async def revoke_all(self, txn: kvstore.Transaction, user_id: int, keep: str = "") -> list[str]:
        """Revoke an account's emailed tokens, unconfirmed email change, and all sessions except `keep`.

        Return the revoked session ids. Pass them to `mark_revoked` after the transaction commits.
        """
        result = await txn.range(prefix=sessions_prefix(user_id))
        sessions = [redacted_session(record.value) for record in result.records]
        revoked_ids = [session.id for session in sessions if session.id != keep]
        await self._revoke(txn, user_id, revoked_ids)
        txn.put(revocation_key(user_id), b"")
        # These records are now obsolete, and contain personal data.
        txn.delete(email_change_key(user_id))
        txn.delete(enrolment_key(user_id))
        await txn.delete_range(prefix=emailed_tokens_prefix(user_id))
        return revoked_ids

    def mark_revoked(self, session_ids: list[str]) -> None:
        """Make this process reject the sessions' access tokens immediately. Call it after the revocation commits."""
        self._tokens.ended.mark_revoked(session_ids)

    def _build_grant(self, user: User, session: Session, family: str, secret: str) -> SessionGrant:
        must_enrol = self._requires_second_factor and user.role is not Role.CUSTOMER and not user.has_second_factor
        token = f"{user.id}.{family}.{secret}"
        role = Role.CUSTOMER if must_enrol else user.role
        is_verified = user.is_email_verified or user.is_password_from_email_owner
        signed_in_s = session.created_ms // 1000
        return SessionGrant(
            user.id, role, session.id, token, session.expires_ms, must_enrol, user.email, is_verified, signed_in_s
        )

    async def _revoke(self, txn: kvstore.Transaction, user_id: int, session_ids: list[str]) -> None:
        if session_ids:
            write(txn, self._revocation_writes(user_id, session_ids))
            txn.append(EVENTS.prefix, EVENTS.append(*_session_ended_events(user_id, session_ids)).value)

    def _revocation_writes(self, user_id: int, session_ids: list[str]) -> list[kvstore.Put | kvstore.Delete]:
        deletes = [kvstore.Delete(session_key(user_id, session_id)) for session_id in session_ids]
        return [*deletes, *self._tokens.ended.session_revocations(session_ids)]

    # --- in their own transaction -------------------------------------------------------------------------------------

    async def refresh(self, token: str, origin: Origin) -> SessionGrant:
        """Exchange a refresh token for its successor. Raises `Problem` if it is invalid or reused."""
        user_text, _, rest = token.partition(".")
        family, _, secret = rest.partition(".")
        user_id = parse_id(user_text)
        if user_id is None or not secret:
            raise _invalid_refresh_token()
        session_id = _session_id(family)

        async def body(txn: kvstore.Transaction) -> SessionGrant | None:
            record = await _read_session(txn, user_id, session_id)
            owner = await txn.get(user_key(user_id))
            if record is None or owner is None:
                raise _invalid_refresh_token()
            user = await personal_data(self._store, Service.USERS).decode(User, owner.value)
            session = redacted_session(record.value)
            now = self._clock_ms()
            if now >= session.expires_ms:
                raise _invalid_refresh_token()
            if hmac.compare_digest(secret_hash(secret), session.token_hash):
                session, successor = _rotate(user, session, secret, origin, now)
                value = await personal_data(self._store, Service.USERS).encode(session, user_id)
                txn.put(record.key, value, ttl=IDLE_TIMEOUT_S)
                return self._build_grant(user, session, family, successor)
            is_previous = hmac.compare_digest(secret_hash(secret), session.previous_hash)
            if is_previous and now <= session.refreshed_ms + REUSE_GRACE_S * 1000:
                return self._build_grant(user, session, family, _next_secret(secret, session.nonce))
            await self._revoke(txn, user_id, [session_id])
            write(txn, await self._audit.puts(Action.REFRESH_REUSED, origin, user_id, {"session": session_id}, actor=0))
            return None

        grant = await self._store.run_transaction(body)
        if grant is None:
            self.mark_revoked([session_id])
            raise Problem(
                "refresh_token_reused", "Sign in again. If you did not reuse this token, it may have been stolen"
            )
        return grant

    async def list_active(self, user_id: int) -> list[Session]:
        result = await self._store.range(prefix=sessions_prefix(user_id))
        now = self._clock_ms()
        sessions = await personal_data(self._store, Service.USERS).decode_all(
            Session, [record.value for record in result.records]
        )
        return sorted(
            (session for session in sessions if now < session.expires_ms), key=lambda session: -session.refreshed_ms
        )

    async def end(self, user_id: int, session_id: str, origin: Origin) -> None:
        """Revoke one session at its owner's request. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> None:
            if await txn.get(session_key(user_id, session_id)) is None:
                raise Problem("not_found", "The session does not exist or has already ended")
            await self._revoke(txn, user_id, [session_id])
            write(txn, await self._audit.puts(Action.SESSION_ENDED, origin, user_id, {"session": session_id}))

        await self._store.run_transaction(body)
        self.mark_revoked([session_id])

    async def end_others(self, user_id: int, keep: str, origin: Origin) -> int:
        """Revoke all of a user's sessions except `keep`, which must still be valid. Return the count."""

        async def body(txn: kvstore.Transaction) -> list[str]:
            await check_session(txn, user_id, keep)
            revoked_ids = await self.revoke_all(txn, user_id, keep)
            if revoked_ids:  # otherwise repeated calls could flood the audit log
                details = {"count": str(len(revoked_ids))}
                write(txn, await self._audit.puts(Action.SESSIONS_ENDED, origin, user_id, details))
            return revoked_ids

        revoked_ids = await self._store.run_transaction(body)
        self.mark_revoked(revoked_ids)
        return len(revoked_ids)

    async def end_all_after_restore(self) -> None:
        """Revoke sessions and emailed tokens restored from a backup, as they may have been revoked or used since.

        Call this before unlocking the customer keys. It is idempotent for each restore.
        """

        async def body(txn: kvstore.Transaction) -> int:
            result = await txn.range(_RESTORE_MARKER_KEY)
            if not all(map(result.is_from_backup, result.records)):
                return 0
            keys = await txn.get(shop_keys_key(Service.USERS))
            return self._end_all(txn, 0 if keys is None else await EVENTS.last_before_restore(self._store, keys))

        self._tokens.ended.mark_all_revoked(await self._store.run_transaction(body))
        await self._delete_credentials(only_restored=True)

    async def end_all_after_rollback(self) -> None:
        """Revoke all sessions and emailed tokens if the backup has reported a rollback, once for each."""
        marker = await self._store.get(_RESTORE_MARKER_KEY)
        ended_ms = int(marker.value) if marker is not None and marker.value.isdigit() else 0
        if not await has_new_rollback(self._store, ended_ms):
            return

        async def body(txn: kvstore.Transaction) -> int:
            is_first = revision_of(await txn.get(_RESTORE_MARKER_KEY)) == revision_of(marker)
            return self._end_all(txn, known_until_ms=0) if is_first else 0

        await self._delete_credentials(only_restored=False)  # first, because the marker prevents another attempt
        self._tokens.ended.mark_all_revoked(await self._store.run_transaction(body))

    def _end_all(self, txn: kvstore.Transaction, known_until_ms: int) -> int:
        """Revoke all access tokens in both services within `txn`. Return the time of that in Unix seconds."""
        now = now_ms()  # tokens use the real clock, not the injected one
        write(txn, [kvstore.Put(_RESTORE_MARKER_KEY, b"%d" % now), *self._tokens.ended.global_revocations(now // 1000)])
        data = msgspec.to_builtins(events.AllSessionsEnded(now, known_until_ms))
        EVENTS.emit(txn, events.ALL_SESSIONS_ENDED, events.ALL_ACCOUNTS, data)
        return now // 1000

    async def _delete_credentials(self, *, only_restored: bool) -> None:
        for prefix in (SESSIONS, EMAILED_TOKENS):
            start, end = prefix, kvstore.prefix_end(prefix)
            while (result := await self._store.range(start, end, limit=_DELETES_MAX, keys_only=True)).records:
                records = filter(result.is_from_backup, result.records) if only_restored else result.records
                if deletes := [kvstore.Delete(record.key) for record in records]:
                    await self._store.txn(success=deletes)
                start = kvstore.key_after(result.records[-1].key)


async def check_session(txn: kvstore.Transaction, user_id: int, session_id: str) -> None:
    """Make `txn` depend on the session being valid. Raises `Problem` `invalid_token` if it has ended."""
    if await _read_session(txn, user_id, session_id) is None:
        raise session_ended()


async def _read_session(txn: kvstore.Transaction, user_id: int, session_id: str) -> kvstore.Record | None:
    """Return a session's record. Records restored from a backup are ignored, as they may have been revoked since."""
    result = await txn.range(session_key(user_id, session_id))
    return next((record for record in result.records if not result.is_from_backup(record)), None)


def _session_ended_events(user_id: int, session_ids: list[str]) -> list[RawEvent]:
    subject = events.account(user_id)
    return [
        (events.SESSION_ENDED, subject, msgspec.to_builtins(events.SessionEnded(user_id, session_id)))
        for session_id in session_ids
    ]


def _session_id(family: str) -> str:
    return hashlib.blake2b(family.encode(), digest_size=16).hexdigest()


def _next_secret(secret: str, nonce: str) -> str:
    digest = hmac.digest(bytes.fromhex(nonce), secret.encode(), "sha256")
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def _rotate(user: User, session: Session, secret: str, origin: Origin, now: int) -> tuple[Session, str]:
    nonce = secrets.token_hex(32)
    successor = _next_secret(secret, nonce)
    rotated = msgspec.structs.replace(
        session,
        refreshed_ms=now,
        expires_ms=_expiry_ms(user, session.created_ms, now),
        token_hash=secret_hash(successor),
        previous_hash=secret_hash(secret),
        nonce=nonce,
        address=origin.address,
        user_agent=origin.user_agent,
    )
    return rotated, successor


def _expiry_ms(user: User, started_ms: int, now_ms: int) -> int:
    """Return when a session expires unless refreshed. Its role is fixed, since a role change revokes all sessions."""
    lifetime_s = LIFETIME_S if user.role is Role.CUSTOMER else STAFF_LIFETIME_S
    return min(now_ms + IDLE_TIMEOUT_S * 1000, started_ms + lifetime_s * 1000)


def _invalid_refresh_token() -> Problem:
    return Problem("invalid_refresh_token", "The refresh token is invalid, or its session has ended. Sign in again")
