"""Outages: a whole service, or its whole cluster, is down for a minute. The other service must go on.

In the middle of each outage, all processes of the other service are killed and started again. So it also has to start
alone. Its work is counted before and after that. Meanwhile, nothing else is killed.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Final, NamedTuple

from msgspec import Struct

from services.shared.store.owners import Service
from tests.campaigns.chaos_shop.shop import PROCESSES
from tests.campaigns.runner import shuffled_rounds
from tests.support.rig.shop import (
    node_names,
)

# All four outages come once in this time, for a minute each. A shorter campaign has them all, in proportion.
ROUND_S: Final = 600.0
DOWN_S: Final = 60.0
# The work that must go on while a service is unavailable, and the least of each kind in a minute.
GOES_ON: Final = {
    Service.USERS: ("orders placed", "orders paid", "shipments"),
    Service.ORDERS: ("registrations", "sign-ins", "sessions ended", "erasures"),
}
PER_MINUTE: Final = 10


class Outage(NamedTuple):
    """`service` cannot work while the processes `victims` are down."""

    name: str
    service: Service
    victims: tuple[str, ...]

    @property
    def survivors(self) -> tuple[str, ...]:
        """The processes of the other service."""
        return PROCESSES[Service.ORDERS if self.service is Service.USERS else Service.USERS]


OUTAGES: Final = (
    *(Outage(f"the service {service}", service, PROCESSES[service]) for service in Service),
    *(Outage(f"the cluster of {service}", service, node_names(service)) for service in Service),
)


class Survived(Struct):
    """The work of the other service in an outage: before its restart, and after it. Each half lasted `half_s`."""

    name: str
    half_s: float
    before: dict[str, int]
    after: dict[str, int]

    @property
    def went_on(self) -> bool:
        return min(*self.before.values(), *self.after.values()) >= max(1, int(PER_MINUTE * self.half_s / 60))

    def __str__(self) -> str:
        counts = ", ".join(f"{count} + {self.after[what]} {what}" for what, count in self.before.items())
        return f"{counts} in {2 * self.half_s:.0f} s"


def schedule(seed: int, lasts_s: float) -> Iterator[tuple[Outage, float, float]]:
    """Yield each outage of a campaign, with the second at which it begins and the seconds that it lasts."""
    count = len(OUTAGES) * max(1, int(lasts_s // ROUND_S))
    down_s = DOWN_S * min(1.0, lasts_s / ROUND_S)
    outages = shuffled_rounds(Random(f"{seed} outages"), dict.fromkeys(OUTAGES, 1))
    for number in range(count):
        yield next(outages), (number + 0.25) * lasts_s / count, down_s
