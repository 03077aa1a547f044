"""The unique index from email address to account.

The keys of the index have a pseudonym of each email, and not the email itself. It supports exact lookups, but no prefix
search.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.contracts.email_addresses import index_name
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data

EMAILS: Final = b"users/user-email/"


async def email_key(store: kvstore.Client, email: str) -> bytes:
    """Return the key of an email in the index. Its value is the id of the account."""
    return EMAILS + (await personal_data(store, Service.USERS).pseudonym(index_name(email))).encode()


async def find_account(store: kvstore.Client, email: str) -> int | None:
    """Return the id of the account with this email, or None."""
    owner = await store.get(await email_key(store, email))
    return int(owner.value) if owner is not None else None


async def owner_of(txn: kvstore.Transaction, key: bytes) -> int | None:
    """Return the user who has the email with this key, within `txn`."""
    owner = await txn.get(key)
    return int(owner.value) if owner is not None else None


async def remove_email(txn: kvstore.Transaction, key: bytes, user_id: int) -> None:
    """Remove an entry within `txn`, if it belongs to this user."""
    if await owner_of(txn, key) == user_id:
        txn.delete(key)
