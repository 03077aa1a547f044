"""A queue whose jobs take effect exactly once, even if you kill workers or restart the store.

    kvstore dev --nodes 3 --data-dir data      # prints a line to paste into the other terminals
    python examples/worker.py work             # in as many terminals as you like
    python examples/worker.py add 360 600851475143
    python examples/worker.py show

Each job computes the prime factors of a number. `add 0` produces a dead letter.
"""

from __future__ import annotations

import signal
import sys
from contextlib import suppress

import kvstore


def factorize(txn: kvstore.SyncTransaction, job: kvstore.TypedJob[int]) -> None:
    """Process one job. The writes in `txn` commit atomically with the job's deletion, so each job is counted once."""
    if job.value < 2:
        raise kvstore.Park("too_small", "The number must be at least 2")
    txn.put(("factors", job.value), " * ".join(map(str, factors(job.value))))
    txn.add("numbers done", 1)


def factors(number: int) -> list[int]:
    """Return the prime factors of a number, smallest first."""
    primes = []
    factor = 2
    while factor * factor <= number:
        while number % factor == 0:
            primes.append(factor)
            number //= factor
        factor += 1
    return [*primes, number] if number > 1 else primes


def main(command: str = "show", *arguments: str) -> None:
    with kvstore.connect_sync() as kv:
        numbers = kv.queue("numbers", int)
        if command == "work":
            numbers.work(factorize, stop_s=2)  # the grace period for running jobs after Ctrl-C or SIGTERM
        elif command == "add":
            for number in arguments:
                numbers.put(int(number))
        elif command == "show":
            for record in kv.scan(prefix=("factors",)):
                print(record.parts[1], "=", record.text)
            for letter in numbers.dead_letters():
                print(letter.value, "has failed:", letter.detail)
            done = kv.get("numbers done")
            counts = numbers.counts()
            print(done.text if done else 0, "done,", counts.due + counts.delayed, "to do")
        else:
            sys.exit(__doc__)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, so that the exit code is 0
    with suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
