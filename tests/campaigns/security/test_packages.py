"""The vulnerability check must never report unchecked packages as safe."""

from __future__ import annotations

from tests.campaigns.security.packages import Answer, judge, pinned, responses_in

REPORT = b"""{"dependencies": [
  {"name": "Flask", "version": "3.1.3", "vulns": []},
  {"name": "mypy_extensions", "version": "1.0", "vulns": [{"id": "PYSEC-1", "fix_versions": ["1.1"]}]},
  {"name": "attrs", "skip_reason": "Dependency not found on PyPI and could not be audited: attrs (26.1.0)"}
], "fixes": []}"""
PINS = pinned("# A comment\nFlask==3.1.3\nmypy_extensions==1.0\nattrs==26.1.0\n")
DAY_S = 86400.0


def test_vulnerabilities_and_missing_answers_are_reported() -> None:
    lines, is_known, is_complete = judge(PINS, responses_in(REPORT, 0.0), 3 * DAY_S)
    assert lines == [
        "mypy-extensions==1.0: PYSEC-1",
        "1 of 3 packages were NOT checked: the database is unreachable",
        "2 packages were checked. The oldest result is 3 days old",
    ]
    assert (is_known, is_complete) == (True, False)


def test_without_any_answer_nothing_is_called_safe() -> None:
    lines, is_known, is_complete = judge(PINS, responses_in(b"", 0.0), 0.0)
    assert lines == ["3 of 3 packages were NOT checked: the database is unreachable"]
    assert (is_known, is_complete) == (False, False)


def test_answers_of_last_month_are_too_old() -> None:
    responses = {pin: Answer(0.0, ()) for pin in PINS}
    assert [judge(PINS, responses, days * DAY_S)[2] for days in (1, 30)] == [True, False]
