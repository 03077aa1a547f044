"""Tests that every rule has a mutant or a documented exemption, and that mutants work in the absence of faults.

`make verify NAME=mutants` checks that the simulation catches them.
"""

from __future__ import annotations

import ast
from collections import Counter
from types import ModuleType

import pytest

from kvstore.raft.guard import Guard
from tests.campaigns.simulation.faults.aims import AIMS
from tests.campaigns.simulation.faults.mutants import MUTANTS, Mutant, Outdated, Patches
from tests.campaigns.simulation.faults.mutants.rules import PAGE, Rule, keeper_of, read_rules
from tests.campaigns.simulation.faults.nemesis import FAULTS
from tests.kvstore.raft.cluster import Cluster

RULES = read_rules(PAGE.read_text(encoding="utf-8"))
KVSTORE = PAGE.parents[2] / "kvstore"
# The code responsible for a node's durability. RocksDB is trusted (docs/develop/simulation.md).
ON_DISK = ("raft/**/*.py", "server/**/*.py", "state/**/*.py")
STEPS = {"sync", "sync_dir", "rename", "replace"}
_TABLE = "## The rules, and the mutant that breaks each\n\n| id | rule | kept in | broken by |\n|---|---|---|---|\n"


def number_of(rule_id: str) -> str:
    return rule_id.rstrip("abcdefghijklmnopqrstuvwxyz")


def test_every_rule_has_a_mutant_or_a_reason() -> None:
    assert len(RULES) > 80
    by_rule = {mutant.rule: mutant.name for mutant in MUTANTS.values()}
    assert len(by_rule) == len(MUTANTS), "two mutants break the same rule"
    assert {rule.id: rule.mutant for rule in RULES.values() if rule.mutant} == by_rule


def test_every_aim_has_a_mutant_and_names_only_faults_that_exist() -> None:
    assert {mutant.aim for mutant in MUTANTS.values()} == AIMS.keys()
    for aim in AIMS.values():
        assert aim.weights.keys() <= set(aim.faults) <= FAULTS.keys()


def test_no_number_of_a_rule_is_missing() -> None:
    numbers = {number_of(rule_id) for rule_id in RULES}
    assert {f"G{number}" for number in range(1, 12)} <= numbers
    assert {f"S{number}" for number in range(1, 10)} <= numbers
    assert {f"D{number}" for number in range(1, 27)} <= numbers
    assert {f"X{number}" for number in range(1, 18)} <= numbers


def steps_in(source: str) -> dict[str, set[str]]:
    """Return the disk operations in `source` by qualified function name. Nested functions count as their parent."""
    found: dict[str, set[str]] = {}

    def look(node: ast.AST, within: str) -> None:
        for child in ast.iter_child_nodes(node):
            is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            if isinstance(child, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and not is_function:
                look(child, f"{within}.{child.name}".lstrip("."))
                continue
            if isinstance(child, ast.Call) and isinstance(child.func, ast.Attribute):
                step, of = child.func.attr, ast.unparse(child.func.value)
                is_text = step == "replace" and all(isinstance(arg, ast.Constant) for arg in child.args)
                if step in STEPS and not is_text and not of.endswith("structs"):
                    found.setdefault(within, set()).add(step)
            look(child, within)

    look(ast.parse(source), "")
    return found


def test_every_disk_operation_has_a_rule() -> None:
    """Each function needs at least one D rule per kind of disk operation that it performs."""
    rows = Counter((rule.file, rule.name) for rule in RULES.values() if rule.id[0] == "D")
    steps = {
        (str(path.relative_to(KVSTORE)), name): kinds
        for part in ON_DISK
        for path in sorted(KVSTORE.glob(part))
        for name, kinds in steps_in(path.read_text(encoding="utf-8")).items()
    }
    assert steps["raft/log/wal.py", "Wal._create_segment"] == {"sync", "rename", "sync_dir"}
    assert {where: kinds for where, kinds in steps.items() if rows[where] < len(kinds)} == {}


def test_disk_operations_are_found_and_similar_calls_are_not() -> None:
    source = """
class Log:
    async def close(self):
        text.replace("_", " ")
        msgspec.structs.replace(options, name=name)
        with lock:
            self._files.replace(path, data)
        def later():
            [file.sync() for file in files]
file.sync()
def end(files):
    files.rename(old, new) and files.sync_dir(".")
"""
    assert steps_in(source) == {
        "Log.close": {"replace", "sync"},
        "": {"sync"},
        "end": {"rename", "sync_dir"},
    }


def test_only_listed_rules_have_no_mutant() -> None:
    """Guards against a rule silently losing its mutant. docs/develop/raft.md gives the reasons."""
    with_mutant = {number_of(rule.id) for rule in RULES.values() if rule.mutant}
    assert {number_of(rule_id) for rule_id in RULES} - with_mutant == {
        *("S1", "S2", "S4", "S6", "S9"),  # these replace parts of the engine, and are not safeguards
        *("D7", "D12", "D16", "D20"),  # covered by other rules (D1, S5c, G4d), an assertion or a unit test
        "D14",  # the fake disk cannot lose a directory
        *("D23", "D24", "D25"),  # covered by rules like D1, repaired by S5c, or never acknowledged
        "D26",  # no simulated run restores a backup, recovers or upgrades
        "D27",  # D11b's mutant breaks it
        "D28",  # no simulated operator loses all access keys
        "D29",  # the fake disk replaces files atomically
        "D36",  # opening the simulated storage destroys nothing
    }


@pytest.mark.parametrize("rule", RULES.values(), ids=lambda rule: rule.id)
def test_the_code_of_a_rule_is_where_the_page_says(rule: Rule) -> None:
    assert keeper_of(rule) is not None


@pytest.mark.parametrize(
    "row",
    [
        "| G1a | A rule. | `raft/guard.py Guard` | |",
        "| G1a | A rule. | `raft/guard.py Guard` | nothing |",
        "| G1a | A rule. | `raft/guard.py Guard` | nothing: why |",
        "| G1a | A rule. | somewhere | `no_pre_vote` |",
        "| G1a | A rule. | `raft/guard.py Guard` | `one` |\n| G1a | A rule. | `raft/guard.py Guard` | `two` |",
    ],
)
def test_an_incomplete_row_is_refused(row: str) -> None:
    with pytest.raises(ValueError, match=r"row|neither|twice"):
        read_rules(_TABLE + row)


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=lambda mutant: mutant.name)
def test_a_cluster_with_a_mutant_works_and_the_code_is_restored(mutant: Mutant) -> None:
    before = {owner: dict(vars(owner)) for owner in _owners(mutant)}
    assert before, "the mutant patches nothing"
    with mutant.applied():
        cluster = Cluster()
        cluster.start("a", "b", "c")
        cluster.commit("one", "two", "three")
        cluster.time.advance(2.0)
        cluster.commit("four")
        assert {node.failure for node in cluster.nodes.values()} == {None}
        assert all(cluster.machine(name).payloads == [b"one", b"two", b"three", b"four"] for name in cluster.nodes)
    for owner, names in before.items():
        assert dict(vars(owner)) == names


def _owners(mutant: Mutant) -> list[type | ModuleType]:
    """Return the classes and modules that a mutant changes."""

    class Noting(Patches):
        def __init__(self) -> None:
            super().__init__()
            self.owners: list[type | ModuleType] = []

        def replace(self, owner: type | ModuleType, name: str, value: object) -> None:
            self.owners.append(owner)
            super().replace(owner, name, value)

        def override(self, owner: type, name: str, value: object) -> None:
            self.owners.append(owner)
            super().override(owner, name, value)

    noting = Noting()
    mutant.patch(noting)
    noting.undo()
    return noting.owners


def test_a_mutant_whose_code_has_changed_raises_outdated() -> None:
    patches = Patches()
    with pytest.raises(Outdated, match="0 times"):
        patches.rewrite(Guard, "tick", ("what never stood there", "pass"))
    with pytest.raises(Outdated, match="no_such_rule"):
        patches.rewrite(Guard, "no_such_rule", ("a", "b"))
    with pytest.raises(Outdated, match="times"):
        patches.rewrite(Guard, "_append_entries", ("return", "pass"))
