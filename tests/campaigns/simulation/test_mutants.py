"""Tests that every rule has a mutant or a documented exemption, and that mutants work in the absence of faults.

`make verify NAME=mutants` checks that the simulation catches them.
"""

from __future__ import annotations

import ast
from collections import Counter
from types import ModuleType

import pytest

from tests.campaigns.simulation.faults.mutants import MUTANTS, Mutant, Patches
from tests.campaigns.simulation.faults.mutants.rules import PAGE, Rule, read_rules, resolve_enforcer
from tests.kvstore.raft.cluster import Cluster

RULES = read_rules(PAGE.read_text(encoding="utf-8"))
KVSTORE = PAGE.parents[2] / "kvstore"
# The code responsible for a node's durability. RocksDB is trusted (docs/develop/simulation.md).
DURABILITY_GLOBS = ("raft/**/*.py", "server/**/*.py", "state/**/*.py")
DISK_OPERATIONS = {"sync", "sync_dir", "rename", "replace"}
_TABLE = "## The rules, and the mutant that breaks each\n\n| id | rule | kept in | broken by |\n|---|---|---|---|\n"


def rule_number(rule_id: str) -> str:
    return rule_id.rstrip("abcdefghijklmnopqrstuvwxyz")


def test_every_rule_has_a_mutant_or_a_reason() -> None:
    assert len(RULES) > 80
    by_rule = {mutant.rule: mutant.name for mutant in MUTANTS.values()}
    assert len(by_rule) == len(MUTANTS), "two mutants break the same rule"
    assert {rule.id: rule.mutant for rule in RULES.values() if rule.mutant} == by_rule


def test_rule_numbers_have_no_gaps() -> None:
    numbers = {rule_number(rule_id) for rule_id in RULES}
    assert {f"G{number}" for number in range(1, 12)} <= numbers
    assert {f"S{number}" for number in range(1, 10)} <= numbers
    assert {f"D{number}" for number in range(1, 27)} <= numbers
    assert {f"X{number}" for number in range(1, 20)} <= numbers


def find_disk_operations(source: str) -> dict[str, set[str]]:
    """Return the disk operations in `source` by qualified function name. Nested functions count as their parent."""
    operations: dict[str, set[str]] = {}

    def visit(node: ast.AST, scope: str) -> None:
        for child in ast.iter_child_nodes(node):
            is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            if isinstance(child, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and not is_function:
                visit(child, f"{scope}.{child.name}".lstrip("."))
                continue
            if isinstance(child, ast.Call) and isinstance(child.func, ast.Attribute):
                method, receiver = child.func.attr, ast.unparse(child.func.value)
                is_str_replace = method == "replace" and all(isinstance(arg, ast.Constant) for arg in child.args)
                if method in DISK_OPERATIONS and not is_str_replace and not receiver.endswith("structs"):
                    operations.setdefault(scope, set()).add(method)
            visit(child, scope)

    visit(ast.parse(source), "")
    return operations


def test_every_disk_operation_has_a_rule() -> None:
    """Each function needs at least one D rule per kind of disk operation that it performs."""
    rows = Counter((rule.file, rule.name) for rule in RULES.values() if rule.id[0] == "D")
    operations = {
        (str(path.relative_to(KVSTORE)), name): kinds
        for pattern in DURABILITY_GLOBS
        for path in sorted(KVSTORE.glob(pattern))
        for name, kinds in find_disk_operations(path.read_text(encoding="utf-8")).items()
    }
    assert operations["raft/log/wal.py", "Wal._create_segment"] == {"sync", "rename", "sync_dir"}
    assert {location: kinds for location, kinds in operations.items() if rows[location] < len(kinds)} == {}


def test_only_listed_rules_have_no_mutant() -> None:
    """Guards against a rule silently losing its mutant. docs/develop/raft.md gives the reasons."""
    with_mutant = {rule_number(rule.id) for rule in RULES.values() if rule.mutant}
    assert {rule_number(rule_id) for rule_id in RULES} - with_mutant == {
        "G16",  # no simulated sole voter is rolled back, because it would lose acknowledged writes
        *("S1", "S2", "S4", "S6", "S9"),  # these replace parts of the engine, and are not safeguards
        *("D7", "D12", "D16", "D20"),  # covered by other rules (D1, S5c, G4d), an assertion or a unit test
        "D14",  # the fake disk cannot lose a directory
        *("D23", "D24", "D25"),  # covered by rules like D1, repaired by S5c, or never acknowledged
        "D26",  # no simulated run restores a backup, recovers or upgrades
        "D27",  # D11b's mutant breaks it
        "D28",  # no simulated operator loses all access keys
        "D29",  # the fake disk replaces files atomically
        "D36",  # opening the simulated storage destroys nothing
        "D37",  # simulated replicas must never differ
    }


@pytest.mark.parametrize("rule", RULES.values(), ids=lambda rule: rule.id)
def test_each_rule_names_an_existing_function(rule: Rule) -> None:
    assert resolve_enforcer(rule) is not None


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
def test_invalid_rule_row_is_rejected(row: str) -> None:
    with pytest.raises(ValueError, match=r"row|neither|twice"):
        read_rules(_TABLE + row)


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=lambda mutant: mutant.name)
def test_mutant_works_without_faults_and_is_reverted(mutant: Mutant) -> None:
    before = {owner: dict(vars(owner)) for owner in _patched_objects(mutant)}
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


def _patched_objects(mutant: Mutant) -> list[type | ModuleType]:

    class RecordingPatches(Patches):
        def __init__(self) -> None:
            super().__init__()
            self.owners: list[type | ModuleType] = []

        def replace(self, owner: type | ModuleType, name: str, value: object) -> None:
            self.owners.append(owner)
            super().replace(owner, name, value)

        def override(self, owner: type, name: str, value: object) -> None:
            self.owners.append(owner)
            super().override(owner, name, value)

    patches = RecordingPatches()
    mutant.patch(patches)
    patches.undo()
    return patches.owners
