"""The mark of an ended session, for the transactions that depend on the session.

A session also ends if the password or the role changes, and if the account is blocked or erased. Each service then
writes `signed-out/{session}` into its own store: the user service at once, and the order service when the event
`session.ended` arrives. The mark lasts until no token of the session is valid any more.

Other processes learn of the mark within ten seconds (`services/shared/web/ended_sessions.py`). Until then, they accept
the session's tokens. That is soon enough for a look at one's own orders. It is too late for a request that gives
somebody rights or money. So each transaction of staff compares that their session has no mark.
"""

from __future__ import annotations

from services.shared.problems import Problem
from services.shared.store.owners import Service


def signed_out_key(service: Service, session_id: str) -> bytes:
    return b"%bsigned-out/%b" % (service.prefix, session_id.encode())


def session_ended() -> Problem:
    """Return the problem to answer with if the session of a request has ended."""
    return Problem("invalid_token", "The session of this token has ended; sign in again")
