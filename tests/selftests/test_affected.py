"""The choice of tests that `make check` runs."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests import affected
from tests.affected import Budget, changed_files, near_tests
from tests.support import imports

# A small repository. If these tests used the real one, they would fail whenever its imports change.
FILES = {
    "services/throttle.py": "",
    "services/sessions.py": "from services import throttle",
    "tests/services/conftest.py": "",
    "tests/services/page.py": 'PAGE = "docs/shop/services.md"',
    "tests/services/test_everything.py": "from services import sessions, throttle",
    "tests/services/test_page.py": "from tests.services import page",
    "tests/services/test_sessions.py": "from services import sessions",
    "tests/services/test_throttle.py": "from services import throttle",
    "tests/repository/test_layers.py": "",
    "tests/kvstore/protocol/test_limits.py": "",
}


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(imports, "ROOT", tmp_path)


@pytest.mark.usefixtures("repository")
def test_the_nearest_tests_come_first() -> None:
    assert list(near_tests(["services/throttle.py"]).items()) == [
        ("tests/services/test_throttle.py", 1),
        ("tests/services/test_everything.py", 1),  # it imports more than the throttle
        ("tests/repository/test_layers.py", 1),
        ("tests/services/test_sessions.py", 2),
    ]


@pytest.mark.usefixtures("repository")
def test_a_changed_test_is_the_nearest() -> None:
    assert near_tests(["tests/kvstore/protocol/test_limits.py"]) == {
        "tests/kvstore/protocol/test_limits.py": 0,
        "tests/repository/test_layers.py": 1,
    }


@pytest.mark.usefixtures("repository")
def test_a_page_reaches_the_tests_that_name_it() -> None:
    assert near_tests(["docs/shop/services.md"])["tests/services/test_page.py"] == 2
    assert near_tests(["a file that no test names"]) == {}


@pytest.mark.usefixtures("repository")
def test_a_fixture_reaches_all_tests_of_its_folder() -> None:
    found = near_tests(["tests/services/conftest.py"])
    services = {name for name in FILES if name.startswith("tests/services/test_")}
    assert {name for name, distance in found.items() if distance == 1} == {*services, "tests/repository/test_layers.py"}


def test_the_change_is_uncommitted_work_the_branch_or_the_last_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(affected, "ROOT", tmp_path)

    def git(*arguments: str) -> None:
        who = ("-c", "user.name=A", "-c", "user.email=a@example.com")
        subprocess.run(["git", *who, *arguments], cwd=tmp_path, check=True, capture_output=True)

    def commit(name: str) -> None:
        (tmp_path / name).write_text(name)
        git("add", name)
        git("commit", "-m", name)

    git("init", "-b", "main")
    commit("first")
    commit("second")
    assert changed_files() == ["second"]
    git("checkout", "-b", "branch")
    commit("third")
    commit("fourth")
    assert changed_files() == ["fourth", "third"]
    (tmp_path / "first").write_text("changed")
    (tmp_path / "new").write_text("")
    assert changed_files() == ["first", "new"]
    assert changed_files("main") == ["first", "fourth", "third", "new"]


def test_no_test_begins_once_the_time_is_over(request: pytest.FixtureRequest) -> None:
    assert Budget(affected.SECONDS).pytest_runtest_protocol(request.node) is None
    over = Budget(0)
    assert over.pytest_runtest_protocol(request.node) is True
    assert over.left_out == {"tests/selftests/test_affected.py": 1}
