"""The vulnerability check must never report unchecked packages as safe."""

from __future__ import annotations

from tests.campaigns.security.packages import AuditResult, parse_pins, parse_report, summarise

REPORT = b"""{"dependencies": [
  {"name": "Flask", "version": "3.1.3", "vulns": []},
  {"name": "mypy_extensions", "version": "1.0", "vulns": [{"id": "PYSEC-1", "fix_versions": ["1.1"]}]},
  {"name": "attrs", "skip_reason": "Dependency not found on PyPI and could not be audited: attrs (26.1.0)"}
], "fixes": []}"""
PINS = parse_pins("# A comment\nFlask==3.1.3\nmypy_extensions==1.0\nattrs==26.1.0\n")
DAY_S = 86400.0


def test_vulnerabilities_and_missing_results_are_reported() -> None:
    lines, is_vulnerable, is_complete = summarise(PINS, parse_report(REPORT, 0.0), 3 * DAY_S)
    assert lines == [
        "mypy-extensions==1.0: PYSEC-1",
        "1 of 3 packages were NOT checked: the database is unreachable",
        "2 packages were checked. The oldest result is 3 days old",
    ]
    assert (is_vulnerable, is_complete) == (True, False)


def test_empty_report_is_incomplete() -> None:
    lines, is_vulnerable, is_complete = summarise(PINS, parse_report(b"", 0.0), 0.0)
    assert lines == ["3 of 3 packages were NOT checked: the database is unreachable"]
    assert (is_vulnerable, is_complete) == (False, False)


def test_month_old_results_are_stale() -> None:
    results = {pin: AuditResult(0.0, ()) for pin in PINS}
    assert [summarise(PINS, results, days * DAY_S)[2] for days in (1, 30)] == [True, False]
