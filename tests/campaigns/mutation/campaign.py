"""One run: measures which lines the tests reach, draws faults, tries them, and saves each verdict at once."""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Iterable, Iterator
from pathlib import Path

import hypothesis
import msgspec
import pytest
from msgspec import Struct

from tests.campaigns.mutation.mutants import Mutant, read_mutants
from tests.campaigns.mutation.reach import Chosen, Measured, Reach, Reached
from tests.campaigns.mutation.report import Display
from tests.campaigns.mutation.session import Result, Session, Trial, Verdict

# Most faults are noticed by the first test. For the others, tests run for at most this many seconds.
BUDGET_S = 20.0
# A test hangs if it takes this many times its usual CPU time, and these seconds more. Usually it waits for a task
# that the fault has ended. The machine may also be busy.
_NO_END_FACTOR, _NO_END_MIN_S = 20.0, 20.0
# Time limit for the tests of one file, with a tracer and on a busy machine.
_MEASURING_S = 1800.0


class Plan(Struct, frozen=True):
    """The options of a run. `folder` keeps data for later runs: verdicts, faults, and which lines the tests reach."""

    modules: tuple[str, ...]
    files: tuple[str, ...]  # files of tests
    folder: Path
    count: int = 0  # 0: all
    seed: int = 1
    jobs: int = 1
    module: str = ""  # a part of the module's path
    function: str = ""  # a part of the function's name
    again: bool = False  # only the faults that survived the last run


def run(plan: Plan, root: Path, display: Display) -> tuple[list[Result], bool]:
    """Run the whole campaign on the tree in `root`, which must be the working directory. Returns the verdicts, and
    whether the campaign was completed. (Ctrl-C ends it early.)"""
    campaign = _Campaign(plan, root, display)
    options = ["-qq", "-s", "-p", "no:cacheprovider", "-p", "no:xdist", "-W", "ignore::pytest.PytestWarning"]
    code = pytest.main([*options, *plan.files], plugins=[campaign])
    if campaign.error is not None:
        raise campaign.error
    if code != 0:
        raise RuntimeError(f"pytest ended with {code} before any fault was tried")
    return campaign.results, not campaign.is_interrupted


class _Campaign:
    """A pytest plugin that tries faults instead of running the tests."""

    def __init__(self, plan: Plan, root: Path, display: Display) -> None:
        self.results: list[Result] = []
        self.error: Exception | None = None
        self.is_interrupted = False
        self._plan = plan
        self._root = root
        self._display = display

    def pytest_configure(self) -> None:
        # A fault only has to fail a test. So do not search for the smallest example, and always use the same examples,
        # so that a verdict can be repeated.
        phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
        hypothesis.settings.register_profile("mutation", database=None, derandomize=True, phases=phases)
        hypothesis.settings.load_profile("mutation")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """In a process that tries a fault: write the reason of a failure to the log."""
        if report.failed:
            print(f"\n{report.nodeid}\n{report.longreprtext}")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        try:
            self._run(Session(session.items, self._root, self._plan.folder))
        except KeyboardInterrupt:
            self.is_interrupted = True
        except Exception as error:
            self.error = error
        return True

    def _run(self, session: Session) -> None:
        plan = self._plan
        kept = _Kept(plan.folder / f"verdicts-{self._hash(session.files)}.jsonl")
        reach = Reach(self._reached(session))
        modules = tuple(module for module in plan.modules if plan.module in module)
        faults = read_mutants(self._root, modules, plan.folder / "faults")
        faults = [fault for fault in faults if plan.function in fault.function]
        drawn = heapq.nsmallest(plan.count or len(faults), faults, key=lambda one: one.rank(plan.seed))
        if plan.again:
            before = _survivors(plan.folder, kept)
            drawn = [fault for fault in faults if fault.key in before]
        self._display.begin(len(drawn), len(faults))
        for result in self._results(session, drawn, reach, kept):
            self.results.append(result)
            self._display.result(result)

    def _results(self, session: Session, drawn: Iterable[Mutant], reach: Reach, kept: _Kept) -> Iterator[Result]:
        waiting: list[Mutant] = []
        for fault in drawn:
            known = kept.results.get(fault.key)
            if known is not None:
                yield known
            else:
                waiting.append(fault)
        chosen = {fault.key: reach.choose(fault, BUDGET_S) for fault in waiting}
        for fault in waiting:
            if not chosen[fault.key].tests:
                yield kept.add(Result(fault, Verdict.UNREACHED, 0.0))
        trials = (_trial(fault, chosen[fault.key]) for fault in waiting if chosen[fault.key].tests)
        for trial, verdict, seconds in session.try_all(trials, self._plan.jobs):
            choice = chosen[trial.mutant.key]
            yield kept.add(Result(trial.mutant, verdict, round(seconds, 2), len(choice.tests), choice.left_out))

    def _hash(self, files: Iterable[str]) -> str:
        """Return a hash of these files. Verdicts are valid for one state of the tests and the product."""
        state = hashlib.blake2b(digest_size=8)
        packages = {module.partition("/")[0] for module in self._plan.modules}
        sources = [path for package in packages for path in (self._root / package).rglob("*.py")]
        for path in sorted([*(self._root / name for name in files), *sources]):
            state.update(path.read_bytes())
        return state.hexdigest()

    def _reached(self, session: Session) -> dict[str, Reached]:
        """Return the lines that each test reaches. They are measured once for each state of a test file. Lines that
        have moved since then are found again."""
        kept = Measured(self._plan.folder / "reach", self._root, self._plan.modules)
        reached: dict[str, Reached] = {}
        for number, (file, tests) in enumerate(session.files.items(), 1):
            found = kept.read(file)
            if found is None:
                self._display.measures(file, number, len(session.files))
                found = session.reach(tests, self._plan.modules, _MEASURING_S)
                kept.write(file, found)
            reached |= found
        return reached


def _trial(fault: Mutant, chosen: Chosen) -> Trial:
    return Trial(fault, {test: _NO_END_MIN_S + _NO_END_FACTOR * took_s for test, took_s in chosen.tests.items()})


def _survivors(folder: Path, kept: _Kept) -> set[str]:
    """Return the keys of the faults that survived the previous run."""
    files = sorted((path for path in folder.glob("verdicts-*.jsonl")), key=lambda path: path.stat().st_mtime)
    results = _Kept(files[-1]).results if files else kept.results
    return {key for key, result in results.items() if result.verdict in (Verdict.SURVIVED, Verdict.UNREACHED)}


class _Kept:
    """The verdicts so far, in a file. So an interrupted run can be continued."""

    def __init__(self, file: Path) -> None:
        self.results: dict[str, Result] = {}
        if file.exists():
            for line in file.read_bytes().splitlines():
                result = msgspec.json.decode(line, type=Result)
                self.results[result.mutant.key] = result
        self._file = file

    def add(self, result: Result) -> Result:
        self.results[result.mutant.key] = result
        with self._file.open("ab") as file:
            file.write(msgspec.json.encode(result) + b"\n")
        return result
