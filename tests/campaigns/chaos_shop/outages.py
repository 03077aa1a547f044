"""Outages in which a whole service or its cluster is down for a minute, while the other service must keep working.

Halfway through, the other service is killed and restarted, to prove that it can also start on its own. Its work is
counted in both halves. Nothing else is killed during an outage.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Final, NamedTuple

from msgspec import Struct

from bench.rig.shop import (
    node_names,
)
from services.shared.store.owners import Service
from tests.campaigns.chaos_shop.shop import PROCESSES
from tests.campaigns.runner import shuffled_rounds

# Each of the four outages occurs once per round. Shorter campaigns scale the outages down.
ROUND_DURATION_S: Final = 600.0
OUTAGE_DURATION_S: Final = 60.0
# The operations that must continue while each service is down, and the minimum rate of each.
REQUIRED_WORK: Final = {
    Service.USERS: ("orders placed", "orders paid", "shipments"),
    Service.ORDERS: ("registrations", "sign-ins", "sessions ended", "erasures"),
}
OPERATIONS_PER_MINUTE_MIN: Final = 10


class Outage(NamedTuple):
    name: str
    service: Service
    victims: tuple[str, ...]

    @property
    def survivors(self) -> tuple[str, ...]:
        return PROCESSES[Service.ORDERS if self.service is Service.USERS else Service.USERS]


OUTAGES: Final = (
    *(Outage(f"the {service} service", service, PROCESSES[service]) for service in Service),
    *(Outage(f"the {service} cluster", service, node_names(service)) for service in Service),
)


class OutageResult(Struct):
    """The operations that the other service completed before and after its restart. Each period lasts `half_s`."""

    name: str
    half_s: float
    before: dict[str, int]
    after: dict[str, int]

    @property
    def kept_working(self) -> bool:
        return min(*self.before.values(), *self.after.values()) >= max(
            1, int(OPERATIONS_PER_MINUTE_MIN * self.half_s / 60)
        )

    def __str__(self) -> str:
        counts = ", ".join(f"{count} + {self.after[kind]} {kind}" for kind, count in self.before.items())
        return f"{counts} in {2 * self.half_s:.0f} s"


def schedule(seed: int, duration_s: float) -> Iterator[tuple[Outage, float, float]]:
    """Yield each outage with its start time and duration, in seconds."""
    count = len(OUTAGES) * max(1, int(duration_s // ROUND_DURATION_S))
    down_s = OUTAGE_DURATION_S * min(1.0, duration_s / ROUND_DURATION_S)
    outages = shuffled_rounds(Random(f"{seed} outages"), dict.fromkeys(OUTAGES, 1))
    for number in range(count):
        yield next(outages), (number + 0.25) * duration_s / count, down_s
