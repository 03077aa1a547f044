"""A program for each library, written as its users write it, with the library's default settings.

Its environment has:

    ROLE      `worker`: run jobs until SIGTERM. `producer`: add jobs, one command for each, and end.
    PORT      of the server on 127.0.0.1
    JOURNAL   a file to which all programs of a run append lines: see `../journal.py`
    JOBS      for a producer: a file with a line `NUMBER DELAY_S` for each job
    SENDERS   for a producer: how many jobs it adds at the same time

This module has what the two programs in Python share.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path


@cache
def _journal() -> int:
    return os.open(os.environ["JOURNAL"], os.O_WRONLY | os.O_APPEND)


def note(event: str, about: object = "") -> None:
    """Append a line to the journal. It is one write, so the lines of several processes do not mix."""
    text = str(about).replace("\n", " ")
    os.write(_journal(), f"{event} {text}\n".encode())


def job(number: int) -> int:
    note("ran", number)
    return number


def produce(add: Callable[[int, int], object]) -> None:
    """Call `add(number, delay_s)` for each job. Raises what `add` raises."""

    def send(line: str) -> None:
        number, delay_s = map(int, line.split())
        add(number, delay_s)
        note("added", number)

    with ThreadPoolExecutor(int(os.environ["SENDERS"])) as senders:
        list(senders.map(send, Path(os.environ["JOBS"]).read_text().splitlines()))
