from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.redis_suites.load.journal import Journal

_VALID_JOURNAL = "ready \nadded 0\nran 1\nran 0\nadded 1\n"


@pytest.mark.parametrize(
    ("lines", "faults"),
    [
        (_VALID_JOURNAL, []),
        (_VALID_JOURNAL + "ran 1\n", ["1 jobs ran more than once, such as [1]"]),
        (_VALID_JOURNAL + "error job 1 failed\n", ["1 errors, such as ['job 1 failed']"]),
        (_VALID_JOURNAL.replace("ran 0\n", ""), ["1 jobs were added but never ran, such as [0]"]),
        (_VALID_JOURNAL.replace("added 1\n", ""), ["1 jobs were not added, such as [1]"]),
    ],
)
def test_journal_detects_faults_when_lines_arrive_in_pieces(tmp_path: Path, lines: str, faults: list[str]) -> None:
    journal = Journal(tmp_path / "journal", 2)
    with journal.path.open("ab", buffering=0) as file:
        for char in lines:
            file.write(char.encode())
            journal.read()
    assert journal.faults() == faults
