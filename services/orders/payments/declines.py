"""A rate limit on declined cards, against card testing. Without it, a fraudster could use the shop to find out which
stolen cards still work.

Each customer and each IP address may have some declined cards in an hour. Then no card is taken from them for a
while. A guest counts as a customer, by the IP address (`order/contacts.py`).

- A card counts from the moment when it is sent. Concurrent attempts therefore cannot bypass the limit.
- A card that pays takes one declined card off the count. So somebody who buys a lot may also mistype more often. That
  can only double the limit: a thief could pay with a good card after each test, and then cancel these orders.
- The shop does not see the cards on a provider's own page. So each page counts as one card, which is declined if the
  page ends without a payment. The provider limits the attempts on one page.

Each process counts in its memory, but it sees the payments of all processes by its watch (`waiting_requests.py`). The
declines are also in the store (`records/declined_cards.py`), and a process reads them when its watch begins. So a sale
without a decline costs the store nothing. Cards that reach several processes in the same moment may pass before these
hear of each other. The sender's wait is then longer by the same amount.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

from services.orders.records.declined_cards import COUNTED_MS, OPEN, sender_of
from services.orders.records.orders import Payment
from services.shared.http.limits import Limit
from services.shared.problems import Problem

DECLINED_CARDS: Final = 10  # of a customer in an hour, unless the operator sets another limit
_CUSTOMERS_AT_AN_ADDRESS: Final = 5  # who pay in the same hour, and have all their cards declined
_HOUR_S: Final = COUNTED_MS / 1000
_OPEN_MAX: Final = 100_000  # payments without a result, some 20 MB. Past this, further ones are not counted


class Declines:
    """Counts declined cards. One per process. An IP address has the negative of its number as its name here,
    because a guest has the same number."""

    def __init__(self, of_customer: int, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._of_customer = Limit("declines", of_customer, _HOUR_S, clock_s)
        self._of_network = Limit("declines", of_customer * _CUSTOMERS_AT_AN_ADDRESS, _HOUR_S, clock_s)
        self._forgiven = {
            self._of_customer: Limit("forgiven", of_customer, _HOUR_S, clock_s),
            self._of_network: Limit("forgiven", of_customer * _CUSTOMERS_AT_AN_ADDRESS, _HOUR_S, clock_s),
        }
        self._open: dict[bytes, tuple[int, ...]] = {}  # who has sent the payment, by its key
        self._sending: dict[int, int] = {}  # open payments, and requests that may write one

    def enter(self, user_id: int, network: int) -> None:
        """Count a request with a card, until `leave`. `network` may be 0. Raises `Problem` `too_many_declines`."""
        senders = _senders(user_id, network)
        for who in senders:
            if wait_s := self._limit(who).wait_s(who, self._sending.get(who, 0) + 1):
                detail = f"Wait {wait_s} s, or pay in another way"
                raise Problem("too_many_declines", detail, headers={"Retry-After": str(wait_s)})
        self._count(senders, 1)

    def leave(self, user_id: int, network: int) -> None:
        self._count(_senders(user_id, network), -1)

    def learn(self, key: bytes, payment: Payment) -> None:
        """Update the counters for a payment that has changed."""
        if not payment.flow.takes_cards:
            return
        if payment.state in OPEN:
            if key not in self._open and len(self._open) < _OPEN_MAX:
                senders = self._open[key] = _senders(payment.user_id, payment.network)
                self._count(senders, 1)
            return
        senders = self._open.pop(key, ())
        self._count(senders, -1)
        if payment.authorised and not payment.is_unwanted:
            for who in senders:
                self._forgive(who)

    def declined(self, key: bytes) -> None:
        """Count a new entry of the store's list."""
        for who in _senders(*sender_of(key)):
            self._limit(who).add(who, 1)

    def recall(self, keys: Iterable[bytes]) -> None:
        """Rebuild the counters from the entries of the last hour. They count as if they were new, so a restart never
        gives a fraudster more attempts. But they count only up to the limit: the cards that paid in this hour are not
        known."""
        self._of_customer.clear()
        self._of_network.clear()
        for key in keys:
            for who in _senders(*sender_of(key)):
                if not self._limit(who).wait_s(who):
                    self._limit(who).add(who, 1)

    def forget_open(self) -> None:
        """Forget the payments without a result. Call it when the watch has ended: their results may be missed."""
        while self._open:
            self._count(self._open.popitem()[1], -1)

    def _forgive(self, who: int) -> None:
        limit = self._limit(who)
        if limit.has_counted(who) and not self._forgiven[limit].wait_s(who):
            self._forgiven[limit].add(who, 1)
            limit.give_back(who)

    def _limit(self, who: int) -> Limit:
        return self._of_customer if who > 0 else self._of_network

    def _count(self, senders: tuple[int, ...], change: int) -> None:
        for who in senders:
            if count := self._sending.get(who, 0) + change:
                self._sending[who] = count
            else:
                self._sending.pop(who)


def _senders(user_id: int, network: int) -> tuple[int, ...]:
    return (user_id, -network) if network else (user_id,)
