"""The customers that send the requests of `python -m bench http`, with access tokens. Made once for each round.

The product's own code makes the tokens. Every system gets the signing key and the accounts, in its own form. So every
system does the same work for the same token.
"""

from __future__ import annotations

import secrets
from pathlib import Path

import uvloop
from argon2 import PasswordHasher
from msgspec import Struct

import kvstore
from services.shared.private_files import private
from services.shared.store.ids import Ids, now_ms
from services.shared.store.sessions import session_key
from services.shared.web.signing_keys import SigningKey, SigningKeys
from services.shared.web.tokens import Role, Tokens
from services.users.records import User


class Customer(Struct, frozen=True):
    user: User
    token: str


class People(Struct, frozen=True):
    """`staff_token` belongs to a member of staff, who puts the product on sale. `staff_session` is the key of their
    session's record."""

    key: SigningKey
    customers: tuple[Customer, ...]
    staff_token: str
    staff_session: bytes

    def write(self, path: Path) -> None:
        """Write one line for each customer, with id and token. wrk's script reads this file."""
        with open(path, "w", opener=private) as file:
            file.writelines(f"{one.user.id} {one.token}\n" for one in self.customers)


def make(scratch: Path, count: int) -> People:
    """Return `count` customers. Their tokens are valid for `services.shared.web.tokens.TOKEN_TTL_S` seconds from
    now."""
    return uvloop.run(_make(scratch, count))


async def _make(scratch: Path, count: int) -> People:
    async with kvstore.open_embedded(str(scratch / "people")) as store:  # tokens are signed with a store's key
        keys = SigningKeys(store)
        tokens = Tokens(keys)
        # Nobody signs in here, so one password hash is enough. Two thousand hashes would take minutes.
        password_hash = PasswordHasher().hash(secrets.token_urlsafe(16))
        ids, now = Ids(), now_ms()
        customers = []
        for number in range(count):
            email, age = f"customer{number}@example.com", 18 + number % 60
            user = User(ids.next(), email, f"Customer {number}", age, Role.CUSTOMER, password_hash, now)
            customers.append(Customer(user, await tokens.issue(user.id, user.role, secrets.token_urlsafe(16))))
        staff, session = ids.next(), secrets.token_urlsafe(16)
        staff_token = await tokens.issue(staff, Role.STAFF, session)
        return People(await keys.current(), tuple(customers), staff_token, session_key(staff, session))
