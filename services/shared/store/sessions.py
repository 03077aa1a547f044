"""Whether the sender of a request is still signed in, asked by the transaction that depends on it.

Each session has a record. The user service deletes it when the session ends (`services/users/sessions.py`). That also
happens if the password or the role changes, and if the account is blocked or erased.

Other processes learn of the end within ten seconds (`services/shared/web/ended_sessions.py`). Until then, they accept
the session's access tokens. That is soon enough for a look at one's own orders. It is too late for a request that gives
somebody rights or money, because an admin who lost the role could make another admin. So the transaction of such a
request compares that the session has its record. Then the role in the token is still the role of the account.
"""

from __future__ import annotations

import kvstore
from services.shared.problems import Problem


def sessions_of(user_id: int) -> bytes:
    """Return the prefix of the keys of a user's sessions."""
    return b"users/session/%d/" % user_id


def session_key(user_id: int, session_id: str) -> bytes:
    return sessions_of(user_id) + session_id.encode()


def session_ended() -> Problem:
    """Return the problem to answer with if the session of a request has ended."""
    return Problem("invalid_token", "The session of this token has ended; sign in again")


async def check_session(txn: kvstore.Transaction, user_id: int, session_id: str) -> None:
    """Let `txn` succeed only while the session lasts. Raises `Problem` `invalid_token` if it has ended."""
    if await txn.get(session_key(user_id, session_id)) is None:
        raise session_ended()
