"""The durable jobs of the services. `unstable.Queue` keeps them: `kvstore/client/queue/` says what it promises.

Example: an order is placed. The same transaction writes the job `expire` for it, due in half an hour. If the order is
not paid by then, a worker lets it expire.

Each service has its queues below its own prefix, so no other service can write a job into them.

| prefix | holds |
|---|---|
| `{service}/job/`, `{service}/worker/`, `{service}/begun/` | the queue for the service's own work, and its workers |
| `{service}/delivery/` | the queue for webhooks. The processes that serve requests work on it |
| `orders/mail/` | the queue for emails about orders. The same processes work on it |
| `{service}/parked/` | dead letters of all queues: failed jobs that staff have to retry |

A job carries the trace of the request that caused it.
"""

from __future__ import annotations

from typing import Any, Final

import kvstore
from kvstore import unstable
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.telemetry import tracing

DELIVER_JOB: Final = "deliver"
FORGET_SUBSCRIBER_JOB: Final = "forget-subscriber"
EMAIL_JOB: Final = "order-mail"
EMAIL_BATCH_JOB: Final = "order-mails"

# Each partition costs the store a watch. Only the jobs of orders are enough work for many processes.
_QUEUES: Final = {
    Service.ORDERS: unstable.Queue(Service.ORDERS.prefix, clock_ms=lambda: now_ms()),
    Service.USERS: unstable.Queue(Service.USERS.prefix, partitions=2),
}
_DELIVERIES: Final = {
    service: unstable.Queue(service.prefix + b"delivery/", partitions=2, parked=queue.parked_prefix)
    for service, queue in _QUEUES.items()
}
# An email is tried for about three days. So nobody has to retry all emails of a weekend on which the mail server was
# down.
_EMAILS: Final = unstable.Queue(
    b"orders/mail/", partitions=4, attempts_max=340, pause_max_s=900.0, parked=_QUEUES[Service.ORDERS].parked_prefix
)


def queue_of(service: Service, kind: str = "") -> unstable.Queue:
    """Return the queue for jobs of this kind. Without a kind, return the one for the service's own work."""
    if kind in (EMAIL_JOB, EMAIL_BATCH_JOB) and service is Service.ORDERS:
        return _EMAILS
    return (_DELIVERIES if kind in (DELIVER_JOB, FORGET_SUBSCRIBER_JOB) else _QUEUES)[service]


def put(
    service: Service,
    kind: str,
    subject: str,
    *,
    due_ms: int | None = None,
    traceparent: str | None = None,
    once: bool = False,
    **arguments: Any,
) -> kvstore.Put:
    """Return the write of a new job, like `unstable.Queue.put`. The job belongs to the trace of the caller, unless
    `traceparent` is given."""
    trace = tracing.traceparent() if traceparent is None else traceparent
    return queue_of(service, kind).put(kind, subject, arguments, due_ms=due_ms, once=once, traceparent=trace)


def cancel(service: Service, kind: str, subject: str, due_ms: int) -> kvstore.Delete:
    """Return the delete of a job, like `unstable.Queue.cancel`."""
    return queue_of(service, kind).cancel(kind, subject, due_ms)
