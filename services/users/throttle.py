"""Rate limits with exponential backoff for sign-ins, registrations and emails, shared by all processes via the store.

Each counter is a leaky bucket whose level rises by one per attempt and falls by one every `leak_s`. The first `free`
attempts incur no delay. After that, the delay starts at `delay_s` and doubles with each attempt, up to `delay_max_s`.

Attempts during a delay are rejected without being counted, so retrying never increases `Retry-After`. An attempt is
counted before the password is checked, so that concurrent attempts cannot bypass the delay. The increment is undone if
the password is correct.

A sign-in uses up to three counters:
- **Per account and IP address.** This slows down guessing from one address without affecting anyone else.
- **Per account.** This limits a distributed attack to one guess per `delay_max_s`. Addresses that the owner has
  authenticated from (`known-address/`) are exempt, so an attack cannot lock the owner out there. From a new address,
  the owner can reset the password by email.
- **Per IP address.** This slows down password spraying across many accounts.

Attempts with unknown emails are counted in the same way. Counter keys use pseudonyms for accounts and IP addresses.

An attempt costs one read and one write. Undoing it costs another write, which can be part of a larger transaction.
Counters expire three hours after their last write.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

import kvstore
from services.contracts.email_addresses import index_name, mailbox_key
from services.shared.http.client_addresses import address_bucket
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import revision_of

_COUNTER_TTL_S: Final = 3 * 3600.0  # long enough for any bucket to drain
_LEASE: Final = kvstore.lease_for(_COUNTER_TTL_S)
# More per-address counters than an attack can create for one account: `SIGN_INS_PER_ACCOUNT` allows 30 attempts and
# then one every 30 s, and counters last three hours.
_EXPORTED_COUNTERS_MAX: Final = 1000
# Legitimate users rarely contend for a counter, so this many conflicts indicate an attack.
_CONFLICTS_MAX: Final = 8


class Rule(NamedTuple):
    """The rate limit for one kind of attempt. See the module docstring."""

    name: str
    free: int
    leak_s: float
    delay_s: float
    delay_max_s: float

    @property
    def level_max(self) -> float:
        """The level at which the delay reaches its maximum."""
        return self.free + math.ceil(math.log2(self.delay_max_s / self.delay_s)) + 1


# Five free attempts allow for typos. The delay then grows from 1 s to 15 minutes, or about 100 guesses a day.
SIGN_INS_PER_ACCOUNT_IP: Final = Rule("sign-in-account-address", 5, 600.0, 1.0, 900.0)
# 2,880 guesses a day across all addresses. New passwords must withstand 100 million.
SIGN_INS_PER_ACCOUNT: Final = Rule("sign-in-account", 30, 60.0, 1.0, 30.0)
# An office or mobile carrier puts many users behind one address, but they do not mistype 100 passwords an hour.
SIGN_INS_PER_IP: Final = Rule("sign-in-address", 100, 36.0, 1.0, 60.0)
# About 100 guesses a day, each with odds of three in a million. The owner is warned long before one is likely to hit.
SECOND_FACTOR: Final = Rule("second-factor", 5, 900.0, 30.0, 900.0)
REGISTRATION: Final = Rule("registration", 20, 180.0, 5.0, 600.0)
# Limits an attacker to about 50 emails a day per mailbox. Each email's token stays valid for the maximum delay,
# so exhausting this limit does not lock the owner out.
EMAILS_PER_ACCOUNT: Final = Rule("mail-account", 3, 1200.0, 60.0, 1800.0)
# For notices without a token, such as "your password was changed": a burst of five, then up to an hour apart.
NOTICES_PER_MAILBOX: Final = Rule("mail-notice", 5, 1200.0, 600.0, 3600.0)
EMAILS_PER_IP: Final = Rule("mail-address", 20, 180.0, 5.0, 600.0)

_SIGN_IN_RULES: Final = SIGN_INS_PER_ACCOUNT_IP, SIGN_INS_PER_ACCOUNT, SIGN_INS_PER_IP, SECOND_FACTOR
for _rule in (*_SIGN_IN_RULES, REGISTRATION, EMAILS_PER_ACCOUNT, NOTICES_PER_MAILBOX, EMAILS_PER_IP):
    assert _rule.level_max * _rule.leak_s <= _COUNTER_TTL_S, _rule.name


class Attempts(Struct, frozen=True, tag_field="v", tag=1):
    """A leaky bucket's stored state: its level at `at_ms`, and when the next attempt is allowed."""

    level: float
    at_ms: int
    next_ms: int


class AttemptCounter(NamedTuple):
    rule: Rule
    subject: str

    @property
    def key(self) -> bytes:
        return f"users/throttle/{self.rule.name}/{self.subject}".encode()


class Increment(NamedTuple):
    """A counter incremented by an attempt, with the state and revision that were written."""

    counter: AttemptCounter
    attempts: Attempts
    revision: int

    @property
    def unchanged(self) -> kvstore.Compare:
        return kvstore.unchanged(self.counter.key, self.revision)

    def with_record(self, record: kvstore.Record | None) -> Increment | None:
        if record is None:
            return None
        return Increment(self.counter, _decode(record.value), record.mod_revision)

    def undo_put(self, now_ms: int) -> kvstore.Put:
        """Return the write that undoes the increment. Guard it with `unchanged` in the same transaction."""
        level = max(0.0, _current_level(self.counter.rule, self.attempts, now_ms) - 1)
        return kvstore.Put(self.counter.key, _encode(Attempts(level, now_ms, now_ms)), lease=_LEASE)


_decode = msgspec.json.Decoder(Attempts).decode
_encode = msgspec.json.Encoder().encode


class ExportedCounter(NamedTuple):
    """A counter in an account's data export. `address` is empty if it covers all IP addresses."""

    rule: str
    address: str
    attempts: Attempts


async def export_counters(
    store: kvstore.Client, txn: kvstore.Transaction, email: str, user_id: int
) -> list[ExportedCounter]:
    """Return an account's counters. Those keyed only by IP address belong to no account, and are omitted."""
    name = await account_subject(store, email)
    mailbox = await mailbox_subject(store, email)
    pair_prefix = AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, f"{name}/").key
    result = await txn.range(prefix=pair_prefix, limit=_EXPORTED_COUNTERS_MAX)
    counters = [
        ExportedCounter(
            SIGN_INS_PER_ACCOUNT_IP.name,
            await personal_data(store, Service.USERS).decrypt_name(record.key[len(pair_prefix) :].decode()),
            _decode(record.value),
        )
        for record in result.records
    ]
    for counter in (
        AttemptCounter(SIGN_INS_PER_ACCOUNT, name),
        AttemptCounter(SECOND_FACTOR, str(user_id)),
        AttemptCounter(EMAILS_PER_ACCOUNT, await reset_subject(store, email)),
        AttemptCounter(EMAILS_PER_ACCOUNT, mailbox),
        AttemptCounter(EMAILS_PER_ACCOUNT, f"to-{mailbox}"),
        AttemptCounter(EMAILS_PER_ACCOUNT, f"user-{user_id}"),
        AttemptCounter(NOTICES_PER_MAILBOX, mailbox),
    ):
        record = await txn.get(counter.key)
        if record is not None:
            counters.append(ExportedCounter(counter.rule.name, "", _decode(record.value)))
    return counters


async def account_subject(store: kvstore.Client, email: str) -> str:
    """Return the pseudonym that identifies an email's account in counter keys. The account need not exist."""
    return await personal_data(store, Service.USERS).pseudonym(email)


async def reset_subject(store: kvstore.Client, email: str) -> str:
    """Return the counter subject for password resets.

    Each exact address has its own, so requests for `ada+x@…` cannot exhaust the limit for `ada+shop@…`.
    """
    return f"reset-{await account_subject(store, index_name(email))}"


async def mailbox_subject(store: kvstore.Client, email: str) -> str:
    """Return the pseudonym under which emails to an address are counted.

    All `ada+…@` aliases share one limit. `ada@` has its own, so that an attacker cannot exhaust it with invented
    aliases. Dots are ignored if the provider ignores them.
    """
    name = index_name(email)
    mailbox = mailbox_key(name)
    return await account_subject(store, f"+ {mailbox}" if "+" in name else mailbox)


async def ip_subject(store: kvstore.Client, address: str) -> str | None:
    """Return the pseudonym for an IP address in counter keys, or None if the address is exempt."""
    bucket = address_bucket(address)
    return await personal_data(store, Service.USERS).encrypt_name(bucket) if bucket is not None else None


class Throttle:
    """Counts attempts and rejects those that come too soon. Use one instance per process."""

    def __init__(self, store: kvstore.Client, clock_ms: Callable[[], int]) -> None:
        self._store = store
        self._clock_ms = clock_ms

    async def count_attempt(
        self, code: str, counters: Sequence[AttemptCounter], records: Sequence[kvstore.Record | None] | None = None
    ) -> list[Increment]:
        """Increment all `counters` atomically. Pass their `records` if they have already been read.

        Raises a `Problem` with the given `code`, without counting, if any counter's delay has not elapsed.
        """
        if not counters:
            return []
        for conflicts in range(_CONFLICTS_MAX):
            if records is None or conflicts > 0:
                records = await self._store.get_many([counter.key for counter in counters])
            now = self._clock_ms()
            before = [_decode(record.value) if record is not None else Attempts(0.0, now, now) for record in records]
            # Cap the wait at the rule's maximum, in case of clock skew between processes.
            wait_ms = max(
                min(int(counter.rule.delay_max_s * 1000), attempts.next_ms - now)
                for counter, attempts in zip(counters, before, strict=True)
            )
            if wait_ms > 0:
                raise _throttled(code, wait_ms)
            after = [
                _add_attempt(counter.rule, attempts, now) for counter, attempts in zip(counters, before, strict=True)
            ]
            result = await self._store.txn(
                compare=[
                    kvstore.unchanged(counter.key, revision_of(record))
                    for counter, record in zip(counters, records, strict=True)
                ],
                success=[
                    kvstore.Put(counter.key, _encode(attempts), lease=_LEASE)
                    for counter, attempts in zip(counters, after, strict=True)
                ],
            )
            if result.succeeded:
                return [
                    Increment(counter, attempts, result.revision)
                    for counter, attempts in zip(counters, after, strict=True)
                ]
            await self._store.wait_for_others(conflicts + 1)
        raise _throttled(code, 1000)

    async def undo(self, increments: Sequence[Increment]) -> None:
        """Undo increments after a success. Under contention a counter may stay one too high, which is harmless."""
        if not increments:
            return
        now = self._clock_ms()
        result = await self._store.txn(
            compare=[increment.unchanged for increment in increments],
            success=[increment.undo_put(now) for increment in increments],
        )
        if result.succeeded:
            return
        records = await self._store.get_many([increment.counter.key for increment in increments])
        for increment, record in zip(increments, records, strict=True):
            reloaded = increment.with_record(record)
            if reloaded is not None:
                await self._store.txn(compare=[reloaded.unchanged], success=[reloaded.undo_put(now)])


def _current_level(rule: Rule, attempts: Attempts, now: int) -> float:
    return max(0.0, attempts.level - max(0, now - attempts.at_ms) / 1000 / rule.leak_s)


def _add_attempt(rule: Rule, before: Attempts, now: int) -> Attempts:
    level = min(_current_level(rule, before, now) + 1, rule.level_max)
    excess = level - rule.free
    delay_s = min(rule.delay_max_s, rule.delay_s * 2 ** (excess - 1)) if excess > 0 else 0.0
    return Attempts(level, now, now + int(delay_s * 1000))


def _throttled(code: str, wait_ms: int) -> Problem:
    wait_s = math.ceil(wait_ms / 1000)
    return Problem(code, f"Wait {wait_s} s, then try again", headers={"Retry-After": str(wait_s)})
