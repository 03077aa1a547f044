"""The records and keys of the user service. Records are JSON, and `v` is the number of their format.

| key, after `users/` | value | deleted |
|---|---|---|
| `user/{id}` | `User` | at erasure |
| `user-email/{pseudonym}` | the user's id. So an email belongs to one account | at erasure, or with a new email |
| `user-newest/{inverted id}` | empty. All accounts, newest first | at erasure |
| `user-role/{role}/{inverted id}` | empty. Accounts with a role, newest first | at erasure, or with a new role |
| `known-address/{user}` | `KnownAddresses`: IP addresses with the right password | at erasure |
| `address/{user}/{inverted id}` | `Address`: a postal address | by its owner, or at erasure |
| `session/{user}/{session}` | `Session` | when it ends; 30 days after its last refresh |
| `mailed/{user}/{hash}` | `EmailedToken`: the purpose of an emailed token | when used; after 30 minutes |
| `email-change/{user}` | `EmailChange`: a new email that is not confirmed yet | when confirmed; after a week |
| `former-email/{user}/{mail}` | `EmailChange`: an email that gets a notice | when it is sent; after a week |
| `throttle/{rule}/{whom}` | `Attempts`: a counter of `throttle.py` | three hours after the last attempt |
| `secured/{user}` | empty. Its revision says when all access was last revoked: see `sessions.py` | at erasure |
| `audit/…`, `activity/{user}/…`, `audit-about/…` | see `services/shared/store/audit_log.py` | after 180 days |
| `customer-key/{id}` | see `services/shared/store/personal_data.py` | at erasure |
| `second-factor/{user}` | `SecondFactor`: see `second_factor.py` | at a reset, with the role, or at erasure |
| `enrolment/{user}` | `SecondFactor` that is not confirmed yet | when all access is revoked |
| `signing-keys` | `KeyRing`: see `signing_keys.py` | never |
| `erased-user/{id}` | `ErasedUser`. The id is never used again | never |
| `erased-order/{id}` | empty. An admin has erased the guest of this order | never |
| `erased-contact/{id}` | empty. The order service has reported that this order has lost its contact | never |
| `corrected-contact/{id}/{ms}` | empty. Staff have corrected the email of this order | never |
| `ended-session/…`, `signed-out…` | see `services/shared/auth/ended_sessions.py` | after eleven minutes |
| `sessions-ended` | empty. Its revision says when a restore last ended all sessions | never |
| `migration/…` | see `services/shared/store/migrations.py` | never |
| `credit…` | store credit: see `credit.py` | never |
| `job/…`, `worker/…`, `begun/…` | jobs for this service's workers: see `services.shared.work.jobs` | when done |

The fields that are `Personal` are encrypted with the user's own key. `personal_data` reads and writes such records. So
a record whose user was erased says nothing about a person, even if a copy of it is left somewhere.

Records that live for a certain time have a TTL. Keys name a user by id, and an email by a pseudonym
(`email_index.py`).
Inverted numbers have 16 digits, so that the newest record comes first. User 0 never exists. Events about unknown
accounts are stored under it, so that they cost as much as events about real ones.
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec
from msgspec import Struct

from services.contracts.addresses import PostalAddress
from services.contracts.events import ACCOUNT_ERASED, CONTACT_CORRECTED, CONTACT_ERASED, GUEST_ERASED
from services.shared.auth.tokens import Role
from services.shared.events.log import EventLog
from services.shared.store.ids import ID_MAX
from services.shared.store.owners import Service
from services.shared.store.personal_data import erased_key as erased_key
from services.shared.store.sealing import Personal, decode_redacted

NOBODY: Final = 0

ERASURES: Final = (ACCOUNT_ERASED, GUEST_ERASED, CONTACT_ERASED, CONTACT_CORRECTED)
EVENTS: Final = EventLog(Service.USERS, permanent=ERASURES)

USERS: Final = b"users/user/"
ERASED_ORDERS: Final = b"users/erased-order/"
ERASED_CONTACTS: Final = b"users/erased-contact/"
CORRECTED_CONTACTS: Final = b"users/corrected-contact/"
NEWEST: Final = b"users/user-newest/"
ROLES: Final = b"users/user-role/"
SESSIONS: Final = b"users/session/"
MAILED: Final = b"users/mailed/"


class User(Struct, frozen=True, tag_field="v", tag=1):
    """An account. `password_hash` never leaves the service. It is encrypted too, so that nobody can try passwords on a
    stolen backup. `is_email_confirmed` is true if the password was set by somebody who could read the emails to
    `email`. Otherwise a stranger may have registered with this address, and may still know the password."""

    id: int
    email: Personal[str]
    name: Personal[str]
    age: Personal[int]
    role: Role
    password_hash: Personal[str]
    created_ms: int
    is_blocked: bool = False
    blocked_reason: Personal[str] = ""
    password_changed_ms: int = 0
    is_email_confirmed: bool = False
    second_factor_ms: int = 0  # when the current one was enrolled, or 0
    is_email_verified: bool = False  # somebody has used a link that was emailed to `email`
    language: str = "en"  # of the emails

    @property
    def has_second_factor(self) -> bool:
        return self.second_factor_ms > 0


class SecondFactor(Struct, frozen=True, tag_field="v", tag=1):
    """The secret of an authenticator app, and the hashes of unused recovery codes. `session_id` is the session that
    began the enrolment. `used_step` is the time step of the newest code that was accepted. `wrong_codes` counts the
    attempts since the last right code."""

    secret: Personal[str]
    recovery_hashes: Personal[tuple[str, ...]]
    created_ms: int
    session_id: str
    used_step: int = 0
    wrong_codes: int = 0


class StoredUser(Struct, frozen=True):
    """An account, and the revision of its record."""

    user: User
    revision: int


class KnownAddresses(Struct, frozen=True, tag_field="v", tag=1):
    """IP addresses from which the right password came, the newest first."""

    addresses: Personal[tuple[str, ...]] = ()


class Address(PostalAddress, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A postal address in a user's list."""

    id: int
    created_ms: int


class Session(Struct, frozen=True, tag_field="v", tag=1):
    """One sign-in and all its refresh tokens: see `sessions.py`. Hashes are SHA-256 in hex."""

    id: str
    user_id: int
    created_ms: int
    refreshed_ms: int
    expires_ms: int
    token_hash: str
    previous_hash: str
    nonce: str
    address: Personal[str]
    user_agent: Personal[str]


class EmailedToken(Struct, frozen=True, tag_field="v", tag=1):
    """The purpose of a token that was emailed to `email`. `secured` is the revision of `secured/{user}` when somebody
    asked for the email, or 0. The token is good as long as it is the current one."""

    purpose: str
    email: Personal[str]
    created_ms: int
    expires_ms: int
    secured: int = 0


class EmailChange(Struct, frozen=True, tag_field="v", tag=1):
    """A new email that its owner has not confirmed yet."""

    email: Personal[str]
    created_ms: int


class ErasedUser(Struct, frozen=True, tag_field="v", tag=1):
    """An erased account. By `free_by_ms`, history, log and backups hold nothing of it any more, apart from delivery
    addresses of unfinished orders. By `orders_free_by_ms` these are gone as well."""

    id: int
    erased_ms: int
    free_by_ms: int
    orders_free_by_ms: int


decode_erased = msgspec.json.Decoder(ErasedUser).decode
encode = msgspec.json.Encoder().encode


def outline_user(value: bytes) -> User:
    """Return an account without its personal data, for example to read its role."""
    return decode_redacted(User, value)


def outline_session(value: bytes) -> Session:
    """Return a session without the address and the user agent of its client."""
    return decode_redacted(Session, value)


def user_key(user_id: int) -> bytes:
    return b"users/user/%d" % user_id


def newest_key(user_id: int) -> bytes:
    return b"%b%016d" % (NEWEST, ID_MAX - user_id)


def roles_of(role: Role) -> bytes:
    return b"%b%b/" % (ROLES, role.value.encode())


def role_key(role: Role, user_id: int) -> bytes:
    return b"%b%016d" % (roles_of(role), ID_MAX - user_id)


def user_of_index(key: bytes) -> int:
    """Return the user's id from a key under `NEWEST` or `ROLES`."""
    return ID_MAX - int(key[-16:])


def known_key(user_id: int) -> bytes:
    return b"users/known-address/%d" % user_id


def addresses_of(user_id: int) -> bytes:
    return b"users/address/%d/" % user_id


def address_key(user_id: int, address_id: int) -> bytes:
    return b"%b%016d" % (addresses_of(user_id), ID_MAX - address_id)


def sessions_of(user_id: int) -> bytes:
    return b"%b%d/" % (SESSIONS, user_id)


def session_key(user_id: int, session_id: str) -> bytes:
    return sessions_of(user_id) + session_id.encode()


def emailed_of(user_id: int) -> bytes:
    return b"%b%d/" % (MAILED, user_id)


def emailed_key(user_id: int, token_hash: str) -> bytes:
    return emailed_of(user_id) + token_hash.encode()


def email_change_key(user_id: int) -> bytes:
    return b"users/email-change/%d" % user_id


def former_email_key(user_id: int, email_id: str) -> bytes:
    return b"users/former-email/%d/%b" % (user_id, email_id.encode())


def second_factor_key(user_id: int) -> bytes:
    return b"users/second-factor/%d" % user_id


def enrolment_key(user_id: int) -> bytes:
    return b"users/enrolment/%d" % user_id


def secured_key(user_id: int) -> bytes:
    return b"users/secured/%d" % user_id


def secret_hash(secret: str) -> str:
    """Return a hash of a secret that has at least 80 random bits. Such a secret needs no salt and no slow hash."""
    return hashlib.sha256(secret.encode()).hexdigest()
