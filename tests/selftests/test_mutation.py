"""Tests the mutation tool on a tiny shop, and the list of accepted faults against the present code."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import msgspec
import pytest

from tests.campaigns.mutation.accepted import FILE, Accepted, read_accepted
from tests.campaigns.mutation.mutants import Mutant, mutants_of
from tests.campaigns.mutation.reach import Measured, Reach, Reached
from tests.campaigns.mutation.scope import MODULES, NOT_AMONG_THEM, files_of_tests
from tests.campaigns.mutation.session import Result, Verdict

ROOT = Path(__file__).parents[2]
TILL = textwrap.dedent(
    '''
    LIMIT = 3


    class Till:
        def __init__(self) -> None:
            self.cents = 0

        def take(self, cents: int) -> None:
            """Raises ValueError."""
            if cents <= 0:
                raise ValueError("that is nothing")
            self.cents += cents

        @property
        def is_full(self) -> bool:
            return self.cents > LIMIT

        async def close(self) -> int:
            cents, self.cents = self.cents, 0
            return cents
    '''
)
TESTS = textwrap.dedent(
    """
    import pytest

    from shop.till import Till


    async def test_a_till() -> None:
        till = Till()
        till.take(2)
        assert not till.is_full
        till.take(2)
        assert till.is_full
        assert await till.close() == 4


    def test_nothing_is_refused() -> None:
        with pytest.raises(ValueError):
            Till().take(-1)
    """
)
RUN = """
import sys
from pathlib import Path
import msgspec
from rich.console import Console
from tests.campaigns.mutation.campaign import Plan, run
from tests.campaigns.mutation.report import Display, print_sums

console = Console(width=200)
plan = Plan(("shop/till.py",), ("test_till.py",), Path("kept"), jobs=2)
results, is_whole = run(plan, Path.cwd(), Display(console, {}))
assert is_whole
print_sums(console, results, {})
Path("results.json").write_bytes(msgspec.json.encode(results))
"""


def test_faults_change_code_but_not_texts_or_imports() -> None:
    mutants = mutants_of("shop/till.py", TILL)
    changes = {(mutant.function, mutant.was, mutant.becomes) for mutant in mutants}
    assert ("Till.take", "if cents <= 0:", "if cents < 0:") in changes
    assert ("Till.take", "self.cents += cents", "self.cents -= cents") in changes
    assert ("Till.is_full", "return self.cents > LIMIT", "return self.cents >= LIMIT") in changes
    assert not any("nothing" in was for _, was, _ in changes), "words that people read"
    assert not any("LIMIT = " in was for _, was, _ in changes), "what runs when the module is imported"
    for mutant in mutants:
        compile(mutant.applied(TILL), mutant.module, "exec")
    assert len({mutant.key for mutant in mutants}) == len(mutants)


def test_a_fault_keeps_its_name_and_rank_when_other_lines_change() -> None:
    before = {mutant.key: mutant.rank(1) for mutant in mutants_of("shop/till.py", TILL)}
    moved = mutants_of("shop/till.py", TILL.replace("LIMIT = 3", "# How many.\n\nLIMIT = 3"))
    assert {mutant.key: mutant.rank(1) for mutant in moved} == before


def test_a_campaign_lists_the_faults_that_no_test_notices(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "till.py").write_text(TILL)
    (tmp_path / "test_till.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\npythonpath = .\n")
    (tmp_path / "pyproject.toml").write_text('[tool.mutmut]\nsource_paths = ["shop"]\n')
    command = [sys.executable, "-c", RUN]
    ended = subprocess.run(
        command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    results = msgspec.json.decode((tmp_path / "results.json").read_bytes(), type=list[Result])
    verdicts = {(one.mutant.was, one.mutant.becomes): one.verdict for one in results}
    assert verdicts["self.cents += cents", "self.cents -= cents"] is Verdict.CAUGHT
    assert verdicts["if cents <= 0:", "if cents < 0:"] is Verdict.SURVIVED
    assert verdicts["return self.cents > LIMIT", "return self.cents >= LIMIT"] is Verdict.SURVIVED
    assert "    - if cents <= 0:\n    + if cents < 0:" in ended.stdout
    assert (tmp_path / "shop" / "till.py").read_text() == TILL


# --- which tests a fault meets ----------------------------------------------------------------------------------------


def fault(line: int) -> Mutant:
    return Mutant("a.py", "f", (line, 0), (line, 5), "", "", "", line, line)


def test_the_nearest_tests_come_first_within_the_budget() -> None:
    reach = Reach(
        {
            "passes by": Reached(0.1, {"a.py": [3], "b.py": [1, 2, 3, 4]}),
            "also passes by": Reached(0.2, {"a.py": [3]}),
            "slow": Reached(9.0, {"a.py": [3, 4, 7, 8]}),
            "near": Reached(1.0, {"a.py": [2, 3, 5, 6]}),
            "elsewhere": Reached(0.1, {"a.py": [9]}),
        }
    )
    chosen = reach.choose(fault(3), 4.1)
    assert (list(chosen.tests), chosen.left_out) == (["near", "passes by", "also passes by"], 1)
    assert reach.choose(fault(4), 5.0).tests == {"slow": 9.0}  # at least one
    assert reach.choose(fault(10), 5.0).tests == {}


def test_lines_that_moved_are_found_again(tmp_path: Path) -> None:
    (tmp_path / "a.py").write_text("one\ntwo\nthree\n")
    (tmp_path / "t.py").write_text("")
    Measured(tmp_path / "kept", tmp_path, ["a.py"]).write("t.py", {"t": Reached(1.0, {"a.py": [1, 3]})})
    (tmp_path / "a.py").write_text("new\none\ntwo\nthree, changed\nand more\n")
    found = Measured(tmp_path / "kept", tmp_path, ["a.py"]).read("t.py")
    assert found == {"t": Reached(1.0, {"a.py": [2, 4, 5]})}
    (tmp_path / "t.py").write_text("changed")
    assert Measured(tmp_path / "kept", tmp_path, ["a.py"]).read("t.py") is None


# --- the lists --------------------------------------------------------------------------------------------------------


def test_the_listed_modules_and_tests_exist() -> None:
    assert [module for module in MODULES if not (ROOT / module).is_file()] == []
    assert [name for name in NOT_AMONG_THEM if not (ROOT / name).is_file()] == []
    assert len(files_of_tests(ROOT)) > 30


def test_the_lines_of_accepted_faults_exist() -> None:
    """If the line of an entry has changed, the entry accepts nothing. Decide again, or remove it."""
    sources = {module: _joined((ROOT / module).read_text()) for module in MODULES}
    gone = [(where, was) for where, was, _ in read_accepted() if was not in sources[where.partition("::")[0]]]
    assert gone == []
    assert all(len(reason) > 20 for reason in read_accepted().values())


def _joined(source: str) -> str:
    return " ".join(line.strip() for line in source.splitlines())


def test_an_entry_without_a_reason_is_refused(tmp_path: Path) -> None:
    assert FILE.is_file()
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"where": "a.py::f", "was": "x", "becomes": ["y"]}, Accepted)
