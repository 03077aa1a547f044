"""A pytest plugin that makes CI fail on unexpected skips, such as those caused by a missing program."""

from __future__ import annotations

import shutil

import pytest

from bench.rig.environment import ROOT

needs_git = pytest.mark.skipif(
    not (shutil.which("git") and (ROOT / ".git").exists()), reason="git is not installed, or this is not a clone"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fail-on-skip", action="store_true", help="Fail if a test without `may_skip` is skipped.")


def _unexpected_skips(config: pytest.Config) -> list[str]:
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter is None or not config.getoption("fail_on_skip"):
        return []
    reports = reporter.stats.get("skipped", [])  # module-level reports have no keywords
    return [report.nodeid for report in reports if "may_skip" not in getattr(report, "keywords", ())]


def pytest_sessionfinish(session: pytest.Session) -> None:
    if session.exitstatus == pytest.ExitCode.OK and _unexpected_skips(session.config):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    for test in _unexpected_skips(config):
        terminalreporter.line(f"FAILED {test} - unexpected skip; see .ci/install-programs", red=True)
