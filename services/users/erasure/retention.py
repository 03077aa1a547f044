"""Retention periods, from which `erasure.py` computes when all copies of an erased account will be gone."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

# Covers records with a TTL (three hours for throttle counters, a day for idempotency records), plus a two-hour margin.
_TRANSIENT_S: Final = 26 * 3600


class Retention(Struct, frozen=True, kw_only=True):
    """How long a deployment retains deleted data.

    - `history_s`: the nodes' `--history-age`.
    - `log_s`: the maximum age of a Raft log entry.
    - `backups_s`: how long backups are kept.
    - `orders_s`: how long an open order may keep its delivery address after the account's last access token expires.
    """

    history_s: int = 3600
    log_s: int = 24 * 3600
    backups_s: int = 30 * 24 * 3600
    orders_s: int = 90 * 24 * 3600

    def free_by_ms(self, erased_ms: int) -> int:
        """Return when all copies will be gone. The periods overlap, since later backups do not contain the account."""
        return erased_ms + 1000 * max(self.history_s, self.log_s, self.backups_s, _TRANSIENT_S)
