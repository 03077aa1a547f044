"""A queue whose jobs are all done, once each. Kill workers, restart them, stop the store: it goes on by itself.

    kvstore dev --nodes 3 --data-dir data      # in a terminal of its own; it prints a line to paste into the others
    python examples/worker.py work             # in as many terminals as you like
    python examples/worker.py add 360 600851475143
    python examples/worker.py show

A job is a number, and its result is the list of its prime factors. `add 0` makes a dead letter.
"""

from __future__ import annotations

import signal
import sys
from contextlib import suppress

import kvstore


def factorize(txn: kvstore.SyncTransaction, job: kvstore.TypedJob[int]) -> None:
    """Do one job. The writes of `txn` are committed together with the job's deletion, so each job is counted once."""
    if job.value < 2:
        raise kvstore.Park("too_small", "Only numbers from 2 on have prime factors")
    txn.put(("factors", job.value), " * ".join(map(str, factors(job.value))))
    txn.add("numbers done", 1)


def factors(number: int) -> list[int]:
    """Return the prime factors of a number, smallest first."""
    found, factor = [], 2
    while factor * factor <= number:
        while number % factor == 0:
            found.append(factor)
            number //= factor
        factor += 1
    return [*found, number] if number > 1 else found


def main(command: str = "show", *arguments: str) -> None:
    with kvstore.connect_sync() as kv:
        numbers = kv.queue("numbers", int)
        if command == "work":
            numbers.work(factorize, stop_s=2)  # after Ctrl-C or `kill`, running jobs get this long
        elif command == "add":
            for number in arguments:
                numbers.put(int(number))
        elif command == "show":
            for record in kv.scan(prefix=("factors",)):
                print(record.parts[1], "=", record.text)
            for letter in numbers.dead_letters():
                print(letter.value, "has failed:", letter.detail)
            done, counts = kv.get("numbers done"), numbers.counts()
            print(done.text if done else 0, "done,", counts.due + counts.delayed, "to do")
        else:
            sys.exit(__doc__)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, so that the exit code is 0
    with suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
