"""Maps a seed to a case: which file is damaged, how, when, and on how many nodes."""

from __future__ import annotations

import os
import re
from itertools import product
from pathlib import Path
from random import Random
from typing import NamedTuple

# Building a template fails if a data directory contains a file that none of these patterns matches.
FILES = {
    "table": "state/state-*/*.sst",
    "manifest": "state/state-*/MANIFEST-*",
    "log": "wal/*.wal",
    "meta": "META",
    "key": "KEY",
    "members": "MEMBERS",
    "lock": "LOCK",
    "current": "state/CURRENT",
    "rocksdb-current": "state/state-*/CURRENT",
    "rocksdb-options": "state/state-*/OPTIONS-*",
    "rocksdb-config": "state/state-*/*.json",
    "rocksdb-identity": "state/state-*/IDENTITY",
    "rocksdb-wal": "state/state-*/*.log",
    "rocksdb-lock-or-info": "state/state-*/LO[CG]*",
}
FAULTS = ("header-flip", "random-flip", "truncation", "deletion", "read-errors")
SCOPES = ((1, 1), (1, 3), (2, 3), (3, 3))  # (damaged nodes, all nodes)
# Tables, manifests and log segments are damaged four times as often as other files.
COMBINATIONS = list(product([*FILES, *["table", "manifest", "log"] * 3], FAULTS, SCOPES))
Random(0).shuffle(COMBINATIONS)


class Case(NamedTuple):
    seed: int
    file: str
    fault: str
    victims: int
    nodes: int
    while_running: bool
    killed: bool  # whether nodes are stopped with SIGKILL instead of SIGTERM

    @classmethod
    def from_seed(cls, seed: int) -> Case:
        """Return the case for a seed. Consecutive seeds cycle through all `COMBINATIONS`."""
        file, fault, scope = COMBINATIONS[seed % len(COMBINATIONS)]
        rng = Random(f"case {seed}")
        return cls(seed, file, fault, *scope, while_running=rng.random() < 0.4, killed=rng.random() < 0.5)

    def __str__(self) -> str:
        stop = "a kill" if self.killed else "a clean stop"
        when = f"running, then {stop}" if self.while_running else f"after {stop}"
        return f"seed {self.seed}: {self.fault} of {self.file} on {self.victims} of {self.nodes}, {when}"


def damage(case: Case, directory: Path, rng: Random) -> tuple[Path, str]:
    """Damage one file of a data directory in place. Return its path and a description."""
    paths = sorted(directory.glob(FILES[case.file]))
    # Pick by fraction, so that a replay hits nearly the same place even if its files differ slightly.
    path = paths[int(rng.random() * len(paths))]
    fraction = rng.random()
    if case.fault == "deletion":
        path.unlink()
        return path, "deleted"
    content = path.read_bytes() or b"\0"  # a flip adds a stray byte to an empty file
    headers = _headers(case.file, content)
    header = headers[int(fraction * len(headers))]
    offset = int(fraction * len(content.rstrip(b"\0")))
    if case.fault == "truncation":
        size = rng.choice((0, header.start, offset, len(content) - 1))
        os.truncate(path, size)
        return path, f"truncated from {len(content)} to {size} bytes"
    if case.fault == "header-flip":
        offset = min(rng.choice(header), len(content) - 1)
    bit = rng.randrange(8)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([content[offset] ^ 1 << bit]), offset)
    return path, f"bit {bit} flipped at offset {offset} of {len(content)}"


def _headers(file: str, content: bytes) -> list[range]:
    """Return the byte ranges of a file's headers, and separately those of their length fields."""
    headers = [range(8)]
    size = len(content)
    if file == "table":  # the footer, the metaindex, and the index and properties
        headers += [range(max(0, size - length), size + 1) for length in (53, 200, 1500)]
    elif file == "log":
        headers += [range(12, 16), range(60)] * 4
        for record in re.finditer(rb"\xd7\x1e[\x01-\x06]\x00", content):
            headers += [range(record.start(), record.start() + 36), range(record.end(), record.end() + 4)]
    elif file == "manifest":  # a record starts with a checksum (4 bytes), a length (2) and a type (1)
        start = 0
        while start + 7 <= size:
            headers += [range(start, start + 7), range(start + 4, start + 6)]
            start += 7 + int.from_bytes(content[start + 4 : start + 6], "little")
    return headers
