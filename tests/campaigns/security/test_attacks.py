from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any, cast

from bench.rig.environment import ROOT
from tests.campaigns.security.__main__ import Reporter
from tests.campaigns.security.attacks import TESTS, Attack, load_attacks
from tests.campaigns.security.run_options import RunOptions


def test_documented_attacks_match_the_list() -> None:
    assert sorted(load_attacks()) == sorted(TESTS)


def test_every_listed_test_exists_and_is_listed_once() -> None:
    node_ids = [test for tests in TESTS.values() for test in tests]
    assert len(node_ids) == len(set(node_ids))
    for test in node_ids:
        file, _, function = test.partition("::")
        text = (ROOT / "tests" / file).read_text(encoding="utf-8")
        assert not function or re.search(rf"^(async )?def {function}\(", text, re.MULTILINE), f"{test} does not exist"


def test_failing_test_is_reported_as_a_successful_attack() -> None:
    lines: list[str] = []
    config = SimpleNamespace(get_terminal_writer=lambda: SimpleNamespace(line=lines.append))
    good = Attack("good", "read a letter", "It is sealed", ("a.py::test_seal",))
    bad = Attack("bad", "open a listener", "It is locked", ("a.py::test_lock", "b.py"))
    untried = Attack("untried", "use a tool", "It is not here", ("c.py",))
    reporter = Reporter([good, bad, untried], RunOptions())
    items = [
        SimpleNamespace(nodeid=f"tests/{test}")
        for test in ("b.py::test_key", "a.py::test_lock[1]", "a.py::test_lock[2]", "a.py::test_seal", "c.py::test_tool")
    ]
    reporter.pytest_collection_modifyitems(cast(Any, config), cast(Any, items))
    for item in items:
        for when in ("setup", "call", "teardown"):
            failed = (item.nodeid, when) == ("tests/a.py::test_lock[1]", "call")
            report = SimpleNamespace(
                nodeid=item.nodeid, when=when, failed=failed, skipped="tool" in item.nodeid, capstdout="",
                longreprtext="It was open!",
                user_properties=[("tried", "7 keys")] if when == "teardown" and "key" in item.nodeid else [],
            )  # fmt: skip
            reporter.pytest_runtest_logreport(cast(Any, report))
    assert reporter.succeeded == ["bad"]
    assert lines == [
        "stopped    good             read a letter → It is sealed",
        "\nIt was open!\n",
        "SUCCEEDED  bad              open a listener → It is locked (7 keys)",
        "not tried  untried          use a tool → It is not here",
    ]
