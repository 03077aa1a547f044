"""The unique index from email address to account.

Keys contain a pseudonym instead of the email, so the index supports exact lookups but not prefix searches.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.contracts.email_addresses import index_name
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data

EMAILS: Final = b"users/user-email/"


async def email_key(store: kvstore.Client, email: str) -> bytes:
    """Return the index key for an email. Its value is the account's id."""
    return EMAILS + (await personal_data(store, Service.USERS).pseudonym(index_name(email))).encode()


async def find_account(store: kvstore.Client, email: str) -> int | None:
    """Return the id of the account with this email, or None."""
    owner = await store.get(await email_key(store, email))
    return int(owner.value) if owner is not None else None


async def read_email_owner(txn: kvstore.Transaction, key: bytes) -> int | None:
    owner = await txn.get(key)
    return int(owner.value) if owner is not None else None


async def remove_email(txn: kvstore.Transaction, key: bytes, user_id: int) -> None:
    if await read_email_owner(txn, key) == user_id:
        txn.delete(key)
