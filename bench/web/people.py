"""The customers that send the requests of `python -m bench http`, with access tokens. Made once for each round.

The product's own code makes the tokens. Every system gets the public key and the accounts, in its own form. So every
system does the same work for the same token.
"""

from __future__ import annotations

import secrets
from functools import partial
from pathlib import Path

from argon2 import PasswordHasher
from msgspec import Struct

from services.shared.auth.tokens import Audience, Role
from services.shared.private_files import private
from services.shared.store.ids import Ids, now_ms
from services.users.authentication.signing_keys import KeyRing
from services.users.records import User


class Customer(Struct, frozen=True):
    user: User
    token: str
    account_token: str


class People(Struct, frozen=True):
    """`staff_token` belongs to a member of staff, who puts the product on sale."""

    ring: KeyRing
    customers: tuple[Customer, ...]
    staff_token: str

    def write(self, path: Path, audience: Audience) -> None:
        """Write one line for each customer, with id and token. wrk's script reads this file."""
        with open(path, "w", opener=private) as file:
            for one in self.customers:
                file.write(f"{one.user.id} {one.account_token if audience is Audience.USERS else one.token}\n")


def make(count: int) -> People:
    """Return `count` customers. Their tokens are valid for `services.shared.auth.tokens.TOKEN_TTL_S` seconds from
    now."""
    ring = KeyRing.new()
    # Nobody signs in here, so one password hash is enough. Two thousand hashes would take minutes.
    password_hash = PasswordHasher().hash(secrets.token_urlsafe(16))
    ids, now = Ids(), now_ms()
    customers = []
    for number in range(count):
        email, age = f"customer{number}@example.com", 18 + number % 60
        user = User(ids.next(), email, f"Customer {number}", age, Role.CUSTOMER, password_hash, now)
        sign = partial(ring.current.sign, user.id, user.role, secrets.token_urlsafe(16))
        customers.append(Customer(user, sign(Audience.SERVICES), sign(Audience.USERS)))
    staff, session = ids.next(), secrets.token_urlsafe(16)
    return People(ring, tuple(customers), ring.current.sign(staff, Role.STAFF, session))
