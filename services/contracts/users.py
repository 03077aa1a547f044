"""Response bodies for accounts and sessions."""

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


class AcceptedBody(Struct, frozen=True):
    """The request was accepted. The response does not reveal whether an account has the address.

    `lacks_mail_server` is true if the shop is public but cannot send emails, so that none will arrive.
    """

    status: str = "accepted"
    lacks_mail_server: bool = False


NAMES_MAX: Final = 100  # per request, like the accounts in a page


class NamesBody(Struct, frozen=True):
    """Names by user id. Erased and unknown accounts are omitted."""

    names: dict[int, str]


class ChangedAccountBody(AccountForStaffBody, frozen=True):
    """An account whose sessions have been revoked.

    While `orders_acknowledged` is false, the order service may accept their access tokens for up to ten more minutes.
    Repeat the request to check again.
    """

    orders_acknowledged: bool


class SessionBody(Struct, frozen=True):
    """A session's tokens. Send `account_token` to the user service, and `access_token` to all other services.

    `expires_in` is their lifetime in seconds, and `refresh_expires_in` that of the refresh token. `role` is the role
    that they carry. If `needs_second_factor` is true, it is `customer` until a second factor is enrolled.
    """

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
    """A new second factor, whose values are shown only once.

    Enter `secret` in an authenticator app, or scan `uri` as a QR code. Each recovery code can be used once in place of
    a code from the app.
    """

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
    """An account's sessions. There are at most twenty, so the list is never paginated."""

    data: list[SessionItem]
    has_more: bool = False
    next_cursor: str | None = None


# Orders per guest erasure. Each takes two of the 1,024 operations that every cluster version accepts.
GUEST_ORDERS_MAX: Final = 100
ERASED_CONTACTS_PATH: Final = "/v1/erased-contacts"


class ErasedContacts(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Orders whose contact details were erased, and orders whose email address staff have corrected."""

    order_ids: Annotated[list[Id], Meta(max_length=GUEST_ORDERS_MAX)]
    corrections: Annotated[list[ContactCorrected], Meta(max_length=GUEST_ORDERS_MAX)] = []


class ErasureBody(Struct, frozen=True):
    """Confirms an account's erasure, which is complete only once `orders_acknowledged` is true.

    All copies, including backups, are deleted by `free_by`. Orders may retain an address for longer: while unfinished,
    or for 180 days as hidden evidence if paid. Those addresses are deleted by `orders_free_by`, unless a payment is
    then in dispute.
    """

    id: int
    erased_at: Timestamp
    free_by: Timestamp
    orders_free_by: Timestamp
    orders_acknowledged: bool


class AddressBody(PostalAddress, frozen=True, kw_only=True):
    id: int
    created_at: Timestamp
