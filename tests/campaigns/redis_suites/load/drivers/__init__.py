"""One driver program per library, using the library's default settings. Drivers read these environment variables:

    ROLE      `worker` runs jobs until SIGTERM; `producer` enqueues jobs one by one and exits
    PORT      the server's port on 127.0.0.1
    JOURNAL   the file that all drivers in a run append to (see `../journal.py`)
    JOBS      producers only: a file with one `NUMBER DELAY_S` line per job
    SENDERS   producers only: the number of jobs to enqueue concurrently

This module contains the helpers shared by the Python drivers.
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


def record(event: str, detail: object = "") -> None:
    """Append a line to the journal in a single write, so that lines from different processes do not interleave."""
    text = str(detail).replace("\n", " ")
    os.write(_journal(), f"{event} {text}\n".encode())


def job(number: int) -> int:
    record("ran", number)
    return number


def produce(add: Callable[[int, int], object]) -> None:
    """Call `add(number, delay_s)` for each job, propagating any exception."""

    def send(line: str) -> None:
        number, delay_s = map(int, line.split())
        add(number, delay_s)
        record("added", number)

    with ThreadPoolExecutor(int(os.environ["SENDERS"])) as senders:
        list(senders.map(send, Path(os.environ["JOBS"]).read_text().splitlines()))
