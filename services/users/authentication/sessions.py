"""Sessions: a sign-in creates one, and rotating refresh tokens keep it alive.

A refresh token is `{user}.{family}.{secret}`. All tokens of a session share the family, 128 random bits. Each has its
own secret of 256 bits. The store only has hashes of both; the hash of the family is the session's id. So nobody can
make a refresh token from the store's data or from a session's id.

Refresh token rotation, with reuse detection:
1. A refresh replaces the token with its successor, and the session's record gets the hash of the successor's secret.
   The new secret is the HMAC-SHA256 of the old one with a random nonce, which the record also keeps.
2. For `GRACE_S` after that, the old token gives **the same successor** again, and changes nothing. This helps a client
   that has lost the response, or that refreshes in two tabs at the same moment.
3. Later, or after the successor was used, an older token of the family counts as **reused**: somebody may have stolen
   it. The session is revoked. Its owner has to sign in again, and the thief cannot.
4. A token of an unknown family is refused, and changes nothing.

A session expires or is revoked when
- its owner signs out
- all access to the account is revoked: see below
- a refresh token is reused
- it was not refreshed for `IDLE_S`, or it began `LIFE_S` ago. For staff and admins that is `STAFF_LIFE_S`
- the store is restored from a backup
- its owner has more than `SESSIONS_MAX`, and this one is the least recently refreshed

Within ten seconds its tokens are refused as well: see `services/shared/auth/ended_sessions.py`. Other services learn of
it from the event `session.ended`.

**Revoking all access.** `revoke_all` revokes an account's sessions, its emailed tokens, and any unconfirmed change of
its email. Every transaction calls it that changes the password, email, second factor or role, blocks or erases the
account, or signs out everywhere.

It also writes the record `secured/{user}`, and an emailed token is valid only for the revision of this record at which
it was requested. Example: an attacker requests a password reset, and the owner changes the password while that email is
still queued. The revision has changed, so the attacker's request can no longer produce a valid token.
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
from services.shared.store.audit_log import AuditLog, Origin
from services.shared.store.ids import now_ms, parse_id
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data, shop_keys_key
from services.shared.store.records import write
from services.shared.store.sessions import session_ended
from services.users.audit_log import Action
from services.users.records import (
    EVENTS,
    MAILED,
    SESSIONS,
    Session,
    User,
    email_change_key,
    emailed_of,
    enrolment_key,
    outline_session,
    secret_hash,
    secured_key,
    session_key,
    sessions_of,
    user_key,
)

IDLE_S: Final = 30 * 24 * 3600
LIFE_S: Final = 365 * 24 * 3600
STAFF_LIFE_S: Final = 12 * 3600  # a long working day
GRACE_S: Final = 10  # a client that lost a response asks again within its timeout
SESSIONS_MAX: Final = 20  # more devices than one person uses, and few enough to revoke them all in one transaction
REFRESH_TOKEN_CHARS_MAX: Final = 128  # ours have 83 at most

_ALL_ENDED: Final = b"users/sessions-ended"
_DELETES_MAX: Final = 1000  # a transaction may have 1,024 operations


class Granted(Struct, frozen=True):
    """The response to the client. `refresh_token` is not stored anywhere. `role` is the one for the tokens."""

    user_id: int
    role: Role
    session_id: str
    refresh_token: str
    expires_ms: int
    needs_second_factor: bool
    email: str
    is_email_verified: bool
    signed_in_s: int


class Opening(NamedTuple):
    """A new session: what the client gets, the ids of older sessions that are revoked to make room, and the writes for
    both."""

    granted: Granted
    ended: list[str]
    operations: list[kvstore.Operation]


class Sessions:
    """Creates, refreshes and revokes sessions. Make one per process."""

    def __init__(
        self,
        store: kvstore.Client,
        tokens: Tokens,
        audit: AuditLog,
        clock_ms: Callable[[], int],
        *,
        demands_second_factor: bool,
    ) -> None:
        self._demands_second_factor = demands_second_factor
        self._store = store
        self._tokens = tokens
        self._audit = audit
        self._clock_ms = clock_ms

    # --- for the caller's transaction ---------------------------------------------------------------------------------

    async def opening(self, user: User, others: Sequence[kvstore.Record], origin: Origin, began_ms: int = 0) -> Opening:
        """Prepare a new session, and revoke the oldest ones if the user has too many. `others` must be all present
        sessions of the user. So the caller's transaction has to check that there are no others. If the session replaces
        another one, `began_ms` is the beginning of that."""
        now = self._clock_ms()
        family, secret = secrets.token_urlsafe(16), secrets.token_urlsafe(32)
        session = Session(
            _session_id(family),
            user.id,
            began_ms or now,
            now,
            _end_ms(user, began_ms or now, now),
            secret_hash(secret),
            "",
            "",
            origin.address,
            origin.user_agent,
        )
        by_use = sorted((outline_session(record.value) for record in others), key=lambda one: one.refreshed_ms)
        stale = [one.id for one in by_use[: max(0, len(by_use) + 1 - SESSIONS_MAX)]]
        operations: list[kvstore.Operation] = []
        if stale:
            operations += [*self._ending(user.id, stale), EVENTS.append(*_events(user.id, stale))]
        value = await personal_data(self._store, Service.USERS).encode(session, user.id)
        operations.append(kvstore.Put(session_key(user.id, session.id), value, lease=kvstore.lease_for(IDLE_S)))
        return Opening(self._granted(user, session, family, secret), stale, operations)

    async def successor(self, txn: kvstore.Transaction, user: User, caller: Caller, origin: Origin) -> Granted:
        """Begin a session within `txn` that has new tokens, but lives no longer than the caller's. Then call
        `revoke_all`, and keep only the new one. Raises `Problem` `invalid_token` if the caller's session is no longer
        valid."""
        record = await _session_in(txn, user.id, caller.session_id)
        present = outline_session(record.value) if record is not None else None
        if present is None or self._clock_ms() >= present.expires_ms:
            raise session_ended()
        opening = await self.opening(user, (), origin, present.created_ms)
        write(txn, [one for one in opening.operations if isinstance(one, kvstore.Put)])  # it revokes no other session
        return opening.granted

    async def revoke_all(self, txn: kvstore.Transaction, user_id: int, keep: str = "") -> list[str]:
        """Revoke an account's sessions, except `keep`, its emailed tokens, and any unconfirmed change of its email.
        Return the ids of the revoked sessions: pass them to `forget` after the transaction."""
        found = await txn.range(prefix=sessions_of(user_id))
        ended = [one.id for one in (outline_session(record.value) for record in found.records) if one.id != keep]
        await self._end(txn, user_id, ended)
        txn.put(secured_key(user_id), b"")
        # These are of no use any more, and hold personal data.
        txn.delete(email_change_key(user_id))
        txn.delete(enrolment_key(user_id))
        await txn.delete_range(prefix=emailed_of(user_id))
        return ended

    def forget(self, ended: list[str]) -> None:
        """Refuse the access tokens of these sessions from now on, in this process. Call it after their transaction."""
        self._tokens.ended.mark_revoked(ended)

    def _granted(self, user: User, session: Session, family: str, secret: str) -> Granted:
        needs = self._demands_second_factor and user.role is not Role.CUSTOMER and not user.has_second_factor
        token = f"{user.id}.{family}.{secret}"
        role, is_verified = Role.CUSTOMER if needs else user.role, user.is_email_verified or user.is_email_confirmed
        began_s = session.created_ms // 1000
        return Granted(user.id, role, session.id, token, session.expires_ms, needs, user.email, is_verified, began_s)

    async def _end(self, txn: kvstore.Transaction, user_id: int, session_ids: list[str]) -> None:
        if session_ids:
            write(txn, self._ending(user_id, session_ids))
            txn.append(EVENTS.prefix, EVENTS.append(*_events(user_id, session_ids)).value)

    def _ending(self, user_id: int, session_ids: list[str]) -> list[kvstore.Put | kvstore.Delete]:
        deletes = [kvstore.Delete(session_key(user_id, session_id)) for session_id in session_ids]
        return [*deletes, *self._tokens.ended.session_revocations(session_ids)]

    # --- with their own transaction -----------------------------------------------------------------------------------

    async def refresh(self, token: str, origin: Origin) -> Granted:
        """Exchange a refresh token for its successor. Raises `Problem`: `invalid_refresh_token`,
        `refresh_token_reused`."""
        user_text, _, rest = token.partition(".")
        family, _, secret = rest.partition(".")
        user_id = parse_id(user_text)
        if user_id is None or not secret:
            raise _invalid()
        session_id = _session_id(family)

        async def body(txn: kvstore.Transaction) -> Granted | None:
            record = await _session_in(txn, user_id, session_id)
            owner = await txn.get(user_key(user_id))
            if record is None or owner is None:
                raise _invalid()
            user = await personal_data(self._store, Service.USERS).decode(User, owner.value)
            session, now = outline_session(record.value), self._clock_ms()
            if now >= session.expires_ms:
                raise _invalid()
            if hmac.compare_digest(secret_hash(secret), session.token_hash):
                session, successor = _rotated(user, session, secret, origin, now)
                value = await personal_data(self._store, Service.USERS).encode(session, user_id)
                txn.put(record.key, value, ttl=IDLE_S)
                return self._granted(user, session, family, successor)
            is_previous = hmac.compare_digest(secret_hash(secret), session.previous_hash)
            if is_previous and now <= session.refreshed_ms + GRACE_S * 1000:
                return self._granted(user, session, family, _successor(secret, session.nonce))
            await self._end(txn, user_id, [session_id])
            write(txn, await self._audit.puts(Action.REFRESH_REUSED, origin, user_id, {"session": session_id}, actor=0))
            return None

        granted = await self._store.run_transaction(body)
        if granted is None:
            self.forget([session_id])
            raise Problem(
                "refresh_token_reused", "Sign in again. If you did not use the token twice, somebody may have stolen it"
            )
        return granted

    async def of(self, user_id: int) -> list[Session]:
        """Return a user's sessions, the most recently refreshed one first."""
        found = await self._store.range(prefix=sessions_of(user_id))
        now = self._clock_ms()
        sessions = await personal_data(self._store, Service.USERS).decode_all(
            Session, [record.value for record in found.records]
        )
        return sorted((one for one in sessions if now < one.expires_ms), key=lambda one: -one.refreshed_ms)

    async def end(self, user_id: int, session_id: str, origin: Origin) -> None:
        """Revoke one session at its owner's request. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> None:
            if await txn.get(session_key(user_id, session_id)) is None:
                raise Problem("not_found", "You have no such session, or it has ended")
            await self._end(txn, user_id, [session_id])
            write(txn, await self._audit.puts(Action.SESSION_ENDED, origin, user_id, {"session": session_id}))

        await self._store.run_transaction(body)
        self.forget([session_id])

    async def end_others(self, user_id: int, keep: str, origin: Origin) -> int:
        """Revoke all sessions of a user but `keep`, which sent the request. Return their number. Raises `Problem`
        `invalid_token` if `keep` has ended."""

        async def body(txn: kvstore.Transaction) -> list[str]:
            await check_session(txn, user_id, keep)
            ended = await self.revoke_all(txn, user_id, keep)
            if ended:  # otherwise somebody could write entries without limit
                details = {"count": str(len(ended))}
                write(txn, await self._audit.puts(Action.SESSIONS_ENDED, origin, user_id, details))
            return ended

        ended = await self._store.run_transaction(body)
        self.forget(ended)
        return len(ended)

    async def end_all_after_restore(self) -> None:
        """Revoke the sessions that a restore has brought back, and delete the emailed tokens: they may have been used.
        Call it before the keys of customers are unlocked. A second call after the same restore has no effect."""

        async def body(txn: kvstore.Transaction) -> int:
            found = await txn.range(_ALL_ENDED)
            if not all(map(found.is_from_backup, found.records)):
                return 0
            now = now_ms()  # tokens have the real time
            write(txn, [kvstore.Put(_ALL_ENDED, b""), *self._tokens.ended.global_revocations(now // 1000)])
            keys = await txn.get(shop_keys_key(Service.USERS))
            known_until_ms = 0 if keys is None else await EVENTS.last_before_restore(self._store, keys)
            data = msgspec.to_builtins(events.AllSessionsEnded(now, known_until_ms))
            EVENTS.emit(txn, events.ALL_SESSIONS_ENDED, events.ALL_ACCOUNTS, data)
            return now // 1000

        self._tokens.ended.mark_all_revoked(await self._store.run_transaction(body))
        for prefix in (SESSIONS, MAILED):
            start, end = prefix, kvstore.prefix_end(prefix)
            while (found := await self._store.range(start, end, limit=_DELETES_MAX, keys_only=True)).records:
                if old := [kvstore.Delete(record.key) for record in found.records if found.is_from_backup(record)]:
                    await self._store.txn(success=old)
                start = kvstore.key_after(found.records[-1].key)


async def check_session(txn: kvstore.Transaction, user_id: int, session_id: str) -> None:
    """Let `txn` succeed only while the session is valid. Raises `Problem` `invalid_token` if it has ended."""
    if await _session_in(txn, user_id, session_id) is None:
        raise session_ended()


async def _session_in(txn: kvstore.Transaction, user_id: int, session_id: str) -> kvstore.Record | None:
    """Return the record of a session that is still valid. One from a backup may have ended since, so it does not
    count."""
    found = await txn.range(session_key(user_id, session_id))
    return next((record for record in found.records if not found.is_from_backup(record)), None)


def _events(user_id: int, ended: list[str]) -> list[RawEvent]:
    subject = events.account(user_id)
    return [(events.SESSION_ENDED, subject, msgspec.to_builtins(events.SessionEnded(user_id, one))) for one in ended]


def _session_id(family: str) -> str:
    return hashlib.blake2b(family.encode(), digest_size=16).hexdigest()


def _successor(secret: str, nonce: str) -> str:
    made = hmac.digest(bytes.fromhex(nonce), secret.encode(), "sha256")
    return base64.urlsafe_b64encode(made).decode().rstrip("=")


def _rotated(user: User, session: Session, secret: str, origin: Origin, now: int) -> tuple[Session, str]:
    nonce = secrets.token_hex(32)
    successor = _successor(secret, nonce)
    rotated = msgspec.structs.replace(
        session,
        refreshed_ms=now,
        expires_ms=_end_ms(user, session.created_ms, now),
        token_hash=secret_hash(successor),
        previous_hash=secret_hash(secret),
        nonce=nonce,
        address=origin.address,
        user_agent=origin.user_agent,
    )
    return rotated, successor


def _end_ms(user: User, began_ms: int, now_ms: int) -> int:
    """Return when a session expires, unless it is refreshed. A new role revokes all sessions, so none keeps a longer
    life."""
    return min(now_ms + IDLE_S * 1000, began_ms + (LIFE_S if user.role is Role.CUSTOMER else STAFF_LIFE_S) * 1000)


def _invalid() -> Problem:
    return Problem("invalid_refresh_token", "The session has ended, or this is not a refresh token. Sign in again")
