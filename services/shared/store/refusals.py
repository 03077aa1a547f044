"""Turns a transient refusal by the store (`kvstore.Refused.is_transient`) into a 503, which the client can retry."""

from __future__ import annotations

from typing import Final

import kvstore
from services.shared.problems import Problem

STORE_FULL: Final = "store_full"
# The store compacts old MVCC versions after an hour, and leases end all the time. So there may be room at any moment.
# But if all clients asked every second, they would only add load.
_FULL_RETRY_AFTER_S: Final = 30


def problem_of(refusal: kvstore.Refused) -> Problem | None:
    """Return the 503 for a transient refusal, or None for any other refusal, which is a bug in the service."""
    if not refusal.is_transient:
        return None
    if refusal.code in ("quota_exceeded", "too_many_leases"):
        return full_store("The store takes no new records now. Nothing has changed; try again later")
    is_contended = isinstance(refusal, kvstore.Conflict | kvstore.RevisionCompacted)
    detail = "The store cannot do this now. Nothing has changed; try again"
    return Problem("contended" if is_contended else "store_unavailable", detail)


def full_store(detail: str) -> Problem:
    """Return the problem `store_full`."""
    return Problem(STORE_FULL, detail, headers={"Retry-After": str(_FULL_RETRY_AFTER_S)})
