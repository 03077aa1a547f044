"""Checks that no personal data is stored in plaintext. This requires no encryption key."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Final

from msgspec import Struct

from services.admin.audit.findings import declare
from services.admin.audit.view import View
from services.orders.order.account_email import EMAIL_CHANGES, PendingEmailChange
from services.orders.records.invoices import BUYERS, Buyer
from services.orders.records.orders import ADDRESSES, NOTES, Note, ShipTo
from services.orders.records.settings import OWNER_KEY, StoredOwner
from services.orders.records.withdrawals import DECLARATIONS, Declaration
from services.orders.staff.index import BLOCKS, Block
from services.shared.events.records import Subscription, subscriptions_prefix
from services.shared.store.audit_log import EntryOrigin, origins_prefix
from services.shared.store.owners import Service
from services.shared.store.sealing import has_plaintext
from services.users.authentication.signing_keys import SIGNING_KEYS, KeyRing
from services.users.email_index import EMAILS
from services.users.records import (
    USERS,
    Address,
    EmailChange,
    EmailedToken,
    KnownAddresses,
    SecondFactor,
    Session,
    User,
)

UNENCRYPTED_DATA: Final = declare("personal_data_in_clear", "No record or key contains unencrypted personal data.")

# Every record type that contains personal data, by key prefix.
RECORDS: Final[dict[bytes, type[Struct]]] = {
    USERS: User,
    b"users/address/": Address,
    b"users/session/": Session,
    b"users/known-address/": KnownAddresses,
    b"users/mailed/": EmailedToken,
    b"users/email-change/": EmailChange,
    b"users/former-email/": EmailChange,
    b"users/second-factor/": SecondFactor,
    b"users/enrolment/": SecondFactor,
    SIGNING_KEYS: KeyRing,
    ADDRESSES: ShipTo,
    EMAIL_CHANGES: PendingEmailChange,
    BUYERS: Buyer,
    NOTES: Note,
    DECLARATIONS: Declaration,
    BLOCKS: Block,
    OWNER_KEY: StoredOwner,
    **dict.fromkeys(map(origins_prefix, Service), EntryOrigin),
    **dict.fromkeys(map(subscriptions_prefix, Service), Subscription),
}
_PSEUDONYM: Final = re.compile(rb"[0-9a-f]{32}")


async def check_encrypted(views: Mapping[Service, View]) -> None:
    """Report records with plaintext personal data, and email index keys that are not pseudonymised."""
    for prefix, record_type in RECORDS.items():
        view = views[Service(prefix.partition(b"/")[0].decode())]
        async for record in view.scan(prefix):
            if view.decode(partial(has_plaintext, record_type), record):
                view.findings.add(UNENCRYPTED_DATA, record.key, "encrypted fields", "plaintext")
    view = views[Service.USERS]
    async for record in view.scan(EMAILS):
        if not _PSEUDONYM.fullmatch(record.key.removeprefix(EMAILS)):  # keep the email address out of the report
            view.findings.add(
                UNENCRYPTED_DATA, EMAILS, "a pseudonym", f"plaintext, written at revision {record.mod_revision}"
            )
