"""Check the packages in constraints.txt for known vulnerabilities.

pip-audit queries PyPI's database, and the results are cached in build/security/packages.json. When offline, the cached
results are used and their age is reported.

Exits with 1 if a vulnerability is known, otherwise with 77 if any result is missing or over a week old, or else with 0.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from tests.campaigns.verify import NOT_RUN
from tests.support.imports import ROOT

KEPT: Final = ROOT / "build" / "security" / "packages.json"
# New vulnerabilities are published daily, so results go stale after a week.
OLD_S: Final = 7 * 86400.0


class Answer(Struct, frozen=True):
    """The known vulnerabilities of one package version, as of the Unix timestamp `asked_s`."""

    asked_s: float
    vulnerabilities: tuple[str, ...]


Answers = dict[str, Answer]


def pinned(constraints: str) -> list[str]:
    """Return the `name==version` lines of a constraints file, with normalised names."""
    return [_normal(*line.split("==")) for line in constraints.split() if "==" in line]


def _normal(name: str, version: str) -> str:
    return f"{re.sub('[-_.]+', '-', name).lower()}=={version}"


def responses_in(report: bytes, now_s: float) -> Answers:
    """Parse pip-audit's JSON report, omitting the packages that it skipped."""
    packages: list[dict[str, Any]] = msgspec.json.decode(report)["dependencies"] if report.strip() else []
    return {
        _normal(one["name"], one["version"]): Answer(now_s, tuple(found["id"] for found in one["vulns"]))
        for one in packages
        if "skip_reason" not in one
    }


def ask(constraints: Path) -> Answers:
    """Query the vulnerability database. The result is empty if it is unreachable."""
    command = [sys.executable, "-m", "pip_audit", "--requirement", str(constraints), "--no-deps", "--disable-pip"]
    ran = subprocess.run([*command, "--format", "json", "--progress-spinner", "off"], capture_output=True)
    if not ran.stdout.strip():
        print(f"pip-audit failed: {ran.stderr.decode().strip().rpartition(chr(10))[2]}", file=sys.stderr)
    return responses_in(ran.stdout, time.time())


def judge(pins: Iterable[str], answers: Answers, now_s: float) -> tuple[list[str], bool, bool]:
    """Return the lines to print, whether any package is vulnerable, and whether the results are complete and fresh."""
    pins = list(pins)
    known = {pin: answers[pin] for pin in pins if pin in answers}
    lines = [f"{pin}: {', '.join(one.vulnerabilities)}" for pin, one in known.items() if one.vulnerabilities]
    is_known = bool(lines)
    if missing := len(pins) - len(known):
        lines.append(f"{missing} of {len(pins)} packages were NOT checked: the database is unreachable")
    age_s = max((now_s - one.asked_s for one in known.values()), default=0.0)
    if known:
        lines.append(f"{len(known)} packages were checked. The oldest result is {age_s / 86400:.0f} days old")
    return lines, is_known, not missing and age_s < OLD_S


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.security.packages",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--constraints", type=Path, default=ROOT / "constraints.txt", metavar="FILE")
    options = parser.parse_args(arguments)
    pins = pinned(options.constraints.read_text())
    kept = msgspec.json.decode(KEPT.read_bytes(), type=Answers) if KEPT.exists() else {}
    responses = kept | ask(options.constraints)
    KEPT.parent.mkdir(parents=True, exist_ok=True)
    KEPT.write_bytes(msgspec.json.encode(responses))
    lines, is_known, is_complete = judge(pins, responses, time.time())
    print("\n".join(lines))
    return 1 if is_known else 0 if is_complete else NOT_RUN


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
