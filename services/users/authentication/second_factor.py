"""Two-factor authentication for staff and admins, using TOTP (RFC 6238) and recovery codes.

Rules
1. An account with a second factor needs a code for every sign-in, even after a password reset.
2. A second factor is mandatory unless the operator disables the requirement. Until staff enrol, their tokens carry the
   customer role (see `sessions.py`).
3. Enrolment requires the password, and a code for the current factor if there is one. It takes effect when the same
   session submits a code for the new factor. Enrolment and reset revoke all sessions, so every session of an enrolled
   account was started with a code.
4. A code is never accepted twice, nor after a newer one.
5. Guesses are throttled per account, across all IP addresses. Guessing requires the password, so outsiders cannot lock
   the owner out. The owner is emailed after every `FAILURES_PER_WARNING` consecutive wrong codes, however far apart
   they are.
6. Only another admin or the operator can reset a second factor. Demotion to customer also removes it.
7. Recovery codes restored from a backup are rejected, because they may have been used since.

Customers cannot enrol, because an attacker could register with a victim's email, enrol, and lock the victim out.
"""

from __future__ import annotations

import base64
import hmac
import secrets
import unicodedata
from collections.abc import Callable
from typing import Final

import pyotp
from msgspec.structs import replace

import kvstore
from services.contracts.users import EnrolmentBody, SecondFactorBody
from services.shared.auth.tokens import Caller, Role
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog, Origin
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import personal_data
from services.shared.store.records import record_of, write
from services.users.audit_log import Action
from services.users.authentication.credentials import Credentials, read_user, write_user, wrong_password
from services.users.authentication.sessions import SessionGrant, Sessions, check_session
from services.users.email_jobs import NOTICE_CODES, NOTICE_FACTOR, queue_email
from services.users.records import NOBODY, SecondFactor, User, enrolment_key, second_factor_key, secret_hash
from services.users.throttle import SECOND_FACTOR, AttemptCounter, Throttle

TOTP_STEP_S: Final = 30
RECOVERY_CODE_COUNT: Final = 10
ENROLMENT_TTL_S: Final = 1800  # long enough to install an authenticator app
FAILURES_PER_WARNING: Final = SECOND_FACTOR.free + 1  # more failures than typos would explain
_RECOVERY_BYTES: Final = 10  # 80 bits, so a fast hash is enough


class SecondFactors:
    def __init__(
        self,
        store: kvstore.Client,
        credentials: Credentials,
        sessions: Sessions,
        throttle: Throttle,
        audit: AuditLog,
        clock_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._credentials = credentials
        self._sessions = sessions
        self._throttle = throttle
        self._audit = audit
        self._clock_ms = clock_ms

    async def status(self, user_id: int) -> SecondFactorBody:
        async with self._store.transaction() as txn:
            _require_staff((await read_user(self._store, txn, user_id)).user)
            factor = await self._read(txn, second_factor_key(user_id))
        return SecondFactorBody(factor is not None, len(factor.recovery_hashes) if factor is not None else 0)

    async def check(self, user: User, code: str | None, origin: Origin) -> None:
        """Verify and consume a code, if one is required. The password must already be verified. Raises `Problem`."""
        if not user.has_second_factor:
            return
        if not code:
            raise field_problem(
                "/code", "missing", "Send the code from your authenticator app", problem="code_required"
            )
        submitted_code = _normalise_code(code)
        increments = await self._throttle.count_attempt(
            "sign_in_throttled", [AttemptCounter(SECOND_FACTOR, str(user.id))]
        )

        async def body(txn: kvstore.Transaction) -> bool:
            factor = await self._read(txn, second_factor_key(user.id))
            if factor is None:  # reset concurrently
                return False
            unused_hashes = tuple(
                code_hash
                for code_hash in factor.recovery_hashes
                if not hmac.compare_digest(code_hash, secret_hash(submitted_code))
            )
            if step := self._matching_step(factor, submitted_code):
                factor = replace(factor, used_step=step, wrong_codes=0)
            elif unused_hashes != factor.recovery_hashes:
                factor = replace(factor, recovery_hashes=unused_hashes, wrong_codes=0)
                write(
                    txn,
                    await self._audit.puts(
                        Action.RECOVERY_CODE_USED, origin, user.id, {"left": str(len(unused_hashes))}
                    ),
                )
            else:
                factor = replace(factor, wrong_codes=factor.wrong_codes + 1)
                write(txn, await self._audit.puts(Action.CODE_WRONG, origin, user.id, actor=NOBODY))
                if factor.wrong_codes % FAILURES_PER_WARNING == 0:
                    queue_email(txn, NOTICE_CODES, user.id)
            await self._write(txn, second_factor_key(user.id), factor, user.id)
            write(txn, [use_reserve(Service.USERS)])  # the owner must be able to sign in to see that the store is full
            return factor.wrong_codes == 0

        if not await self._store.run_transaction(body):
            raise _wrong_code()
        await self._throttle.undo(increments)

    async def start_enrolment(self, caller: Caller, password: str, code: str | None, origin: Origin) -> EnrolmentBody:
        """Generate a secret and recovery codes, to be activated by `confirm`. Raises `Problem`."""
        authenticated = await self._credentials.confirm(caller.user_id, password, origin, "/password")
        user = authenticated.user
        _require_staff(user)
        await self.check(user, code, origin)
        secret = pyotp.random_base32()
        codes = [_new_recovery_code() for _ in range(RECOVERY_CODE_COUNT)]
        hashes = tuple(secret_hash(_normalise_code(recovery_code)) for recovery_code in codes)

        async def body(txn: kvstore.Transaction) -> None:
            await check_session(txn, user.id, caller.session_id)
            if not self._credentials.revalidate(txn, authenticated, await read_user(self._store, txn, user.id)):
                raise wrong_password("/password")
            factor = SecondFactor(secret, hashes, self._clock_ms(), caller.session_id)
            await self._write(txn, enrolment_key(user.id), factor, user.id)

        await self._store.run_transaction(body)
        return EnrolmentBody(secret, pyotp.TOTP(secret).provisioning_uri(user.email), codes)

    async def confirm(self, caller: Caller, code: str, origin: Origin) -> SessionGrant:
        """Activate this session's enrolment, and return a session that replaces all others. Raises `Problem`."""
        user_id = caller.user_id

        async def body(txn: kvstore.Transaction) -> tuple[SessionGrant, list[str]]:
            factor = await self._read(txn, enrolment_key(user_id))
            now = self._clock_ms()
            cutoff_ms = now - ENROLMENT_TTL_S * 1000
            # No throttling is needed, because this session already knows the secret.
            if factor is None or factor.session_id != caller.session_id or factor.created_ms < cutoff_ms:
                raise Problem("no_enrolment", "Start again with POST /v1/users/me/second-factor")
            step = self._matching_step(factor, _normalise_code(code))
            if not step:
                raise _wrong_code()
            user = replace((await read_user(self._store, txn, user_id)).user, second_factor_ms=now)
            await write_user(self._store, txn, user)
            await self._write(txn, second_factor_key(user_id), replace(factor, used_step=step), user_id)
            queue_email(txn, NOTICE_FACTOR, user_id, origin.language)
            write(txn, await self._audit.puts(Action.FACTOR_ENROLLED, origin, user_id))
            grant = await self._sessions.create_replacement(txn, user, caller, origin)
            return grant, await self._sessions.revoke_all(txn, user_id, grant.session_id)

        grant, revoked_ids = await self._store.run_transaction(body)
        self._sessions.mark_revoked(revoked_ids)
        return grant

    async def reset(
        self, txn: kvstore.Transaction, user_id: int, origin: Origin, actor: int, target: str = ""
    ) -> tuple[User, list[str]]:
        """Remove the second factor and revoke all access within `txn`. Return the user and the revoked session ids."""
        user = (await read_user(self._store, txn, user_id)).user
        if not user.has_second_factor:
            return user, []
        user = remove_second_factor(txn, user)
        await write_user(self._store, txn, user)
        queue_email(txn, NOTICE_FACTOR, user_id)
        write(txn, await self._audit.puts(Action.FACTOR_RESET, origin, user_id, actor=actor, target=target))
        return user, await self._sessions.revoke_all(txn, user_id)

    def _matching_step(self, factor: SecondFactor, code: str) -> int:
        """Return the time step that `code` matches, or 0 if it is wrong or already used.

        Adjacent steps are accepted, to allow for clock skew and slow typing.
        """
        totp = pyotp.TOTP(factor.secret)
        current_step = self._clock_ms() // (TOTP_STEP_S * 1000)
        steps = range(max(current_step - 1, factor.used_step + 1), current_step + 2)
        matches = [step for step in steps if hmac.compare_digest(totp.generate_otp(step).encode(), code.encode())]
        return max(matches, default=0)

    async def _read(self, txn: kvstore.Transaction, key: bytes) -> SecondFactor | None:
        result = await txn.range(key)
        record = record_of(result)
        if record is None:
            return None
        factor = await personal_data(self._store, Service.USERS).decode(SecondFactor, record.value)
        if result.is_from_backup(record):
            factor = replace(factor, recovery_hashes=())
        return factor if factor.secret else None  # the secret is blank if the account has just been erased

    async def _write(self, txn: kvstore.Transaction, key: bytes, factor: SecondFactor, user_id: int) -> None:
        txn.put(key, await personal_data(self._store, Service.USERS).encode(factor, user_id))


def remove_second_factor(txn: kvstore.Transaction, user: User) -> User:
    """Delete the second factor within `txn` and return the updated user, which the caller must save."""
    if user.has_second_factor:
        txn.delete(second_factor_key(user.id))
    return replace(user, second_factor_ms=0)


def _require_staff(user: User) -> None:
    if user.role is Role.CUSTOMER:
        raise Problem("forbidden", "Only staff and admins can have a second factor")


def _new_recovery_code() -> str:
    letters = base64.b32encode(secrets.token_bytes(_RECOVERY_BYTES)).decode().lower()
    return "-".join(letters[start : start + 4] for start in range(0, len(letters), 4))


def _normalise_code(code: str) -> str:
    """Strip separators from a code, and fold case and full-width digits."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKC", code))).lower()


def _wrong_code() -> Problem:
    detail = "The code is incorrect or already used. Wait for the next one, or use a recovery code"
    return field_problem("/code", "wrong_code", detail, problem="wrong_code")
