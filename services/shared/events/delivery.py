"""Delivers a service's events as webhooks. Each process runs one `Delivery`.

Each subscriber has a cursor into the outbox (`records.py`). When the cursor is behind, a `deliver` job is enqueued,
which sends one batch (a *round*, see `rounds.py`) and advances the cursor in its final transaction. Delivery is at
least once, and only one process at a time sends to a given subscriber.

These jobs use a dedicated queue with more slots than subscribers, so a slow receiver never delays payments, emails or
other receivers. Without subscribers, only the hourly sweep of expired events scans the log.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import aiohttp
import structlog
from prometheus_client import CollectorRegistry, Counter, Gauge

import kvstore
from kvstore.unstable import JobRun
from services.shared.events.log import EventLog, event_time_ms
from services.shared.events.records import (
    Progress,
    SubscriberKeys,
    Subscription,
    decode_progress,
    decode_subscriptions,
    prefix_range,
    progress_prefix,
    subscriptions_prefix,
)
from services.shared.events.rounds import (
    DecryptStrings,
    Outcome,
    Subscriber,
    SubscriptionRound,
    corrected_due_ms,
    ping,
    run_ordered_round,
)
from services.shared.events.sending import ALL_NETWORKS, Networks, send, webhook_session
from services.shared.http.retries import retry_repeatable
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.tracker import incident_tracker
from services.shared.store.ids import now_ms
from services.shared.store.owners import use_reserve
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode, record_of, revision_of
from services.shared.work import jobs
from services.shared.work.jobs import DELIVER_JOB, FORGET_SUBSCRIBER_JOB
from services.shared.work.worker import RESTART_DELAY_S, Handler, Worker

POLL_EVERY_S: Final = 2.0  # maximum poll interval; polling recovers from dropped jobs
_BATCH_DELAY_S: Final = 0.02  # between polls, so that events are batched under load
MEASURE_EVERY_S: Final = 15.0  # matches the Prometheus scrape interval
PING_EVERY_S: Final = 5.0  # how long a restored subscriber may go unnoticed
_SWEEP_EVERY_S: Final = 3600.0
_FIRST_SWEEP_DELAY_S: Final = 300.0  # short enough that a frequently restarted process still sweeps
_DELETES_MAX: Final = 1000  # per transaction, because it blocks other requests
_OUTCOMES: Final = ("delivered", "failed", "given_up", "missed", "rewound")

log = structlog.get_logger("services.events")


def delivery_metrics(registry: CollectorRegistry) -> tuple[Counter, Gauge]:
    attempts = Counter(
        "webhooks",
        "Webhook delivery attempts by outcome: delivered, failed, given_up (a final failure, also counted as "
        "failed), rewound (the receiver requested earlier events), or missed (events expired before they were sent).",
        ("subscriber", "outcome"),
        registry=registry,
    )
    lag = Gauge(
        "webhook_lag_seconds",
        "Age of the subscriber's oldest undelivered event, or 0 if there is none.",
        ("subscriber",),
        registry=registry,
        multiprocess_mode="livemax",
    )
    return attempts, lag


async def _identity(body: bytes) -> bytes:
    return body


class Delivery:
    """Sends webhooks to public addresses and to the `allowed` networks.

    `before_sweep` lets another consumer of the log catch up; if it raises, no events are deleted. `decrypt_strings`
    decrypts event data for subscriptions and streams.
    """

    def __init__(
        self,
        store: kvstore.Client,
        events: EventLog,
        subscribers: Sequence[Subscriber] = (),
        allowed: Networks = (),
        clock_ms: Callable[[], int] = now_ms,
        before_sweep: Callable[[], Awaitable[None]] | None = None,
        decrypt_strings: DecryptStrings = _identity,
    ) -> None:
        self.events = events
        self.decrypt_strings = decrypt_strings
        self.allowed = allowed
        self.clock_ms = clock_ms
        self._store = store
        self._before_sweep = before_sweep
        self._service = events.service
        self._queue = jobs.queue_of(events.service, DELIVER_JOB)
        self._configured = {subscriber.name: subscriber for subscriber in subscribers}
        self._subscriber_names: list[str] = []  # webhook subscribers, as of the last poll
        self._has_work = asyncio.Event()

    def is_configured(self, name: str) -> bool:
        return name in self._configured

    async def cursor(self, name: str) -> str:
        """Return the sequence up to which the log has been processed for a subscriber."""
        return (await self._progress(name))[0].cursor

    async def acknowledged(self, name: str) -> int:
        """Return a revision up to which a configured subscriber has acknowledged all of its events."""
        types = self._configured[name].types
        batch = await self.events.read_with_archive(self._store, await self.cursor(name), 1, types)
        if batch.events:
            return batch.events[0].revision - 1
        return batch.last.revision - 1 if batch.has_more and batch.last else batch.revision

    async def wait_acknowledged(self, name: str, revision: int | None, timeout_s: float) -> bool:
        """Wait until a configured subscriber has acknowledged its events up to `revision` (the current one if None).

        Return False on a timeout or a store error.
        """
        key = SubscriberKeys(self._service, name).progress
        with contextlib.suppress(TimeoutError, kvstore.KvError):
            async with asyncio.timeout(timeout_s):
                current = (await self._store.range(key, keys_only=True)).revision
                async with self._store.watch(key, from_revision=current + 1) as changes:
                    while await self.acknowledged(name) < (current if revision is None else revision):
                        await anext(changes)
                return True
        return False

    async def lag_s(self, name: str) -> float:
        """Return the age in seconds of a subscriber's oldest undelivered event, or 0."""
        progress, _ = await self._progress(name)
        held = await self._store.range(prefix=SubscriberKeys(self._service, name).held_since, limit=1)
        batch = await self.events.read(self._store, progress.cursor, 1)
        times = [*(int(record.value) for record in held.records), *map(event_time_ms, batch.events)]
        oldest_ms = min(filter(None, times), default=0)  # unreadable events have no timestamp
        return max(0.0, (self.clock_ms() - oldest_ms) / 1000) if oldest_ms else 0.0

    async def check_given_up(self) -> None:
        """Report an incident while any subscription has given-up events. Raises `KvError`."""
        subscriptions = decode_subscriptions(await self._store.range(prefix=subscriptions_prefix(self._service)))
        paths = []
        for subscription in subscriptions:
            prefix = SubscriberKeys(self._service, subscription.id).given_up
            if (await self._store.range(prefix=prefix, limit=1, keys_only=True)).records:
                paths.append(f"/v1/subscriptions/{subscription.id}/given-up")
        if paths:
            incident_tracker(self._store).record_failure(IncidentKind.WEBHOOKS_GIVEN_UP, detail=" ".join(paths))
        else:
            incident_tracker(self._store).record_success(IncidentKind.WEBHOOKS_GIVEN_UP)

    async def _progress(self, name: str) -> tuple[Progress, int]:
        record = await self._store.get(SubscriberKeys(self._service, name).progress)
        return _parse_progress(record), revision_of(record)

    async def run(self, registry: CollectorRegistry) -> None:
        """Deliver and sweep until cancelled, retrying while the store is unavailable."""
        attempts, lag = delivery_metrics(registry)
        async with asyncio.TaskGroup() as group:
            group.create_task(_repeat(self._start_rounds, _BATCH_DELAY_S))
            group.create_task(_repeat(self.sweep, _SWEEP_EVERY_S, _FIRST_SWEEP_DELAY_S))
            await self._has_work.wait()
            group.create_task(_repeat(partial(self._update_metrics, lag, attempts, set()), MEASURE_EVERY_S))
            async with (
                webhook_session(self.allowed) as restricted_session,
                webhook_session(ALL_NETWORKS, middlewares=[retry_repeatable]) as internal_session,
            ):
                deliver = partial(self._deliver, restricted_session, internal_session, attempts)
                handlers: dict[str, Handler] = {DELIVER_JOB: deliver, FORGET_SUBSCRIBER_JOB: self._purge_subscriber}
                async with asyncio.TaskGroup() as senders:
                    senders.create_task(_repeat(Worker(self._store, self._queue, handlers).run, RESTART_DELAY_S))
                    for subscriber in self._configured.values():
                        senders.create_task(
                            _repeat(partial(self._ping, internal_session, attempts, subscriber), PING_EVERY_S)
                        )

    async def _start_rounds(self) -> None:
        """Enqueue a job for each subscriber with undelivered events, then wait for a change."""
        subscription_prefix = subscriptions_prefix(self._service)
        progress_start = progress_prefix(self._service)
        jobs_prefix = self._queue.jobs_prefix
        result = await self._store.txn(
            success=[*map(prefix_range, (subscription_prefix, progress_start, jobs_prefix)), self.events.newest]
        )
        if await self.events.quarantine_stray(self._store, result.ranges[3].records):  # strays hide the newest event
            return
        subscriptions = decode_subscriptions(result.ranges[0])
        # Suspended subscriptions stay in `_subscriber_names`, so that their lag still triggers alerts.
        suspended_names = {str(sub.id) for sub in subscriptions if sub.is_suspended}
        self._subscriber_names = [*self._configured, *(str(sub.id) for sub in subscriptions if sub.url)]
        records = {record.key: record for read in result.ranges[1:3] for record in read.records}
        if self._subscriber_names or result.ranges[2].records:
            self._has_work.set()
        last = self.events.last_event(result.ranges[3])
        now = self.clock_ms()
        # Dropped jobs do not trigger the watch, so poll as well while there are subscribers.
        wait_s = POLL_EVERY_S if self._subscriber_names else None
        watch_log = False
        for name in self._subscriber_names:
            key = SubscriberKeys(self._service, name).progress
            progress = _parse_progress(records.get(key))
            job = jobs.put(self._service, DELIVER_JOB, name, once=True, traceparent="")
            if job.key in records or name in suspended_names:
                continue
            has_new = last is not None and last.sequence > progress.cursor
            due_ms = corrected_due_ms(max(progress.paused_until_ms, now if has_new else progress.retry_ms), now)
            if (has_new or progress.retry_ms) and due_ms <= now:
                unchanged = kvstore.unchanged(key, revision_of(records.get(key)))
                reserve = [use_reserve(self._service)] if name in self._configured else []
                await self._store.txn([kvstore.absent(job.key), unchanged], [job, *reserve])
                continue
            watch_log |= not has_new
            if due_ms > now:
                wait_s = min(wait_s or POLL_EVERY_S, (due_ms - now) / 1000)
        end = self.events.end if watch_log else self.events.prefix
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(wait_s),
                self._store.watch(progress_start, end, from_revision=result.revision + 1) as changes,
            ):
                await anext(changes)

    async def _deliver(
        self,
        restricted_session: aiohttp.ClientSession,
        internal_session: aiohttp.ClientSession,
        attempts: Counter,
        run: JobRun,
    ) -> None:
        name = run.job.subject
        keys = SubscriberKeys(self._service, name)
        result = await self._store.txn(success=[kvstore.Range(keys.subscription), kvstore.Range(keys.progress)])
        sub_record, progress_record = map(record_of, result.ranges)
        progress = _parse_progress(progress_record)
        outcome: Outcome
        if sub_record is not None and not decode_subscriptions(result.ranges[0])[0].is_suspended:
            subscription = await personal_data(self._store, self._service).decode(Subscription, sub_record.value)
            secrets = [subscription.secret]
            if self.clock_ms() < subscription.old_until_ms:
                secrets.append(subscription.old_secret)
            post = partial(send, restricted_session, subscription.url, secrets)
            delivery_round = SubscriptionRound(self._store, keys, progress, post, self.clock_ms)
            outcome = await delivery_round.run(self.events, subscription.types, self.decrypt_strings)
        elif (configured := self._configured.get(name)) is not None:
            post = partial(send, internal_session, configured.url, configured.secrets())
            outcome = await run_ordered_round(self._store, self.events, progress, configured, post, self.clock_ms)
        else:  # just deleted or suspended, or the job was restored from a backup
            await run.finish()
            return
        unchanged = kvstore.unchanged(keys.progress, revision_of(progress_record))
        if not await run.finish([unchanged], [kvstore.Put(keys.progress, encode(outcome.progress)), *outcome.writes]):
            await run.finish()  # an admin requested a replay or deleted the subscription
            return
        for kind, count in outcome.counts.items():
            attempts.labels(name, kind).inc(count)
        if outcome.counts["failed"] or outcome.counts["rewound"] or outcome.counts["missed"]:
            log.warning("webhooks failed", subscriber=name, code=outcome.progress.failure, **outcome.counts)

    async def _ping(self, session: aiohttp.ClientSession, attempts: Counter, subscriber: Subscriber) -> None:
        """Check whether an idle subscriber has lost events, and rewind it if so."""
        progress, revision = await self._progress(subscriber.name)
        if progress.retry_ms or not progress.acknowledged:
            return
        post = partial(send, session, subscriber.url, subscriber.secrets())
        rewound = await ping(self._store, self.events, progress, post, self.clock_ms())
        if rewound is not None:
            key = SubscriberKeys(self._service, subscriber.name).progress
            await self._store.txn([kvstore.unchanged(key, revision)], [kvstore.Put(key, encode(rewound))])
            attempts.labels(subscriber.name, "rewound").inc()
            log.warning("subscriber has lost events; redelivering", subscriber=subscriber.name)

    async def _update_metrics(self, lag: Gauge, attempts: Counter, reported_names: set[str]) -> None:
        for name in reported_names.difference(self._subscriber_names):
            lag.labels(name).set(0)  # labels cannot be removed in multiprocess mode
        reported_names.update(self._subscriber_names)
        for name in self._subscriber_names:
            lag.labels(name).set(await self.lag_s(name))
            for outcome in _OUTCOMES:  # initialise to 0, or alerts would miss the first increment
                attempts.labels(name, outcome)

    async def sweep(self) -> None:
        """Delete expired events from the log and the dead-letter lists."""
        if self._before_sweep is not None:
            await self._before_sweep()
        prefix = progress_prefix(self._service)
        swept_sequence = await self.events.sweep(self._store, self.clock_ms())
        for record in (await self._store.range(prefix=prefix, keys_only=True)).records:
            name = record.key[len(prefix) :].decode()
            dead_letter_prefix = SubscriberKeys(self._service, name).given_up
            await self._delete(dead_letter_prefix, kvstore.key_after(dead_letter_prefix + swept_sequence.encode()))

    async def _purge_subscriber(self, run: JobRun) -> None:
        """Delete the remaining records of a deleted subscription."""
        keys = SubscriberKeys(self._service, run.job.subject)
        for prefix in (keys.held, keys.held_since, keys.retries, keys.given_up):
            await self._delete(prefix, kvstore.prefix_end(prefix))
        await run.finish()

    async def _delete(self, start: bytes, end: bytes) -> None:
        while records := (await self._store.range(start, end, limit=_DELETES_MAX, keys_only=True)).records:
            await self._store.txn(success=[kvstore.Delete(start, end=kvstore.key_after(records[-1].key))])


def _parse_progress(record: kvstore.Record | None) -> Progress:
    return decode_progress(record.value) if record is not None else Progress()


async def _repeat(work: Callable[[], Awaitable[None]], interval_s: float, initial_delay_s: float = 0.0) -> None:
    """Call `work` repeatedly, logging errors so that delivery never stops silently."""
    await asyncio.sleep(initial_delay_s)
    while True:
        try:
            await work()
        except kvstore.KvError as error:
            log.warning("webhook delivery is waiting for the store", code=error.code)
            await asyncio.sleep(RESTART_DELAY_S)
        except Exception as error:
            log.error("webhook delivery failed; restarting", exc_info=error)
            await asyncio.sleep(RESTART_DELAY_S)
        await asyncio.sleep(interval_s)
