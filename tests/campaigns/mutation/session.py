"""A pytest session that collects the tests only once. For each fault it forks a process, and replaces the code of one
function there. So nothing is imported again, and no file is changed."""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType

import coverage
import msgspec
import pytest
from msgspec import Struct

from tests.campaigns.mutation.child import RAISED, Child, wait_for_one
from tests.campaigns.mutation.mutants import Mutant
from tests.campaigns.mutation.reach import Reached


class Verdict(StrEnum):
    CAUGHT = "caught"
    SURVIVED = "survived"
    TIMEOUT = "timeout"  # the tests do not end, which counts as noticed
    UNREACHED = "unreached"  # no test runs the line
    SAME = "same"  # the fault compiles to the same code


# Exit codes of a process that tries a fault. Any other code means that the process died, which counts as noticed.
_SAME, _NO_END = 3, 4
_VERDICTS = {0: Verdict.SURVIVED, 1: Verdict.CAUGHT, _SAME: Verdict.SAME, _NO_END: Verdict.TIMEOUT}


class Trial(Struct, frozen=True):
    """A fault, and the tests that may notice it, in their order, each with its time limit in seconds."""

    mutant: Mutant
    tests: dict[str, float]


class Result(Struct, frozen=True):
    """A fault with its verdict. `tests` is the number of tests that were chosen for it, `left_out` the number of
    others that run its line."""

    mutant: Mutant
    verdict: Verdict
    seconds: float
    tests: int = 0
    left_out: int = 0


class Session:
    """The collected tests. This process runs none of them. So it has only one thread, and can be forked."""

    def __init__(self, items: Iterable[pytest.Item], root: Path, logs: Path) -> None:
        """`root`: the folder with the modules. `logs`: a folder for the output of the processes."""
        self._items = {item.nodeid: item for item in items}
        self._root = root
        self._logs = logs

    @property
    def files(self) -> dict[str, list[str]]:
        """The ids of the tests, by file."""
        files: dict[str, list[str]] = {}
        for test in self._items:
            files.setdefault(test.partition("::")[0], []).append(test)
        return files

    # --- which lines a test reaches -----------------------------------------------------------------------------------

    def reach(self, tests: list[str], modules: Iterable[str], timeout_s: float) -> dict[str, Reached]:
        """Run tests without a fault, and record which lines each of them reaches. A failed test reaches nothing, so
        that it is never chosen. Raises `RuntimeError` if they do not end."""
        out, log = self._logs / "reach.json", self._logs / "reach.log"
        child = wait_for_one([Child(lambda: self._measure(tests, modules, out), timeout_s, log)])
        if child.code != 0:
            raise RuntimeError(
                f"the tests of this file fail together, or take longer than {timeout_s:.0f} s: see {log}"
            )
        return msgspec.json.decode(out.read_bytes(), type=dict[str, Reached])

    def _measure(self, tests: list[str], modules: Iterable[str], out: Path) -> int:
        paths = {str(self._root / module): module for module in modules}
        measured = coverage.Coverage(data_file=None, include=list(paths), config_file=False)
        measured.set_option("run:disable_warnings", ["no-data-collected"])  # some tests reach none of the modules
        reached, failed = {}, set()
        measured.start()
        for item, following in self._in_turn(tests):
            measured.switch_context(item.nodeid)
            begun = time.process_time()
            if not _passes(item, following):
                failed.add(item.nodeid)
                item.session.testsfailed = 0
            reached[item.nodeid] = Reached(round(time.process_time() - begun, 3), {})
        measured.stop()
        data = measured.get_data()
        for path, module in paths.items():
            for line, contexts in data.contexts_by_lineno(path).items():
                for test in {*filter(None, contexts)} - failed:
                    reached[test].lines.setdefault(module, []).append(line)
        out.write_bytes(msgspec.json.encode(reached))
        return 0

    # --- faults -------------------------------------------------------------------------------------------------------

    def try_all(self, trials: Iterator[Trial], jobs: int) -> Iterator[tuple[Trial, Verdict, float]]:
        """Try faults, `jobs` at a time. Yields each result with its duration in seconds."""
        running: dict[Child, tuple[Trial, int]] = {}
        places = set(range(jobs))
        try:
            while True:
                while places and (trial := next(trials, None)) is not None:
                    place = places.pop()
                    log, timeout_s = self._logs / f"trial-{place}.log", sum(trial.tests.values())
                    child = Child(partial(self._judge, trial), timeout_s, log)
                    running[child] = trial, place
                if not running:
                    return
                child = wait_for_one(list(running))
                trial, place = running.pop(child)
                places.add(place)
                if child.code == RAISED:
                    raise RuntimeError(f"{trial.mutant.function} cannot be tried: see {self._logs}/trial-{place}.log")
                yield trial, _verdict(child), child.seconds
        finally:
            for child in running:
                child.end()

    def _judge(self, trial: Trial) -> int:
        if not exchange(trial.mutant, self._root):
            return _SAME
        for item, following in self._in_turn(trial.tests):
            no_end = threading.Timer(trial.tests[item.nodeid], os._exit, (_NO_END,))
            no_end.start()
            if not _passes(item, following):
                return 1
            no_end.cancel()
        return 0

    def _in_turn(self, tests: Iterable[str]) -> Iterator[tuple[pytest.Item, pytest.Item | None]]:
        items = [self._items[test] for test in tests]
        return zip(items, [*items[1:], None], strict=True)


def _verdict(child: Child) -> Verdict:
    if child.code is None and child.is_over:
        return Verdict.TIMEOUT
    return Verdict.CAUGHT if child.code is None else _VERDICTS.get(child.code, Verdict.CAUGHT)


def _passes(item: pytest.Item, following: pytest.Item | None) -> bool:
    item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
    return item.session.testsfailed == 0


# --- replacing the code -----------------------------------------------------------------------------------------------


def exchange(mutant: Mutant, root: Path) -> bool:
    """Give the function its code with the fault. Returns False if that is the same code."""
    path = root / mutant.module
    source = path.read_text()
    old, new = (
        _code_of(mutant, compile(text, str(path), "exec", dont_inherit=True))
        for text in (source, mutant.applied(source))
    )
    if old == new:
        return False
    gc.unfreeze()  # tests/conftest.py has frozen all that was imported, which hides it from the next line
    functions = [found for found in gc.get_objects() if type(found) is FunctionType and _is_of(found, old)]
    if not functions:
        raise RuntimeError(f"this process has no function {mutant.function} of {path}")
    for function in functions:
        function.__code__ = new
    return True


def _is_of(function: FunctionType, code: CodeType) -> bool:
    return function.__code__.co_filename == code.co_filename and function.__code__ == code


def _code_of(mutant: Mutant, code: CodeType) -> CodeType:
    """Find the code of the mutant's function in the module's code. A property may have several
    functions of one name."""
    named = [inner for inner in _inside(code) if inner.co_qualname == mutant.function]
    return max((inner for inner in named if inner.co_firstlineno <= mutant.first), key=lambda one: one.co_firstlineno)


def _inside(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _inside(constant)
