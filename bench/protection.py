"""`python -m bench tls` and `python -m bench access`: the price of encryption, and of access keys.

Nodes with and without the protection run side by side, and are measured in turn.
"""

from __future__ import annotations

import argparse
import contextlib
import tempfile
from pathlib import Path
from statistics import median

from msgspec import Struct
from rich.console import Console

from bench import load, workloads
from bench.cluster import Cluster, files_of, make_certificates
from bench.load import Load, Point
from bench.workloads import Kind
from kvstore.protocol.model import ANYBODY, SetAccess
from kvstore.protocol.secret import hash_of


class Protection(Struct, frozen=True):
    """With it, puts reach at least `share_min` of the rate without it. That is promised."""

    name: str
    share_min: float


TLS, ACCESS_KEYS = Protection("TLS", 0.6), Protection("access keys", 0.97)
PUTS = Point(kind=Kind.PUT, connections=256)
_KEYS = 2000
_SECRET = "secret-of-the-generators-of-the-load"
# The generators have a key with a few rights, as a program should. The other connections go on without one.
_KEYS_OF_CLIENTS = (
    SetAccess(ANYBODY, True, admin=True),
    SetAccess("bench", True, (b"bench/", b"user/"), (b"bench/", b"log/"), secret=hash_of(_SECRET)),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=12, help="how often both are measured (default: %(default)s)")
    parser.add_argument("--window", type=float, default=2.0, help="seconds for each figure (default: %(default)s)")


def run(protection: Protection, rounds: int, window_s: float, console: Console) -> int:
    """Measure and print. Return 1 if the protection costs too much, otherwise 0. Raises BenchError.

    The speed of a machine changes from minute to minute. So both clusters run all the time, and the two measurements of
    a round follow each other at once. The result is the median of the rounds.
    """
    with contextlib.ExitStack() as ends:
        scratch = Path(ends.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-bench-")))
        certificates = scratch / "certs"
        certificates.mkdir()
        make_certificates(certificates)
        systems = [
            _System(f"without {protection.name}", scratch / "plain", None, certificates, window_s),
            _System(f"with {protection.name}", scratch / "protected", protection, certificates, window_s),
        ]
        for system in systems:
            ends.callback(system.cluster.stop)
            system.start()
        shares = []
        for turn in range(rounds):
            # Each of them is first in every second round.
            rates = {system.name: system.measure(turn) for system in systems[:: -1 if turn % 2 else 1]}
            shares.append(rates[systems[1].name] / rates[systems[0].name])
            texts = [f"{system.name} {rates[system.name]:,.0f} puts/s" for system in systems]
            console.print(f"round {turn + 1}: {', '.join(texts)}", highlight=False, style="dim")
    share = median(shares)
    console.print(
        f"with {protection.name}: {share:.0%} of the rate without; at least {protection.share_min:.0%} are promised",
        highlight=False,
    )
    return int(share < protection.share_min)


class _System:
    """Three nodes, and the load for them."""

    def __init__(self, name: str, scratch: Path, used: Protection | None, certificates: Path, window_s: float) -> None:
        scratch.mkdir()
        encrypted = certificates if used is TLS else None
        self.name = name
        self.cluster = Cluster([], encrypted)
        self._has_access_keys = used is ACCESS_KEYS
        self._load = Load(
            keys=_KEYS,
            warmup_s=0.5,
            window_s=window_s,
            generators=1,
            scratch=scratch,
            certificates=files_of(encrypted),
            secret=_SECRET if used is ACCESS_KEYS else "",
        )

    def start(self) -> None:
        self.cluster.start(self._load.scratch)
        self.cluster.prepare(workloads.preparation(_KEYS))
        if self._has_access_keys:
            self.cluster.prepare(_KEYS_OF_CLIENTS)

    def measure(self, turn: int) -> float:
        """Return how many puts a second the nodes take."""
        measured = load.measure(self.name, self.cluster.leader, self.cluster.pids, PUTS, self._load, turn)
        self.cluster.check()
        return measured.per_second
