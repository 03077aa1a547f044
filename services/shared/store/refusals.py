"""Maps transient store rejections (`kvstore.Refused.is_transient`) to retryable 503 responses."""

from __future__ import annotations

from typing import Final

import kvstore
from services.shared.problems import Problem

STORE_FULL: Final = "store_full"
# Compaction and lease expiry can free space at any time, but retrying every second would only add load.
_FULL_RETRY_AFTER_S: Final = 30


def transient_problem(error: kvstore.Refused) -> Problem | None:
    """Return a 503 problem for a transient rejection, or None for any other, which is a bug in the service."""
    if not error.is_transient:
        return None
    if error.code in ("quota_exceeded", "too_many_leases"):
        return store_full_problem("The store is not accepting new records. Nothing has changed; try again later")
    is_contended = isinstance(error, kvstore.Conflict | kvstore.RevisionCompacted)
    detail = "The store cannot process this request right now. Nothing has changed; try again"
    return Problem("contended" if is_contended else "store_unavailable", detail)


def store_full_problem(detail: str) -> Problem:
    return Problem(STORE_FULL, detail, headers={"Retry-After": str(_FULL_RETRY_AFTER_S)})
