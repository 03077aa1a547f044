"""Runs simulations on all cores, with one process per core. A lost run becomes a finding with its seed.

Processes are forked, so they import everything only once, and a run shares nothing with others. A run is lost if it
raises, if its process dies (a crash in native code, or out of memory), or if it does not end. Then it is reported as an
`Outcome` whose `rule` names the reason, with the Python stack if possible. A new process takes the place of a dead one.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import multiprocessing
import os
import resource
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Generator, Iterable
from multiprocessing.connection import Connection, wait
from typing import IO

from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome

Run = Callable[[Options], Outcome]

# Rules of outcomes that are not violations found by `run`.
RAISED, DIED, HANGS = "the simulation raised", "the process died", "the process hangs"
# With three nodes, a virtual second takes a twentieth of a real one, and a run without events takes no time. A run that
# needs fifty times as long hangs, even on a busy machine.
BOUND_PER_VIRTUAL_S = 2.5
BOUND_MIN_S = 60.0
# After `duration_s` come healing and the last checks. They take at most about this much virtual time.
AFTERMATH_S = 60.0
# `tick` is called at this interval while nothing happens.
TICK_S = 0.25
# A run needs about 100 MB. A run that needs this much would grow without end, and must not harm the machine.
MEMORY_MAX_BYTES = 8 << 30


def bound_s(options: Options) -> float:
    """Return the time limit of a run in real seconds."""
    return max(BOUND_MIN_S, BOUND_PER_VIRTUAL_S * (options.duration_s + AFTERMATH_S))


def outcomes(
    run: Run,
    todo: Iterable[Options],
    workers: int,
    *,
    bound: Callable[[Options], float] = bound_s,
    tick: Callable[[], None] = lambda: None,
) -> Generator[Outcome, None, None]:
    """Yield the outcome of each run as it ends. Closing the generator ends the processes."""
    waiting = iter(todo)
    pool: list[_Worker] = []
    try:
        for options in waiting:
            pool.append(_Worker(run, pool, bound))
            pool[-1].give(options)
            if len(pool) == workers:
                break
        while pool:
            wait([worker.pipe for worker in pool], TICK_S)
            tick()
            for place, worker in enumerate(list(pool)):
                outcome = worker.look()
                if outcome is None:
                    continue
                options_next = next(waiting, None)
                if options_next is None:
                    pool.remove(worker)
                    worker.end()
                else:
                    if worker.is_lost:
                        worker.end()
                        worker = pool[place] = _Worker(run, pool, bound)
                    worker.give(options_next)
                yield outcome
    finally:
        for worker in pool:
            worker.end()


class _Worker:
    """One worker process, as its parent sees it."""

    def __init__(self, run: Run, others: Iterable[_Worker], bound: Callable[[Options], float]) -> None:
        context = multiprocessing.get_context("fork")
        self.pipe, theirs = context.Pipe()
        self.is_lost = False
        self._bound = bound
        self._options: Options | None = None
        self._ends_at_s = 0.0
        self._traces: IO[str] = tempfile.TemporaryFile("w+")  # noqa: SIM115  (closed in `end`)
        ours = [other.pipe for other in others] + [self.pipe]
        self._process = context.Process(target=_work, args=(run, theirs, ours, self._traces), daemon=True)
        self._process.start()
        theirs.close()

    def give(self, options: Options) -> None:
        self._options = options
        self._ends_at_s = time.monotonic() + self._bound(options)
        with contextlib.suppress(BrokenPipeError):  # the worker has died already; `look` will notice
            self.pipe.send(options)

    def look(self) -> Outcome | None:
        """Return the outcome of the run if it has ended or is lost, otherwise None."""
        options = self._options
        assert options is not None
        try:
            if self.pipe.poll():
                outcome: Outcome = self.pipe.recv()
                return outcome
        except (EOFError, ConnectionResetError):
            self._process.join(10.0)
            how = _how(self._process.exitcode)
            return self._lost(options, DIED, f"while running seed {options.seed}, {options.nodes} nodes: {how}")
        if time.monotonic() > self._ends_at_s:
            return self._hangs(options)
        return None

    def _hangs(self, options: Options) -> Outcome:
        pid = self._process.pid
        assert pid is not None
        # Ask the process for its stack. If it does not respond within a second, it hangs in native code.
        os.kill(pid, signal.SIGUSR1)
        self._process.join(1.0)
        message = f"seed {options.seed}, {options.nodes} nodes: not done within {self._bound(options):.0f} real seconds"
        return self._lost(options, HANGS, message)

    def _lost(self, options: Options, rule: str, message: str) -> Outcome:
        self.is_lost = True
        self._traces.seek(0)
        stack = self._traces.read().strip()
        return Outcome(options=options, counts=Counts(runs=1), rule=rule, violation=message, story=stack)

    def end(self) -> None:
        """Kill the process. It holds nothing that could be lost."""
        self.pipe.close()
        self._process.kill()
        self._process.join()
        self._process.close()
        self._traces.close()


def _how(exitcode: int | None) -> str:
    if exitcode is not None and exitcode < 0:
        return f"killed by {signal.Signals(-exitcode).name}"
    return f"exit code {exitcode}"


# --- in the worker process --------------------------------------------------------------------------------------------


def _work(run: Run, pipe: Connection, ours: list[Connection], traces: IO[str]) -> None:
    for end in ours:
        end.close()  # otherwise a worker would never notice that its parent has gone
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C, and ends the workers
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    faulthandler.enable(traces)
    faulthandler.register(signal.SIGUSR1, traces)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))
    gc.freeze()  # imported objects stay for good, so the collector need not look at them
    # a run makes little garbage before its end: this saves a tenth of the time, and needs no more memory
    gc.set_threshold(50_000, 20, 50)
    while True:
        try:
            options: Options = pipe.recv()
        except EOFError:
            return
        pipe.send(_outcome(run, options))
        gc.collect()


def _outcome(run: Run, options: Options) -> Outcome:
    began_s = time.process_time()
    try:
        outcome = run(options)
        outcome.cpu_s = time.process_time() - began_s
        return outcome
    except Exception as error:
        return Outcome(
            options=options,
            counts=Counts(runs=1),
            rule=RAISED,
            violation=f"{type(error).__name__}: {error}",
            story=traceback.format_exc(),
        )
