"""A feature has processes and a load of its own, and events that the seed puts in order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import ClassVar

from kvstore import Client
from tests.campaigns.runner import Violation
from tests.support.rig.cluster import Main, NodeProcess


@dataclass
class Site:
    """All features share this. `main` is the `kvstore` command. `pace` multiplies the pauses between events
    and the time of long jobs. `happened` counts the events by name."""

    path: Path
    endpoints: Callable[[], str]
    main: Main
    environment: Mapping[str, str]
    seed: int
    pace: float
    happened: Counter[str]


class Program(NodeProcess):
    """A process beside the nodes."""

    def __init__(self, name: str, site: Site) -> None:
        super().__init__(name, site.path, 0, 0)
        self._site = site
        self.may_end = False

    def launch(self, *arguments: str, main: Main = "", key: str = "") -> None:
        """Start it as a client of the present members. `key` is `NAME:SECRET@`, or empty."""
        site = self._site
        url = f"kvstore://{key}{site.endpoints()}"
        self.run(main or site.main, list(arguments), {**site.environment, "KVSTORE_URL": url})

    def check(self) -> None:
        if self.process is not None and not self.running and not self.may_end:
            raise Violation("no process ends by itself", f"{self.name} ended; its log:\n{self.log()[-3000:]}")


class Feature:
    """The load calls `start`, then `step` and the events at the same time, and then `finish`. If the disks are put
    back, all this begins again: each such part of a campaign is an **era**."""

    events: ClassVar[tuple[str, ...]]
    """The event "add a key" is the method `add_a_key`. It returns False if a fault has kept it from happening."""
    pause_s: ClassVar[float]
    """The average pause between two events."""

    kv: Client
    """The client of this era. It repeats each request until there is a response."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.chance = Random(f"{site.seed}/{type(self).__name__}")
        self.programs: list[Program] = []

    def program(self, name: str) -> Program:
        """Return a program that must not end by itself, and that is killed at the end of the campaign."""
        self.programs.append(Program(name, self.site))
        return self.programs[-1]

    async def start(self) -> None:
        """Start the processes, and read or write the first state."""

    async def step(self) -> None:
        """Do a little work. This is called about ten times a second."""

    async def finish(self) -> None:
        """Check the era. No fault is in effect. Raises `Violation` or `Inconsistent`."""

    async def close(self) -> None:
        for program in self.programs:
            program.kill()
