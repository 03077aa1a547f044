"""Rate limits with exponential backoff for sign-ins, registrations and emails. The counters are in the store, so all
processes count together.

Each counter is a leaky bucket: an attempt raises its level by one, and the level falls by one every `leak_s`. The first
`free` attempts need no pause. Each further one doubles the pause, up to `pause_max_s`. Example: after five free
attempts, the pauses are 1 s, 2 s, 4 s and so on.

An attempt during a pause is refused and not counted, so retrying never increases `Retry-After`. An attempt is counted
before the password is checked, so a hundred concurrent attempts cannot bypass the pause. If the password is right, the
count is undone.

A sign-in has three counters:
- **for the account and the address**: somebody who guesses from one address soon has to wait, and nobody else does.
- **for the account, from all addresses**: it slows down an attack from many addresses to one guess in `pause_max_s`. It
  does not apply to addresses from which the right password came before (`known-address/`). So an attack does not lock
  out the owner at a usual place. From a new place, the owner can reset the password by email.
- **for the address, over all accounts**: it slows down somebody who tries one password on many accounts (password
  spraying).

Attempts with an unknown email count in the same way. Counters name an account and an IP address by pseudonyms.

Cost of an attempt: one read of all its counters, and one write. Another write lowers the counters again, and may be
part of another transaction. Counters expire three hours after their last write.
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

_THROTTLES: Final = b"users/throttle/"
_KEPT_S: Final = 3 * 3600.0  # longer than any level needs to sink to zero
_TTL: Final = kvstore.lease_for(_KEPT_S)
# An attack from more addresses cannot try one account: `SIGN_IN_ACCOUNT` lets 30 through, and then one every 30 s, for
# the three hours that a counter lives.
_EXPORTED_MAX: Final = 1000
# An attempt that loses more races than this has met an attack, because people do not sign in at the same moment.
_RACES_MAX: Final = 8


class Rule(NamedTuple):
    """The rate limit of one kind of attempt: see above."""

    name: str
    free: int
    leak_s: float
    pause_s: float
    pause_max_s: float

    @property
    def level_max(self) -> float:
        """The level at which the pause reaches its maximum."""
        return self.free + math.ceil(math.log2(self.pause_max_s / self.pause_s)) + 1


# Anybody may mistype a password five times. Then pauses grow from 1 s to 15 minutes, which allows some 100 guesses a
# day.
SIGN_IN_PAIR: Final = Rule("sign-in-account-address", 5, 600.0, 1.0, 900.0)
# From all addresses together: 2,880 guesses a day. A new password has to withstand 100 million.
SIGN_IN_ACCOUNT: Final = Rule("sign-in-account", 30, 60.0, 1.0, 30.0)
# Many people share the address of an office or a mobile carrier, but they do not mistype 100 passwords in an hour.
SIGN_IN_ADDRESS: Final = Rule("sign-in-address", 100, 36.0, 1.0, 60.0)
# Some 100 guesses a day, each with a chance of three in a million. The owner is warned by email long before that helps.
SECOND_FACTOR: Final = Rule("second-factor", 5, 900.0, 30.0, 900.0)
REGISTRATION: Final = Rule("registration", 20, 180.0, 5.0, 600.0)
# An attacker can send at most some 50 emails a day to a `mailbox_name`. Every email has a token that works for as long
# as the longest pause. So somebody who keeps asking for emails in the owner's name does not lock the owner out.
EMAIL_ACCOUNT: Final = Rule("mail-account", 3, 1200.0, 60.0, 1800.0)
# Notices without a token, such as "your password was changed": five at once, and then one an hour.
EMAIL_NOTICE: Final = Rule("mail-notice", 5, 1200.0, 600.0, 3600.0)
EMAIL_FROM_ADDRESS: Final = Rule("mail-address", 20, 180.0, 5.0, 600.0)

_OF_SIGN_INS: Final = SIGN_IN_PAIR, SIGN_IN_ACCOUNT, SIGN_IN_ADDRESS, SECOND_FACTOR
for _rule in (*_OF_SIGN_INS, REGISTRATION, EMAIL_ACCOUNT, EMAIL_NOTICE, EMAIL_FROM_ADDRESS):
    assert _rule.level_max * _rule.leak_s <= _KEPT_S, _rule.name


class Attempts(Struct, frozen=True, tag_field="v", tag=1):
    """The record of a leaky bucket: its level at `at_ms`, and when the next attempt is allowed."""

    level: float
    at_ms: int
    next_ms: int


class AttemptCounter(NamedTuple):
    """The name of a counter: its rule, and whose attempts it counts."""

    rule: Rule
    whom: str

    @property
    def key(self) -> bytes:
        return f"users/throttle/{self.rule.name}/{self.whom}".encode()


class RaisedCounter(NamedTuple):
    """A counter that an attempt has raised, with the record that was written."""

    counter: AttemptCounter
    attempts: Attempts
    revision: int

    @property
    def unchanged(self) -> kvstore.Compare:
        return kvstore.unchanged(self.counter.key, self.revision)

    def again(self, record: kvstore.Record | None) -> RaisedCounter | None:
        """Return the counter with its present record, or None if the record is gone."""
        if record is None:
            return None
        return RaisedCounter(self.counter, _decode(record.value), record.mod_revision)

    def lowered(self, now_ms: int) -> kvstore.Put:
        """Return the write that undoes the count of the attempt. Compare `unchanged` in the same transaction."""
        level = max(0.0, _sunk(self.counter.rule, self.attempts, now_ms) - 1)
        return kvstore.Put(self.counter.key, _encode(Attempts(level, now_ms, now_ms)), lease=_TTL)


_decode = msgspec.json.Decoder(Attempts).decode
_encode = msgspec.json.Encoder().encode


class Count(NamedTuple):
    """A counter for the export of an account's data. `address` is empty if it counts attempts from all addresses."""

    rule: str
    address: str
    attempts: Attempts


async def counts_of(store: kvstore.Client, txn: kvstore.Transaction, email: str, user_id: int) -> list[Count]:
    """Return all counters of one account. Counters of an address over all accounts belong to nobody, and are left
    out."""
    name, mailbox = await account_name(store, email), await mailbox_name(store, email)
    pairs = AttemptCounter(SIGN_IN_PAIR, f"{name}/").key
    found = await txn.range(prefix=pairs, limit=_EXPORTED_MAX)
    counts = [
        Count(
            SIGN_IN_PAIR.name,
            await personal_data(store, Service.USERS).decrypt_name(record.key[len(pairs) :].decode()),
            _decode(record.value),
        )
        for record in found.records
    ]
    for counter in (
        AttemptCounter(SIGN_IN_ACCOUNT, name),
        AttemptCounter(SECOND_FACTOR, str(user_id)),
        AttemptCounter(EMAIL_ACCOUNT, await reset_name(store, email)),
        AttemptCounter(EMAIL_ACCOUNT, mailbox),
        AttemptCounter(EMAIL_ACCOUNT, f"to-{mailbox}"),
        AttemptCounter(EMAIL_ACCOUNT, f"user-{user_id}"),
        AttemptCounter(EMAIL_NOTICE, mailbox),
    ):
        record = await txn.get(counter.key)
        if record is not None:
            counts.append(Count(counter.rule.name, "", _decode(record.value)))
    return counts


async def account_name(store: kvstore.Client, email: str) -> str:
    """Return the pseudonym of an email that names the account in counters. The account need not exist."""
    return await personal_data(store, Service.USERS).pseudonym(email)


async def reset_name(store: kvstore.Client, email: str) -> str:
    """Return the counter name for password resets. Each exact address has its own, so requests for `ada+x@…` cannot use
    up the limit of `ada+shop@…`."""
    return f"reset-{await account_name(store, index_name(email))}"


async def mailbox_name(store: kvstore.Client, email: str) -> str:
    """Return the pseudonym under which emails to an address are counted. All `ada+…@` share one limit, and `ada@` has
    its own. Otherwise an attacker could invent such addresses to use up the limit of `ada@`. Dots that the provider
    ignores make no difference."""
    name = index_name(email)
    mailbox = mailbox_key(name)
    return await account_name(store, f"+ {mailbox}" if "+" in name else mailbox)


async def address_name(store: kvstore.Client, address: str) -> str | None:
    """Return the name of an IP address in counters, or None if it is not counted."""
    counted = address_bucket(address)
    return await personal_data(store, Service.USERS).encrypt_name(counted) if counted is not None else None


class Throttle:
    """Counts attempts, and refuses those that come too soon. Make one per process."""

    def __init__(self, store: kvstore.Client, clock_ms: Callable[[], int]) -> None:
        self._store = store
        self._clock_ms = clock_ms

    async def count_attempt(
        self, problem: str, counts: Sequence[AttemptCounter], seen: Sequence[kvstore.Record | None] | None = None
    ) -> list[RaisedCounter]:
        """Raise all these counters by one attempt. `seen` are their records, if the caller has read them already.
        Raises a `Problem` with the code `problem`, and counts nothing, if a pause has not ended."""
        if not counts:
            return []
        for race in range(_RACES_MAX):
            if seen is None or race > 0:
                seen = await self._store.get_many([count.key for count in counts])
            now = self._clock_ms()
            before = [_decode(record.value) if record is not None else Attempts(0.0, now, now) for record in seen]
            # No pause is longer than the longest one, even if the clocks of two processes differ.
            wait_ms = max(
                min(int(count.rule.pause_max_s * 1000), attempts.next_ms - now)
                for count, attempts in zip(counts, before, strict=True)
            )
            if wait_ms > 0:
                raise _refusal(problem, wait_ms)
            raised = [_raised(count.rule, attempts, now) for count, attempts in zip(counts, before, strict=True)]
            result = await self._store.txn(
                compare=[
                    kvstore.unchanged(count.key, revision_of(record))
                    for count, record in zip(counts, seen, strict=True)
                ],
                success=[
                    kvstore.Put(count.key, _encode(attempts), lease=_TTL)
                    for count, attempts in zip(counts, raised, strict=True)
                ],
            )
            if result.succeeded:
                return [
                    RaisedCounter(count, attempts, result.revision)
                    for count, attempts in zip(counts, raised, strict=True)
                ]
            await self._store.wait_for_others(race + 1)
        raise _refusal(problem, 1000)

    async def undo(self, taken: Sequence[RaisedCounter]) -> None:
        """Lower the counters again, because the password was right. If others count at the same moment, a counter may
        stay one too high. That is safe."""
        if not taken:
            return
        now = self._clock_ms()
        result = await self._store.txn(
            compare=[one.unchanged for one in taken], success=[one.lowered(now) for one in taken]
        )
        if result.succeeded:
            return
        records = await self._store.get_many([one.counter.key for one in taken])
        for one, record in zip(taken, records, strict=True):
            again = one.again(record)
            if again is not None:
                await self._store.txn(compare=[again.unchanged], success=[again.lowered(now)])


def _sunk(rule: Rule, attempts: Attempts, now: int) -> float:
    return max(0.0, attempts.level - max(0, now - attempts.at_ms) / 1000 / rule.leak_s)


def _raised(rule: Rule, before: Attempts, now: int) -> Attempts:
    level = min(_sunk(rule, before, now) + 1, rule.level_max)
    above = level - rule.free
    pause_s = min(rule.pause_max_s, rule.pause_s * 2 ** (above - 1)) if above > 0 else 0.0
    return Attempts(level, now, now + int(pause_s * 1000))


def _refusal(problem: str, wait_ms: int) -> Problem:
    wait_s = math.ceil(wait_ms / 1000)
    return Problem(problem, f"Wait {wait_s} s, then try again", headers={"Retry-After": str(wait_s)})
