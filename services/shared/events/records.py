"""Subscriber records and their keys, under the service's prefix.

A subscriber's name is its subscription id, or a word such as `orders` for a configured subscriber.

| key | value |
|---|---|
| `events-subscription/{id}` | `Subscription` |
| `events-progress/{name}` | `Progress` |
| `event-held/{name}/{subject} {sequence}` | `Undelivered`: a failed event, or one queued behind it |
| `event-held-since/{name}/{sequence}` | a held event's timestamp, for finding the oldest |
| `event-retry/{name}/{due}/{subject}` | empty; schedules a retry of the subject's held events |
| `event-given-up/{name}/{sequence}` | `Undelivered`: a dead letter |

The first two sort immediately before the log (`events/`), so one watch can cover all three. A transaction that writes
any of the last four also writes the subscriber's `Progress` and checks its revision.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.shared.events.envelope import Event
from services.shared.events.log import event_time_ms
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.store.sealing import DECODE_ERRORS, Personal, decode_redacted

log = structlog.get_logger("services.events")


class Grant(Struct, frozen=True):
    """Records that an admin obtained access that outlives their session, by seeing a secret or choosing a URL."""

    admin: int
    at_ms: int

    def may_belong_to(self, admin: int) -> bool:
        return self.admin in (admin, UNKNOWN_GRANT.admin)


UNKNOWN_GRANT: Final = Grant(0, 0)  # the default for older records, such as those written by 1.0.0


class Subscription(Struct, frozen=True, tag_field="v", tag=1):
    """A third-party consumer of events, which also receives webhooks if it has a `url`.

    Webhooks are signed with `secret`, and with `old_secret` as well until `old_until_ms`. Both are stored encrypted.
    `token_hash` is the token's SHA-256. The grants record who chose the URL and who saw the secrets.
    """

    id: int
    name: str
    url: str
    types: tuple[str, ...]
    created_ms: int
    secret: Personal[str]
    token_hash: str
    old_secret: Personal[str] = ""
    old_token_hash: str = ""
    old_until_ms: int = 0
    url_grant: Grant | None = UNKNOWN_GRANT
    secret_grant: Grant | None = UNKNOWN_GRANT
    old_secret_grant: Grant | None = UNKNOWN_GRANT

    @property
    def is_suspended(self) -> bool:
        """Whether events are withheld until an admin rotates the secrets."""
        return not self.token_hash

    @property
    def grants(self) -> list[Grant]:
        grants = (
            self.url_grant if self.url else None,
            self.secret_grant if self.token_hash else None,
            self.old_secret_grant if now_ms() < self.old_until_ms else None,
        )
        return [grant for grant in grants if grant]

    def suspended_if(self, is_from_backup: bool) -> Subscription:
        """Clear the tokens of a restored subscription, which may have been deleted or rotated since the backup."""
        return msgspec.structs.replace(self, token_hash="", old_token_hash="") if is_from_backup else self


class Progress(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """A subscriber's delivery state.

    - `cursor`: every event up to this sequence has been delivered, held, dead-lettered or filtered out.
    - `retry_ms`: when the next retry is due, or 0 if there is none.
    - `paused_until_ms`: nothing is sent before this time.
    - `failure`: why the last round failed, if it did. `failures` counts consecutive failed rounds.
    - `given_up_to`: the highest sequence that was dead-lettered.
    - `missed_to`: the id of the newest event that expired before it was sent, if any.
    - `acknowledged`: the id of the last event that a configured subscriber acknowledged, if any.
    - `rewound_ms`: when the subscriber last requested a rewind. `rewinds` counts consecutive requests.
    """

    cursor: str = ""
    retry_ms: int = 0
    paused_until_ms: int = 0
    failure: str = ""
    failures: int = 0
    given_up_to: str = ""
    missed_to: str = ""
    acknowledged: str = ""
    rewound_ms: int = 0
    rewinds: int = 0


class Undelivered(Struct, frozen=True, tag_field="v", tag=1):
    """An event that a receiver has not acknowledged. Its retry period starts at `since_ms`."""

    event: Event
    since_ms: int
    attempts: int = 0
    failure: str = ""


decode_progress: Final = msgspec.json.Decoder(Progress).decode
decode_undelivered: Final = msgspec.json.Decoder(Undelivered).decode


def decode_subscriptions(result: kvstore.RangeResult) -> list[Subscription]:
    """Decode the subscriptions in a range result, without their secrets."""
    return [_decode_without_secrets(record).suspended_if(result.is_from_backup(record)) for record in result.records]


def damaged_subscription(key: bytes) -> Subscription:
    """Return a suspended placeholder for a damaged record, so that it blocks nothing and can be deleted."""
    return Subscription(int(key.rpartition(b"/")[2]), "damaged record", "", (), 0, "", "")


def _decode_without_secrets(record: kvstore.Record) -> Subscription:
    try:
        return decode_redacted(Subscription, record.value)
    except DECODE_ERRORS:
        log.error("suspending a damaged subscription", record=record.key.decode(errors="replace"))
        return damaged_subscription(record.key)


async def suspend_subscriptions(txn: kvstore.Transaction, service: Service, is_void: Callable[[Grant], bool]) -> None:
    """Suspend every subscription with a grant for which `is_void` is true, and discard its secrets."""
    for record in (await txn.range(prefix=subscriptions_prefix(service))).records:
        sub = _decode_without_secrets(record)
        if any(map(is_void, sub.grants)):
            # Clear the timestamp, so that the same cause cannot suspend it again after a rotation. The URL stays
            # attributed to its admin unless they have lost the role.
            undated_grant = sub.url_grant and Grant(sub.url_grant.admin, 0)
            url_grant = (
                None if undated_grant and undated_grant != UNKNOWN_GRANT and is_void(undated_grant) else undated_grant
            )
            suspended = Subscription(sub.id, sub.name, sub.url, sub.types, sub.created_ms, "", "", url_grant=url_grant)
            txn.put(record.key, encode(suspended))


def subscriptions_prefix(service: Service) -> bytes:
    return service.prefix + b"events-subscription/"


def progress_prefix(service: Service) -> bytes:
    return service.prefix + b"events-progress/"


def prefix_range(prefix: bytes, limit: int = 0) -> kvstore.Range:
    return kvstore.Range(prefix, kvstore.prefix_end(prefix), limit=limit)


class SubscriberKeys:
    def __init__(self, service: Service, name: int | str) -> None:
        encoded_name = str(name).encode()
        self.subscription = subscriptions_prefix(service) + encoded_name
        self.progress = progress_prefix(service) + encoded_name
        self.held = b"%bevent-held/%b/" % (service.prefix, encoded_name)
        self.held_since = b"%bevent-held-since/%b/" % (service.prefix, encoded_name)
        self.retries = b"%bevent-retry/%b/" % (service.prefix, encoded_name)
        self.given_up = b"%bevent-given-up/%b/" % (service.prefix, encoded_name)

    def held_prefix(self, subject: str) -> bytes:
        return b"%b%b " % (self.held, subject.encode())

    def retry(self, due_ms: int, subject: str) -> bytes:
        return b"%b%016d/%b" % (self.retries, due_ms, subject.encode())

    def parse_retry(self, key: bytes) -> tuple[int, str]:
        due, _, subject = key[len(self.retries) :].partition(b"/")
        return int(due), subject.decode()

    def hold(self, undelivered: Undelivered) -> list[kvstore.Put]:
        """Return the writes that hold an event. For a subject's first held event, the caller must add a `retry` key."""
        sequence = undelivered.event.sequence.encode()
        return [
            kvstore.Put(self.held_prefix(undelivered.event.subject) + sequence, encode(undelivered)),
            kvstore.Put(self.held_since + sequence, b"%d" % event_time_ms(undelivered.event)),
        ]

    def release(self, event: Event) -> list[kvstore.Delete]:
        sequence = event.sequence.encode()
        return [kvstore.Delete(self.held_prefix(event.subject) + sequence), kvstore.Delete(self.held_since + sequence)]
