from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import ClassVar

from bench.rig.cluster import Main, NodeProcess
from kvstore import Client
from tests.campaigns.runner import Violation


@dataclass
class FeatureContext:
    """State shared by all features.

    `main` is the module of the `kvstore` command. `pace` scales the delays between events and the duration of long
    jobs. `counts` counts events by name.
    """

    path: Path
    endpoints: Callable[[], str]
    main: Main
    environment: Mapping[str, str]
    seed: int
    pace: float
    counts: Counter[str]


class Program(NodeProcess):
    """A helper process, such as a queue worker or the backup follower."""

    def __init__(self, name: str, context: FeatureContext) -> None:
        super().__init__(name, context.path, 0, 0)
        self._context = context
        self.may_exit = False

    def launch(self, *arguments: str, main: Main = "", key: str = "") -> None:
        """Start the process as a client of the current members. `key` is `NAME:SECRET@` or empty."""
        context = self._context
        url = f"kvstore://{key}{context.endpoints()}"
        self.run(main or context.main, list(arguments), {**context.environment, "KVSTORE_URL": url})

    def check(self) -> None:
        if self.process is not None and not self.running and not self.may_exit:
            raise Violation("no process exits unexpectedly", f"{self.name} exited; its log:\n{self.log()[-3000:]}")


class Feature:
    """A part of the product that is exercised during the faults.

    `Load` calls `start`, runs `step` and the events concurrently, and then calls `finish`. One such cycle is a
    **generation**, and each disk rollback starts a new one.
    """

    events: ClassVar[tuple[str, ...]]
    """Event names. "add a key" calls the method `add_key`, which returns False if the event had no effect."""
    pause_s: ClassVar[float]
    """The mean delay between events."""

    kv: Client
    """The current generation's client, whose timeout is long enough to outlast any fault."""

    def __init__(self, context: FeatureContext) -> None:
        self.context = context
        self.rng = Random(f"{context.seed}/{type(self).__name__}")
        self.programs: list[Program] = []

    def create_program(self, name: str) -> Program:
        """Create a program that must not exit on its own. `close` kills it."""
        self.programs.append(Program(name, self.context))
        return self.programs[-1]

    async def start(self) -> None:
        """Start the processes and set up the initial state."""

    async def step(self) -> None:
        """Do a small amount of work. Called about ten times per second."""

    async def finish(self) -> None:
        """Run the generation's final checks while no fault is active. Raises `Violation` or `Inconsistent`."""

    async def close(self) -> None:
        for program in self.programs:
            program.kill()
