"""A forked program behaves like one in a new interpreter."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.support.rig import forks
from tests.support.rig.process import Process, python


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Process:
    """Return a process that runs `program.py` with the id generator preloaded."""
    monkeypatch.setattr(forks, "_is_enabled", True)
    monkeypatch.setitem(forks._PRELOADS, "program", ("services.shared.store.ids",))
    return Process(tmp_path / "log", python("program", "argument"), directory=tmp_path)


def test_each_child_has_its_own_environment(program: Process, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("import os, sys; print(os.getenv('COLOUR'), sys.argv[1]); sys.exit(3)")
    for colour in ("red", None):
        program.environment["COLOUR"] = colour
        assert program.start().reap() == 3
    assert program.log() == "red argument\nNone argument\n"


def test_children_generate_different_ids(program: Process, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("from services.shared.store.ids import random_bits; print(random_bits(64))")
    assert [program.start().reap(), program.start().reap()] == [0, 0]
    assert len(set(program.log().split())) == 2


def test_exit_code_reports_terminating_signal(program: Process, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("input()")
    with program:
        assert isinstance(program.process, forks.Fork)
        assert program.stop() == -signal.SIGTERM


def test_another_checkout_is_not_forked(program: Process, tmp_path: Path) -> None:
    (tmp_path / "kvstore").mkdir()
    assert not forks.can_fork(program.command, tmp_path)
