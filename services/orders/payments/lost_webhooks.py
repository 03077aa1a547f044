"""Recovers lost webhooks by polling the event feed of each provider that has one (`Changes`).

A recurring job per provider reads one page of events per run, and handles them like webhooks. The cost is therefore
proportional to the number of changes rather than the number of orders.

The job's cursor is a timestamp. It does not advance while the provider is unavailable, and restoring a backup rewinds
it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import structlog

import kvstore
from kvstore.unstable import JobRun
from services.orders.payments.inbox import INBOX_TTL_S, Inbox
from services.orders.payments.incidents import track_provider
from services.orders.payments.reconciliation_rounds import JOBS_CREATED_KEY
from services.orders.providers.provider import Changes, Provider, ProviderUnknown
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs

CHANGES_JOB: Final = "changes"  # its subject is the name of the provider
POLLING_MARKERS: Final = JOBS_CREATED_KEY + b"/"  # followed by the name of each provider that has a job
# Usually soon enough to see a change before the goods are packed, at a cost of only 288 requests a day.
POLL_INTERVAL_MS: Final = 300_000
# Consecutive polls overlap to allow for events that appear late in the feed, and for a clock that was up to 20 minutes
# ahead, which `schedules.py` may not notice.
OVERLAP_MS: Final = 1_800_000
# Replay only what the inbox surely remembers, or an old fraud warning would put a released order on hold again.
_REPLAY_MS: Final = int(INBOX_TTL_S * 1000) - 2 * 24 * 3_600_000

log = structlog.get_logger("services.orders")


async def ensure_polling_jobs(store: kvstore.Client, providers: Iterable[Provider]) -> None:
    """Create the polling job for each provider with an event feed, unless it exists. Called at worker startup."""
    for name in (provider.method.name for provider in providers if isinstance(provider, Changes)):
        marker = POLLING_MARKERS + name.encode()
        await store.txn(compare=[kvstore.absent(marker)], success=[kvstore.Put(marker, b""), _job(name, 0, since_ms=0)])


async def read_changes(store: kvstore.Client, run: JobRun, provider: object, inbox: Inbox) -> None:
    """Process one page of events and schedule the next run. `provider` is None if this worker lacks it."""
    name = run.job.subject
    arguments = run.job.arguments
    now = now_ms()
    if int(arguments["since_ms"]) > now:  # the clock was corrected during the previous poll
        arguments = rewound_cursor()
    since_ms = int(arguments["since_ms"])
    started_ms = int(arguments.get("began_ms", now))
    next_job = _job(name, POLL_INTERVAL_MS, since_ms=since_ms)  # after a failure, all pages are read again
    if isinstance(provider, Changes):
        try:
            with track_provider(store, name, "changes"):
                page = await provider.changes(since_ms, str(arguments.get("after", "")))
        except ProviderUnknown as error:
            log.warning("failed to read the provider's event feed", provider=name, code=error.code, detail=error.detail)
        else:
            for event in page.events:
                await inbox.receive(name, event)
            if page.after:
                next_job = _job(name, 0, since_ms=since_ms, began_ms=started_ms, after=page.after)
            else:
                next_job = _job(name, POLL_INTERVAL_MS, since_ms=started_ms - OVERLAP_MS)
    await run.finish(success=[next_job])


def rewound_cursor() -> dict[str, Any]:
    """Return job arguments that replay the feed, because it is unknown when the clock went wrong."""
    return {"since_ms": now_ms() - _REPLAY_MS}


def _job(name: str, delay_ms: int, **arguments: Any) -> kvstore.Put:
    return jobs.put(Service.ORDERS, CHANGES_JOB, name, due_ms=now_ms() + delay_ms, traceparent="", **arguments)
