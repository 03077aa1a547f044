"""The interface of every store that kvstore is compared with: `Peer`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from bench.common.results import Measurement


class Peer(Protocol):
    """Used from one thread. Call `start` first, then `measure` any number of times, then `stop`, even if
    `start` fails."""

    def start(self, scratch: Path) -> None:
        """Start the store, empty, with its data in `scratch`. Raises BenchError."""

    def measure(self, everything: bool) -> Iterator[Measurement]:
        """Load the store. Measure everything, or only what the README needs. Raises BenchError."""

    def stop(self) -> None: ...


class Durations:
    """The length of every load, the number of keys and of generator processes; the same for all systems of a run."""

    __slots__ = ("generators", "keys", "warmup_s", "window_s")

    def __init__(self, keys: int, warmup_s: float, window_s: float, generators: int = 1) -> None:
        self.generators = generators
        self.keys = keys
        self.warmup_s = warmup_s
        self.window_s = window_s
