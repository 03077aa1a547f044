"""Reads and monitors the alarms of a service's store, with any access key.

An alarm is a kind, optionally followed by a node, as in `state_damaged:n1`. Kinds are plain strings, because a newer
store may add some. Each service checks its own store, because the services may use separate clusters.

`orders/emails/owner.py` emails them, along with the alert for a nearly full disk (`orders/records/backups.py`).
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

import structlog

import kvstore
from kvstore import unstable
from services.shared.store.owners import Service, use_reserve

QUOTA: Final = "quota"
BACKUP_ALARMS: Final = frozenset({"backup_failed", "backup_late"})
# The nodes do not raise these three, which are derived from their status.
QUOTA_NEARLY_USED: Final = "quota_nearly_used"
ROLLED_BACK: Final = "rolled_back"  # followed by the time at which the backup noticed it
STORAGE_FAILED: Final = "storage_failed"
ROLLBACK_UNCHECKED: Final = "rollback_unchecked"  # the order service raises this one, only for the email
KNOWN_KINDS: Final = BACKUP_ALARMS | {
    QUOTA,
    QUOTA_NEARLY_USED,
    ROLLBACK_UNCHECKED,
    ROLLED_BACK,
    STORAGE_FAILED,
    "certificate_expires",
    "disk_stalled",
    "entries_lost",
    "follower_stalled",
    "follower_too_slow",
    "replicas_differ",
    "snapshot_failed",
    "state_damaged",
}

_QUOTA_WARNING_RATIO: Final = 0.75  # as for `KvstoreQuotaSoon` in deploy/prometheus/alerts.yaml
_ROLLBACK_VISIBLE_S: Final = 3 * 24 * 3600  # long enough to span a weekend
_SAME_ROLLBACK_MS: Final = 60_000  # the backup process and its follower may each report a rollback
_BACKUP_FAILURE_VISIBLE_S: Final = 600  # a backup that alternately fails and succeeds is not repaired
_NODE_TIMEOUT_S: Final = 1.0  # the overview waits two seconds, and a node that is down must not hide the others' alarms
_CHECK_INTERVAL_S: Final = 30.0  # an alarm must persist for two checks, so that restarting a node sends no email
REPEAT_INTERVAL_S: Final = 3600.0  # enough for a daily reminder, while using little of a full store's reserve

log = structlog.get_logger("services")


def alarm_kind(alarm: str) -> str:
    return alarm.partition(":")[0]


async def read_alarms(store: kvstore.Client, *, include_repaired: bool = False) -> set[str]:
    """Return the alarms of all reachable nodes. This needs no leader. Raises `KvError` if no node responds."""
    status = await store.status()
    statistics = (await store.report()).statistics
    # Keep the first response, because a client behind a proxy may not reach any node at its advertised address.
    alarms = _status_alarms(status).union(
        _quota_warning(statistics, status),
        *await asyncio.gather(
            *(
                _read_node_alarms(store, member.client_address)
                for member in status.members
                if member.name != status.name
            ),
        ),
    )
    alarms = with_rollback(alarms, statistics)
    if not include_repaired:
        alarms = without_repaired_backup(alarms, statistics)
    return alarms - {QUOTA_NEARLY_USED} if QUOTA in alarms else alarms


def with_rollback(alarms: set[str], statistics: dict[str, float]) -> set[str]:
    """Return `alarms` with any recent rollback, in place of the `backup_failed` that the store raises for it."""
    noticed_at_s = statistics.get("rollback_timestamp_seconds", -math.inf)
    if abs(time.time() - noticed_at_s) > _ROLLBACK_VISIBLE_S:
        return alarms
    return (alarms - {"backup_failed"}) | {time.strftime(f"{ROLLED_BACK}:%FT%TZ", time.gmtime(noticed_at_s))}


async def has_new_rollback(store: kvstore.Client, handled_ms: int) -> bool:
    """Return whether the backup has recently reported a rollback, other than one handled at `handled_ms`.

    Raises `KvError`.
    """
    noticed_at_s = (await store.report()).statistics.get("rollback_timestamp_seconds", -math.inf)
    # If the leader's clock is ahead, wait for ours. The rollback would otherwise be handled again and again.
    is_recent = -_SAME_ROLLBACK_MS / 1000 < time.time() - noticed_at_s <= _ROLLBACK_VISIBLE_S
    return is_recent and noticed_at_s * 1000 > handled_ms + _SAME_ROLLBACK_MS


def without_repaired_backup(alarms: set[str], statistics: dict[str, float]) -> set[str]:
    """Return `alarms` without `backup_failed` if backups work again, because the store keeps that alarm for an hour."""
    failure_age_s = statistics.get("backup_failure_age_seconds", 0)  # absent if no backup has failed
    has_newer_backup = statistics.get("backup_age_seconds", math.inf) < failure_age_s
    return alarms - {"backup_failed"} if has_newer_backup and failure_age_s > _BACKUP_FAILURE_VISIBLE_S else alarms


async def watch_alarms(store: kvstore.Client, service: Service, report: Callable[[str], kvstore.Operation]) -> None:
    """Commit `report(kind)` for each kind of alarm that persists, and repeat it hourly. Runs until cancelled."""
    previous_kinds: set[str] = set()
    repeat_at: dict[str, float] = {}
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        try:
            # A repaired backup may have a gap, so the owner is emailed even if the shop was down when it failed.
            kinds = set(map(alarm_kind, await read_alarms(store, include_repaired=True)))
            for kind in sorted(kinds & previous_kinds):
                if time.monotonic() >= repeat_at.get(kind, -math.inf):
                    log.error("store alarm", alarm=kind)
                    await store.txn(success=[report(kind), use_reserve(service)])
                    repeat_at[kind] = time.monotonic() + REPEAT_INTERVAL_S
            previous_kinds = kinds
        except kvstore.KvError as error:
            log.warning("failed to report the store's alarms", code=error.code)


def _status_alarms(status: unstable.NodeStatus) -> set[str]:
    alarms = set(status.alarms)
    if status.storage_error:
        alarms.add(f"{STORAGE_FAILED}:{status.name}")
    return alarms


def _quota_warning(statistics: dict[str, float], status: unstable.NodeStatus) -> set[str]:
    quota_bytes = statistics["quota_bytes"]
    return {QUOTA_NEARLY_USED} if quota_bytes and status.size_bytes >= quota_bytes * _QUOTA_WARNING_RATIO else set()


async def _read_node_alarms(store: kvstore.Client, address: str) -> set[str]:
    """Return no alarms if a node does not respond. If it is down, the leader raises `follower_stalled` for it."""
    try:
        return _status_alarms(await store.status(address, timeout=_NODE_TIMEOUT_S))
    except (kvstore.KvError, ValueError) as error:  # early versions did not validate the members' addresses
        log.info("skipped a node while reading alarms", error=str(error))
        return set()
