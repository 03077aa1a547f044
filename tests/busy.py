"""Runs a command while other processes take most of the machine: `python -m tests.busy make test`.

Such a load finds tests that pass only on a fast and quiet machine. It consists of many processes that compute,
because the kernel shares the processors evenly among processes. Two of them would leave half of the machine to
the tests. Each process computes until it has used the time that is due, and rests until more is due.

Other programs on the machine count as a part of the load. So you can go on working during the hour that a run takes.
The last line says how much of the machine was really taken from the command.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

# Three quarters of every processor.
SHARE = 0.75
# On two processors, two or three tests run at a time. Beside them, six load processes per processor
# really get three quarters.
PROCESSES_PER_CORE = 6
# Duration of one turn of computing in seconds. Shorter than anything that a test waits for.
TURN_S = 0.005
# How often the other programs are measured. The kernel counts in steps of 10 ms, so a shorter time would be inexact.
MEASURE_EVERY_S = 1.0
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def compute(share: ctypes.c_double, parent: int) -> None:
    """Take `share` of one processor until `parent` is gone. The parent may change `share` at any time."""
    os.setsid()  # the kernel may share processors between sessions first
    due_s, before = 0.0, time.monotonic()
    while os.getppid() == parent:
        now = time.monotonic()
        due_s, before = due_s + (now - before) * share.value, now
        if due_s <= time.process_time():
            time.sleep(TURN_S)
            continue
        turn_ends = time.process_time() + TURN_S
        while time.process_time() < turn_ends:
            pass


def used_by_others_s(*roots: int) -> list[float]:
    """Return, for each of these processes, the processor seconds of all programs but that one and its descendants.

    Programs that have ended are included. The threads of the kernel are not: they also work for the tests.
    """
    ticks: dict[int, int] = {}
    children: dict[int, list[int]] = defaultdict(list)
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue  # it has just ended, and its time is added to its parent's
        ticks[int(folder.name)] = sum(map(int, fields[11:15]))
        children[int(fields[1])].append(int(folder.name))

    def with_descendants(pid: int, but: int) -> int:
        return 0 if pid == but else ticks.get(pid, 0) + sum(with_descendants(child, but) for child in children[pid])

    return [with_descendants(1, root) / _TICKS_PER_S for root in roots]


def main(command: list[str]) -> int:
    """Run `command` under load and return its exit code."""
    if not command:
        print("usage: python -m tests.busy COMMAND [ARGUMENT ...]", file=sys.stderr)
        return 2
    cores = os.cpu_count() or 1
    context = multiprocessing.get_context("fork")
    share = context.RawValue(ctypes.c_double, SHARE / PROCESSES_PER_CORE)
    for _ in range(cores * PROCESSES_PER_CORE):
        context.Process(target=compute, args=(share, os.getpid()), daemon=True).start()
    with subprocess.Popen(command) as process:
        began = time.monotonic()
        others_s, taken_before_s = used_by_others_s(os.getpid(), process.pid)
        measured, taken_s = time.monotonic(), taken_before_s
        while not _ends_within(process, MEASURE_EVERY_S):
            before, others_before_s = measured, others_s
            measured, (others_s, taken_s) = time.monotonic(), used_by_others_s(os.getpid(), process.pid)
            share_of_others = max(0.0, others_s - others_before_s) / (measured - before) / cores
            share.value = max(0.0, SHARE - share_of_others) / PROCESSES_PER_CORE
    taken = (taken_s - taken_before_s) / (measured - began) / cores
    print(f"During {(measured - began) / 60:.1f} minutes, other work took {taken:.0%} of the machine")
    return process.returncode


def _ends_within(process: subprocess.Popen[bytes], seconds: float) -> bool:
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
