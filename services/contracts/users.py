"""The responses about accounts and sessions."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from services.contracts.addresses import PostalAddress
from services.contracts.events import ContactCorrected
from services.shared.auth.tokens import Role
from services.shared.store.ids import Id, Timestamp


class AccountBody(Struct, frozen=True):
    id: int
    email: str
    name: str
    age: int
    role: Role
    created_at: Timestamp
    language: str
    is_email_verified: bool


class AccountForStaffBody(AccountBody, frozen=True):
    is_blocked: bool
    blocked_reason: str
    has_second_factor: bool


class ChangedAccountBody(AccountForStaffBody, frozen=True):
    """An account whose sessions were revoked. While `orders_acknowledged` is false, the order service may still accept
    their access tokens, for ten minutes at most. To ask again, repeat the request."""

    orders_acknowledged: bool


class SessionBody(Struct, frozen=True):
    """Tokens of a session. Send `account_token` to the user service, and `access_token` to all other services.
    `expires_in` says for how many seconds these two are valid, `refresh_expires_in` for how many the refresh token.
    `role` is the role in the tokens. If `needs_second_factor` is true, it is that of a customer until the account
    has enrolled one."""

    access_token: str
    account_token: str
    token_type: str
    expires_in: int
    user_id: int
    refresh_token: str
    refresh_expires_in: int
    session_id: str
    role: Role
    needs_second_factor: bool


class SecondFactorBody(Struct, frozen=True):
    is_enrolled: bool
    recovery_codes_left: int


class EnrolmentBody(Struct, frozen=True):
    """A new second factor. Give an authenticator app the `secret`, or the `uri` as a QR code. Each recovery code can
    stand once for a code of the app. The service never tells these again."""

    secret: str
    uri: str
    recovery_codes: list[str]


class SessionExport(Struct, frozen=True, rename={"refreshed_at": "last_used_at"}):
    id: str
    created_at: Timestamp
    refreshed_at: Timestamp
    expires_at: Timestamp
    address: str
    user_agent: str


class SessionItem(SessionExport, frozen=True):
    is_current: bool


class SessionList(Struct, frozen=True):
    """All sessions: at most twenty, so there is only one page."""

    data: list[SessionItem]
    has_more: bool = False
    next_cursor: str | None = None


# The most orders in one erasure of a guest. Each needs two writes, and a transaction may have 1,024.
GUEST_ORDERS_MAX: Final = 100
ERASED_CONTACTS_PATH: Final = "/v1/erased-contacts"


class ErasedContacts(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The orders that have lost their contact in an erasure, and those whose email address staff have corrected."""

    order_ids: Annotated[list[Id], Meta(max_length=GUEST_ORDERS_MAX)]
    corrections: Annotated[list[ContactCorrected], Meta(max_length=GUEST_ORDERS_MAX)] = []


class ErasureBody(Struct, frozen=True):
    """The account is erased. By `free_by` all copies of it are gone, also in backups. Only orders may keep an
    address for longer: unfinished ones, and paid ones as a hidden proof for 180 days. By `orders_free_by` these
    addresses are gone as well, unless a payment is disputed at that time.

    The erasure is complete only when `orders_acknowledged` is true: then the order service knows of it."""

    id: int
    erased_at: Timestamp
    free_by: Timestamp
    orders_free_by: Timestamp
    orders_acknowledged: bool


class AddressBody(PostalAddress, frozen=True, kw_only=True):
    id: int
    created_at: Timestamp
