"""A process pool for simulations that survives crashes and hangs.

Workers are forked, so modules are imported only once. If a run raises, hangs or kills its worker (through a native
crash or memory exhaustion), it is reported as an `Outcome` whose `rule` gives the reason, with a Python stack where
possible. Dead workers are replaced.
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

# Values of `Outcome.rule` for failures of the simulation itself.
RUN_RAISED = "the simulation raised"
WORKER_DIED = "the process died"
WORKER_HUNG = "the process hangs"
# Fifty times the real time that a virtual second normally takes with three nodes, to allow for a busy machine.
TIMEOUT_PER_VIRTUAL_S = 2.5
TIMEOUT_MIN_S = 60.0
# Approximate upper bound on the virtual time for healing and the final checks.
SETTLE_DURATION_S = 60.0
# Maximum interval between calls to `tick`.
TICK_INTERVAL_S = 0.25
# Protects the host from a runaway run. A normal one needs about 100 MB.
MEMORY_MAX_BYTES = 8 << 30


def default_timeout_s(options: Options) -> float:
    """Return the time limit of a run in real seconds."""
    return max(TIMEOUT_MIN_S, TIMEOUT_PER_VIRTUAL_S * (options.duration_s + SETTLE_DURATION_S))


def run_in_pool(
    run: Run,
    runs: Iterable[Options],
    worker_count: int,
    *,
    timeout_for: Callable[[Options], float] = default_timeout_s,
    tick: Callable[[], None] = lambda: None,
) -> Generator[Outcome, None, None]:
    """Yield outcomes in order of completion. Closing the generator kills the workers."""
    pending = iter(runs)
    pool: list[_Worker] = []
    try:
        for options in pending:
            pool.append(_Worker(run, pool, timeout_for))
            pool[-1].submit(options)
            if len(pool) == worker_count:
                break
        while pool:
            wait([worker.pipe for worker in pool], TICK_INTERVAL_S)
            tick()
            for index, worker in enumerate(list(pool)):
                outcome = worker.poll()
                if outcome is None:
                    continue
                next_options = next(pending, None)
                if next_options is None:
                    pool.remove(worker)
                    worker.kill()
                else:
                    if worker.is_dead:
                        worker.kill()
                        worker = pool[index] = _Worker(run, pool, timeout_for)
                    worker.submit(next_options)
                yield outcome
    finally:
        for worker in pool:
            worker.kill()


class _Worker:
    """The parent's handle on a worker process."""

    def __init__(self, run: Run, siblings: Iterable[_Worker], timeout_for: Callable[[Options], float]) -> None:
        context = multiprocessing.get_context("fork")
        self.pipe, child_pipe = context.Pipe()
        self.is_dead = False
        self._timeout_for = timeout_for
        self._options: Options | None = None
        self._deadline_s = 0.0
        self._traceback_file: IO[str] = tempfile.TemporaryFile("w+")  # noqa: SIM115  (closed in `kill`)
        parent_pipes = [sibling.pipe for sibling in siblings] + [self.pipe]
        self._process = context.Process(
            target=_worker_main, args=(run, child_pipe, parent_pipes, self._traceback_file), daemon=True
        )
        self._process.start()
        child_pipe.close()

    def submit(self, options: Options) -> None:
        self._options = options
        self._deadline_s = time.monotonic() + self._timeout_for(options)
        with contextlib.suppress(BrokenPipeError):  # the worker has died, which `poll` will report
            self.pipe.send(options)

    def poll(self) -> Outcome | None:
        """Return the outcome if the run has finished, crashed or timed out, or else None."""
        options = self._options
        assert options is not None
        try:
            if self.pipe.poll():
                outcome: Outcome = self.pipe.recv()
                return outcome
        except (EOFError, ConnectionResetError):
            self._process.join(10.0)
            status = _describe_exit(self._process.exitcode)
            return self._failure_outcome(
                options, WORKER_DIED, f"while running seed {options.seed}, {options.nodes} nodes: {status}"
            )
        if time.monotonic() > self._deadline_s:
            return self._report_hang(options)
        return None

    def _report_hang(self, options: Options) -> Outcome:
        pid = self._process.pid
        assert pid is not None
        # Ask the worker to dump its stack, and give it a second to do so.
        os.kill(pid, signal.SIGUSR1)
        self._process.join(1.0)
        message = (
            f"seed {options.seed}, {options.nodes} nodes: timed out after {self._timeout_for(options):.0f} real seconds"
        )
        return self._failure_outcome(options, WORKER_HUNG, message)

    def _failure_outcome(self, options: Options, rule: str, message: str) -> Outcome:
        self.is_dead = True
        self._traceback_file.seek(0)
        stack = self._traceback_file.read().strip()
        return Outcome(options=options, counts=Counts(runs=1), rule=rule, violation=message, story=stack)

    def kill(self) -> None:
        self.pipe.close()
        self._process.kill()
        self._process.join()
        self._process.close()
        self._traceback_file.close()


def _describe_exit(exitcode: int | None) -> str:
    if exitcode is not None and exitcode < 0:
        return f"killed by {signal.Signals(-exitcode).name}"
    return f"exit code {exitcode}"


# --- in the worker process --------------------------------------------------------------------------------------------


def _worker_main(run: Run, pipe: Connection, parent_pipes: list[Connection], traceback_file: IO[str]) -> None:
    for parent_pipe in parent_pipes:
        parent_pipe.close()  # otherwise a worker would not see EOF when its parent exits
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and kills the workers
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    faulthandler.enable(traceback_file)
    faulthandler.register(signal.SIGUSR1, traceback_file)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))
    gc.freeze()  # exclude imported objects from garbage collection
    # A run creates little garbage until it ends, so collecting less often saves 10 % at no cost in memory.
    gc.set_threshold(50_000, 20, 50)
    while True:
        try:
            options: Options = pipe.recv()
        except EOFError:
            return
        pipe.send(_run_safely(run, options))
        gc.collect()


def _run_safely(run: Run, options: Options) -> Outcome:
    started_at = time.process_time()
    try:
        outcome = run(options)
        outcome.cpu_s = time.process_time() - started_at
        return outcome
    except Exception as error:
        return Outcome(
            options=options,
            counts=Counts(runs=1),
            rule=RUN_RAISED,
            violation=f"{type(error).__name__}: {error}",
            story=traceback.format_exc(),
        )
