"""The records of subscribers, and their keys below the service's prefix.

A *subscriber* has a name: the id of a subscription, or a word such as `orders` if it comes from the configuration.

| key | holds |
|---|---|
| `events-subscription/{id}` | `Subscription` |
| `events-progress/{name}` | `Progress` |
| `event-held/{name}/{subject} {sequence}` | `Undelivered`: it has failed, or waits behind one that has |
| `event-held-since/{name}/{sequence}` | the time of a held event: the index that finds the oldest |
| `event-retry/{name}/{due}/{subject}` | nothing: the held events of this subject are tried at that time |
| `event-given-up/{name}/{sequence}` | `Undelivered` |

The first two sort directly before the log, `events/`. So one watch can cover all three. A transaction that writes one
of the last four also writes the subscriber's `Progress`, and compares its revision.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.shared.events.envelope import Event
from services.shared.events.log import moment_ms
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.store.sealing import DAMAGED, Personal, outline

log = structlog.get_logger("services.events")


class Grant(Struct, frozen=True):
    """An act by which an admin got access that outlives their session: they saw a secret, or chose an address."""

    admin: int
    at_ms: int

    def may_be_of(self, admin: int) -> bool:
        """Return whether this admin has made the grant, or nobody knows who has."""
        return self.admin in (admin, UNKNOWN_GRANT.admin)


UNKNOWN_GRANT: Final = Grant(0, 0)  # the default for older records, such as the subscriptions of 1.0.0


class Subscription(Struct, frozen=True, tag_field="v", tag=1):
    """A third-party service that may read events. If it has a `url`, it also gets them as webhooks. `secret` signs
    these, and so does `old_secret` until `old_until_ms`. Both are encrypted. `token_hash` is the SHA-256 of its
    token. The grants say who chose the URL and who saw the secrets."""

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
        """Whether it gets no events until an admin rotates its secrets."""
        return not self.token_hash

    @property
    def grants(self) -> list[Grant]:
        """The grants of the URL and of the secrets that it has now."""
        grants = (
            self.url_grant if self.url else None,
            self.secret_grant if self.token_hash else None,
            self.old_secret_grant if now_ms() < self.old_until_ms else None,
        )
        return [grant for grant in grants if grant]

    def suspended_if(self, is_from_backup: bool) -> Subscription:
        """Return it without tokens if its record is from a backup: it may have been deleted or rotated since."""
        return msgspec.structs.replace(self, token_hash="", old_token_hash="") if is_from_backup else self


class Progress(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """How far the webhooks of a subscriber are.

    - `cursor`: each event up to this sequence is delivered, held, given up, or not wanted.
    - `retry_ms`: when the next held event is due, or 0 if none is held.
    - `paused_until_ms`: nothing is sent before this time.
    - `failure`: why the last round has failed, or empty. `failures` counts such rounds in a row.
    - `given_up_to`: no event after this sequence was given up.
    - `missed_to`: the id of the newest event that left the log before it was sent, or empty.
    - `acknowledged`: the id of the last event that a configured subscriber has acknowledged, or empty.
    - `rewound_ms`: when it last asked for earlier events. `rewinds` counts such requests in a row.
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


def subscriptions_in(found: kvstore.RangeResult) -> list[Subscription]:
    """Return the subscriptions of a read, without their secrets."""
    return [_outline(one).suspended_if(found.is_from_backup(one)) for one in found.records]


def damaged_subscription(key: bytes) -> Subscription:
    """Return a suspended subscription in place of a damaged record. It stops no other, and an admin can delete it."""
    return Subscription(int(key.rpartition(b"/")[2]), "damaged record", "", (), 0, "", "")


def _outline(record: kvstore.Record) -> Subscription:
    try:
        return outline(Subscription, record.value)
    except DAMAGED:
        log.error("a damaged subscription is suspended", record=record.key.decode(errors="replace"))
        return damaged_subscription(record.key)


async def suspend_subscriptions(txn: kvstore.Transaction, service: Service, is_void: Callable[[Grant], bool]) -> None:
    """Suspend the subscriptions that have a void grant, and drop their secrets, within `txn`."""
    for record in (await txn.range(prefix=subscriptions_of(service))).records:
        one = _outline(record)
        if any(map(is_void, one.grants)):
            # The same cause must not suspend it again after a rotation. But the URL of a remaining admin stays theirs.
            timeless = one.url_grant and Grant(one.url_grant.admin, 0)
            url_grant = None if timeless and timeless != UNKNOWN_GRANT and is_void(timeless) else timeless
            blank = Subscription(one.id, one.name, one.url, one.types, one.created_ms, "", "", url_grant=url_grant)
            txn.put(record.key, encode(blank))


def subscriptions_of(service: Service) -> bytes:
    return service.prefix + b"events-subscription/"


def progresses_of(service: Service) -> bytes:
    return service.prefix + b"events-progress/"


def below(prefix: bytes, limit: int = 0) -> kvstore.Range:
    """Return the read of the first records with this prefix."""
    return kvstore.Range(prefix, kvstore.prefix_end(prefix), limit=limit)


class SubscriberKeys:
    """The keys and the prefixes of one subscriber."""

    def __init__(self, service: Service, name: int | str) -> None:
        own = str(name).encode()
        self.subscription = subscriptions_of(service) + own
        self.progress = progresses_of(service) + own
        self.held = b"%bevent-held/%b/" % (service.prefix, own)
        self.held_since = b"%bevent-held-since/%b/" % (service.prefix, own)
        self.retries = b"%bevent-retry/%b/" % (service.prefix, own)
        self.given_up = b"%bevent-given-up/%b/" % (service.prefix, own)

    def held_of(self, subject: str) -> bytes:
        return b"%b%b " % (self.held, subject.encode())

    def retry(self, due_ms: int, subject: str) -> bytes:
        return b"%b%016d/%b" % (self.retries, due_ms, subject.encode())

    def read_retry(self, key: bytes) -> tuple[int, str]:
        """Return the time and the subject in a key that `retry` has made."""
        due, _, subject = key[len(self.retries) :].partition(b"/")
        return int(due), subject.decode()

    def hold(self, one: Undelivered) -> list[kvstore.Put]:
        """Return the writes that hold an event. If it is the first of its subject, the caller adds a `retry`."""
        sequence = one.event.sequence.encode()
        return [
            kvstore.Put(self.held_of(one.event.subject) + sequence, encode(one)),
            kvstore.Put(self.held_since + sequence, b"%d" % moment_ms(one.event)),
        ]

    def release(self, event: Event) -> list[kvstore.Delete]:
        """Return the writes after which an event is no longer held."""
        sequence = event.sequence.encode()
        return [kvstore.Delete(self.held_of(event.subject) + sequence), kvstore.Delete(self.held_since + sequence)]
