"""Event subscriptions for third-party services, created by an admin or by the `subscribe` command.

A subscription has two credentials, each shown only once. The *token* grants read access to events, and is stored as a
hash. The *secret* signs webhooks, and is stored encrypted. If the admin who received them or set the URL is demoted,
the subscription is suspended until its credentials are rotated.

Every change is audited. Audit entries record only the URL's host, because some receivers put a password in the path.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace
from yarl import URL

import kvstore
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.events.delivery import Delivery
from services.shared.events.envelope import Event, EventId, sequence_of
from services.shared.events.log import end_of_revision
from services.shared.events.records import (
    Grant,
    Progress,
    SubscriberKeys,
    Subscription,
    Undelivered,
    damaged_subscription,
    decode_progress,
    decode_subscriptions,
    decode_undelivered,
    prefix_range,
    subscriptions_prefix,
)
from services.shared.events.sending import webhook_url_error
from services.shared.events.signatures import new_secret
from services.shared.http.bodies import Name, RequestBody
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import OPERATOR, AuditLog, Change
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import IdGenerator, Timestamp, parse_id
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import body_of, encode, record_of, write
from services.shared.store.sealing import DECODE_ERRORS
from services.shared.work import jobs

# Kept low, because each subscription reads the whole log and may occupy one of a worker's slots.
SUBSCRIPTIONS_MAX: Final = 16
OVERLAP_MAX_S: Final = 24 * 3600  # long enough to deploy the new secrets to a receiver
TOKEN_PREFIX: Final = "kvsub_"  # noqa: S105  # not a secret

Url = Annotated[
    str, Meta(min_length=1, max_length=2000, pattern=r"\A[!-~]+\Z", examples=["https://books.example/webhooks"])
]
Types = Annotated[
    tuple[Annotated[str, Meta(max_length=40, examples=["order.*"])], ...],
    Meta(
        max_length=64,
        description="Event types such as `order.placed`, or wildcards such as `order.*`. Empty means all.",
    ),
]


class SubscriptionInput(RequestBody, frozen=True):
    """A new subscription. Without a `url`, it receives no webhooks and must poll or stream events."""

    name: Name
    url: Url | UnsetType = UNSET
    types: Types = ()


class SubscriptionChange(RequestBody, frozen=True):
    """The subscription fields to update."""

    name: Name | UnsetType = UNSET
    url: Url | UnsetType = UNSET
    types: Types | UnsetType = UNSET


class RotationInput(RequestBody, frozen=True):
    """The old token and secret remain in use for `overlap_s` seconds. Send 0 if they have leaked."""

    overlap_s: Annotated[int, Meta(ge=0, le=OVERLAP_MAX_S)] = OVERLAP_MAX_S


class ReplayInput(RequestBody, frozen=True):
    """Replay the events after the id `after`, or all events if it is omitted."""

    after: EventId | UnsetType = UNSET


class SubscriptionBody(Struct, frozen=True):
    """A subscription.

    `lag_s` is the age of the oldest undelivered event, or 0. While retries are pending, `failure` is the last error:
    `http_` followed by a status, `timeout`, `tls`, `unreachable` or `internal_address`. `missed_to` is the id of the
    newest event that expired before it could be sent.

    `is_suspended` is true after a restore, or if the admin who saw the secrets or chose the `url` has lost the role. A
    suspended subscription receives no events until it is rotated.
    """

    id: int
    name: str
    url: str | None
    types: tuple[str, ...]
    created_at: Timestamp
    lag_s: int
    failure: str | None
    missed_to: str | None
    is_suspended: bool


class SubscriptionSecretsBody(Struct, frozen=True):
    """Credentials, shown only once. `token` is for `GET /v1/events`, and `secret` verifies webhooks."""

    id: int
    token: str
    secret: str


class GivenUpBody(Struct, frozen=True):
    """A dead letter: an event that went unacknowledged for three days. `failure` is the last error."""

    event: Event
    attempts: int
    failure: str


class _StoredSubscription(Struct, frozen=True):
    """A subscription and its progress, each with a comparison that detects concurrent changes."""

    subscription: Subscription
    progress: Progress
    keys: SubscriberKeys
    unchanged: kvstore.Compare
    progress_unchanged: kvstore.Compare


class Subscriptions:
    """Manages a service's subscriptions. Methods that take an id may raise `Problem` `not_found`."""

    def __init__(self, store: kvstore.Client, delivery: Delivery, types: Collection[str]) -> None:
        self._store = store
        self._delivery = delivery
        self._service = delivery.events.service
        self._filters = {*types, *(f"{type_.partition('.')[0]}.*" for type_ in types)}
        self._personal_data = personal_data(store, self._service)
        self._ids = IdGenerator()

    async def find_by_token(self, token: str) -> Subscription | None:
        subscription_id = parse_id(token.removeprefix(TOKEN_PREFIX).partition("_")[0])
        result = (
            await self._store.range(SubscriberKeys(self._service, subscription_id).subscription)
            if subscription_id
            else None
        )
        if result is None or not result.records:
            return None
        sub = decode_subscriptions(result)[0]
        digest = _hash(token)
        old_hash = sub.old_token_hash if self._delivery.clock_ms() < sub.old_until_ms else ""
        return sub if hmac.compare_digest(digest, sub.token_hash) or hmac.compare_digest(digest, old_hash) else None

    def filter_error(self, types: Collection[str]) -> str:
        """Return an error message if a type is unknown, so that a typo does not silently match nothing."""
        unknown = [type_ for type_ in types if type_ not in self._filters]
        return f"Unknown event type {unknown[0][:40]!r}" if unknown else ""

    async def read(self, subscription_id: int) -> SubscriptionBody:
        stored = await self._load(subscription_id)
        return await self._body(stored.subscription, stored.progress)

    async def page(self, query: PageQuery) -> Page[SubscriptionBody]:
        page = await read_page(self._store, subscriptions_prefix(self._service), query)
        reads = [await self._store.range(record.key) for record in page.data]  # reread to detect restored records
        subscriptions = [sub for read in reads for sub in decode_subscriptions(read)]
        progress_records = await self._store.get_many(
            SubscriberKeys(self._service, sub.id).progress for sub in subscriptions
        )
        pairs = zip(subscriptions, progress_records, strict=True)
        return page.with_items(
            [await self._body(sub, decode_progress(record.value)) for sub, record in pairs if record]
        )

    async def list_dead_letters(self, subscription_id: int, query: PageQuery) -> Page[GivenUpBody]:
        """Return a page of dead-lettered events, oldest first."""
        page = await read_page(self._store, (await self._load(subscription_id)).keys.given_up, query)
        return page.with_items(body_of(GivenUpBody, decode_undelivered(record.value)) for record in page.data)

    async def create(self, command: IdempotentRequest, data: SubscriptionInput) -> Response:
        """Create a subscription that starts at the next event. Raises `Problem`: `invalid_body`,
        `too_many_subscriptions`."""
        self._validate(data)
        key_range = prefix_range(subscriptions_prefix(self._service))

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            existing = await self._store.range(key_range.start, key_range.end, keys_only=True)
            _check_capacity(existing)
            authorised_by = self._authorised_by(command)
            draft = Subscription(self._ids.next(), data.name, data.url or "", data.types, authorised_by.at_ms, "", "")
            subscription, credentials = _with_new_secrets(
                replace(draft, url_grant=authorised_by if data.url else None, secret_grant=authorised_by)
            )
            keys = SubscriberKeys(self._service, subscription.id)
            has_room = kvstore.Compare(
                key_range.start, kvstore.Target.COUNT, kvstore.Relation.LESS, SUBSCRIPTIONS_MAX, key_range.end
            )
            progress = Progress(end_of_revision(existing.revision))
            return Attempt(
                Response(201, encode(credentials), f"/v1/subscriptions/{subscription.id}", is_personal=True),
                [has_room, kvstore.absent(keys.subscription)],
                [await self._put(subscription), kvstore.Put(keys.progress, encode(progress))],
                change=Change(after=_audit_fields(subscription)),
            )

        return await command.run(self._store, prepare)

    async def provision(self, name: str, types: tuple[str, ...], token: str, *, rotate: bool) -> str:
        """Create or verify a subscription that is not tied to an admin, and return its token.

        `token` is the result of an earlier call, or empty. Without `rotate`, a mismatch raises ValueError, so that
        redeploying cannot undo a revocation. Raises the same problems as `create`.
        """
        self._validate(msgspec.convert({"name": name, "types": types}, SubscriptionInput))

        async def ensure(txn: kvstore.Transaction) -> str:
            stored = await txn.range(prefix=subscriptions_prefix(self._service))
            old = next((existing for existing in decode_subscriptions(stored) if existing.name == name), None)
            if old and not rotate and old.token_hash == _hash(token) and set(old.types) == set(types):
                return token
            if old and old.url:
                raise ValueError(f"{name!r} has a webhook, so only an admin can change it. Choose another name")
            if (old or token) and not rotate:
                raise ValueError(
                    f"The token for {name!r} is missing, revoked or for other event types. Use --rotate to renew it"
                )
            if old is None:
                _check_capacity(stored)
            base = old or Subscription(self._ids.next(), name, "", types, self._delivery.clock_ms(), "", "")
            new, credentials = _with_new_secrets(replace(base, types=types, secret_grant=None, old_until_ms=0))
            action = "rotate_subscription" if old else "create_subscription"
            audit = AuditLog(self._store, self._service)
            details = {"name": name, "types": ",".join(types)}
            entry = await audit.puts(action, OPERATOR, 0, details, target=f"subscriptions/{new.id}")
            write(txn, [await self._put(new), *entry])
            txn.put(SubscriberKeys(self._service, new.id).progress, encode(Progress()))
            return credentials.token

        return await self._store.run_transaction(ensure)

    async def change(self, command: IdempotentRequest, subscription_id: int, data: SubscriptionChange) -> Response:
        """Update a subscription. Adding a URL starts webhooks at the next event. Raises `Problem` `invalid_body`."""
        self._validate(data)
        fields = {name: value for name in data.__struct_fields__ if (value := getattr(data, name)) is not UNSET}
        if data.url:
            fields["url_grant"] = self._authorised_by(command)

        async def attempt(stored: _StoredSubscription) -> Attempt:
            before = stored.subscription
            after = replace(stored.subscription, **fields)
            writes = [await self._put(after)]
            if after.url and not before.url:
                cursor = end_of_revision((await self._store.range(stored.keys.progress)).revision)
                writes.append(kvstore.Put(stored.keys.progress, encode(Progress(cursor))))
            body = encode(await self._body(before, stored.progress, after))
            change = Change(before=_audit_fields(before), after=_audit_fields(after))
            return Attempt(Response(200, body, is_personal=True), [stored.unchanged], writes, change=change)

        return await self._run(command, subscription_id, attempt)

    async def rotate(self, command: IdempotentRequest, subscription_id: int, overlap_s: int) -> Response:
        """Issue a new token and secret. This lifts a suspension without reviving the old credentials."""

        async def attempt(stored: _StoredSubscription) -> Attempt:
            old = stored.subscription
            until_ms = self._delivery.clock_ms() + overlap_s * 1000
            if overlap_s and not old.is_suspended:
                old = replace(old, old_secret=old.secret, old_token_hash=old.token_hash, old_until_ms=until_ms)
            else:
                old = replace(old, old_secret="", old_token_hash="", old_until_ms=0)
            old = replace(old, old_secret_grant=old.secret_grant, secret_grant=self._authorised_by(command))
            new, credentials = _with_new_secrets(old)
            put = await self._put(new)
            change = Change(after={"overlap_s": overlap_s})
            return Attempt(
                Response(200, encode(credentials), is_personal=True), [stored.unchanged], [put], change=change
            )

        return await self._run(command, subscription_id, attempt)

    async def delete(self, command: IdempotentRequest, subscription_id: int) -> Response:
        """Delete a subscription. A job deletes its held events, because there may be many."""

        async def attempt(stored: _StoredSubscription) -> Attempt:
            body = encode(await self._body(stored.subscription, stored.progress))
            writes: list[kvstore.Operation] = [
                kvstore.Delete(stored.keys.subscription),
                kvstore.Delete(stored.keys.progress),
                jobs.put(self._service, jobs.FORGET_SUBSCRIBER_JOB, str(subscription_id)),
            ]
            change = Change(before=_audit_fields(stored.subscription))
            return Attempt(Response(200, body, is_personal=True), [stored.unchanged], writes, change=change)

        return await self._run(command, subscription_id, attempt)

    async def replay(self, command: IdempotentRequest, subscription_id: int, after: str) -> Response:
        """Replay the events after the id `after`, or all events if it is empty.

        Raises `Problem`: `no_webhooks`, `cursor_expired`, `cursor_unknown`.
        """

        async def attempt(stored: _StoredSubscription) -> Attempt:
            _check_webhooks(stored.subscription)
            await self._delivery.events.resume(self._store, after, 1)
            progress = replace(stored.progress, cursor=min(stored.progress.cursor, sequence_of(after)))
            return await self._replay_attempt(stored, progress, [], Change(after={"after": after}))

        return await self._run(command, subscription_id, attempt)

    async def replay_dead_letter(self, command: IdempotentRequest, subscription_id: int, event_id: str) -> Response:
        """Requeue a dead-lettered event with a fresh retry period."""

        async def attempt(stored: _StoredSubscription) -> Attempt:
            record = await self._store.get(stored.keys.given_up + sequence_of(event_id).encode())
            if record is None or (event := decode_undelivered(record.value).event).id != event_id:
                raise Problem(
                    "not_found", "The event is not in the dead-letter list; it may already have been replayed"
                )
            now = self._delivery.clock_ms()
            writes: list[kvstore.Operation] = [
                kvstore.Delete(record.key),
                *stored.keys.hold(Undelivered(event, now)),
                kvstore.Put(stored.keys.retry(now, event.subject), b""),
            ]
            progress = replace(stored.progress, retry_ms=now)
            return await self._replay_attempt(stored, progress, writes, Change(after={"event": event_id}))

        return await self._run(command, subscription_id, attempt)

    async def _replay_attempt(
        self, stored: _StoredSubscription, progress: Progress, writes: list[kvstore.Operation], change: Change
    ) -> Attempt:
        put = kvstore.Put(stored.keys.progress, encode(replace(progress, paused_until_ms=0)))
        response = Response(202, encode(await self._body(stored.subscription, progress)), is_personal=True)
        return Attempt(response, [stored.progress_unchanged], [put, *writes], change=change)

    async def _run(
        self,
        command: IdempotentRequest,
        subscription_id: int,
        attempt: Callable[[_StoredSubscription], Awaitable[Attempt]],
    ) -> Response:
        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            return await attempt(await self._load(subscription_id))

        return await command.run(self._store, prepare)

    async def _load(self, subscription_id: int) -> _StoredSubscription:
        keys = SubscriberKeys(self._service, subscription_id)
        result = await self._store.txn(success=[kvstore.Range(keys.subscription), kvstore.Range(keys.progress)])
        sub_record, progress = map(record_of, result.ranges)
        if sub_record is None or progress is None:
            raise Problem("not_found", "Subscription not found")
        unchanged = (kvstore.unchanged(record.key, record.mod_revision) for record in (sub_record, progress))
        try:
            subscription = await self._personal_data.decode(Subscription, sub_record.value)
        except DECODE_ERRORS:
            subscription = damaged_subscription(sub_record.key)
        subscription = subscription.suspended_if(result.ranges[0].is_from_backup(sub_record))
        return _StoredSubscription(subscription, decode_progress(progress.value), keys, *unchanged)

    async def _body(
        self, stored: Subscription, progress: Progress, changed: Subscription | None = None
    ) -> SubscriptionBody:
        lag_s = int(await self._delivery.lag_s(str(stored.id))) if stored.url else 0
        failure = progress.failure or None
        missed_to = progress.missed_to or None
        return body_of(SubscriptionBody, changed or stored, lag_s=lag_s, failure=failure, missed_to=missed_to)

    async def _put(self, subscription: Subscription) -> kvstore.Put:
        key = SubscriberKeys(self._service, subscription.id).subscription
        return kvstore.Put(key, await self._personal_data.encode(subscription, SHOP))

    def _authorised_by(self, command: IdempotentRequest) -> Grant:
        assert command.staff is not None
        return Grant(command.staff.user_id, self._delivery.clock_ms())

    def _validate(self, data: SubscriptionInput | SubscriptionChange) -> None:
        if data.url is not UNSET and (error := webhook_url_error(data.url, self._delivery.allowed)):
            raise field_problem("/url", "url_refused", error)
        if error := self.filter_error(data.types or ()):
            raise field_problem("/types", "unknown_type", error)


def _with_new_secrets(subscription: Subscription) -> tuple[Subscription, SubscriptionSecretsBody]:
    token = f"{TOKEN_PREFIX}{subscription.id}_{secrets.token_hex(32)}"
    secret = new_secret()
    credentials = SubscriptionSecretsBody(subscription.id, token, secret)
    return replace(subscription, secret=secret, token_hash=_hash(token)), credentials


def _check_capacity(subscriptions: kvstore.RangeResult) -> None:
    if len(subscriptions.records) >= SUBSCRIPTIONS_MAX:
        raise Problem(
            "too_many_subscriptions", f"At most {SUBSCRIPTIONS_MAX} subscriptions are allowed; delete one first"
        )


def _check_webhooks(subscription: Subscription) -> None:
    if not subscription.url:
        raise Problem("no_webhooks", "Set the subscription's url first, or read GET /v1/events from an earlier cursor")


def _audit_fields(subscription: Subscription) -> dict[str, object]:
    return {"name": subscription.name, "host": URL(subscription.url).raw_host, "types": subscription.types}


def _hash(token: str) -> str:
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()
