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

from bench.rig.environment import ROOT
from tests.campaigns.verify import NOT_RUN

CACHE_PATH: Final = ROOT / "build" / "security" / "packages.json"
# New vulnerabilities are published daily, so results go stale after a week.
AGE_MAX_S: Final = 7 * 86400.0


class AuditResult(Struct, frozen=True):
    """The known vulnerabilities of one package version, as of the Unix timestamp `asked_s`."""

    asked_s: float
    vulnerabilities: tuple[str, ...]


AuditResults = dict[str, AuditResult]


def parse_pins(constraints: str) -> list[str]:
    return [_normalise_pin(*line.split("==")) for line in constraints.split() if "==" in line]


def _normalise_pin(name: str, version: str) -> str:
    return f"{re.sub('[-_.]+', '-', name).lower()}=={version}"


def parse_report(report: bytes, now_s: float) -> AuditResults:
    """Parse pip-audit's JSON report, omitting the packages that it skipped."""
    packages: list[dict[str, Any]] = msgspec.json.decode(report)["dependencies"] if report.strip() else []
    return {
        _normalise_pin(package["name"], package["version"]): AuditResult(
            now_s, tuple(vuln["id"] for vuln in package["vulns"])
        )
        for package in packages
        if "skip_reason" not in package
    }


def run_pip_audit(constraints: Path) -> AuditResults:
    """Query the vulnerability database. The result is empty if it is unreachable."""
    command = [sys.executable, "-m", "pip_audit", "--requirement", str(constraints), "--no-deps", "--disable-pip"]
    process = subprocess.run([*command, "--format", "json", "--progress-spinner", "off"], capture_output=True)
    if not process.stdout.strip():
        print(f"pip-audit failed: {process.stderr.decode().strip().rpartition(chr(10))[2]}", file=sys.stderr)
    return parse_report(process.stdout, time.time())


def summarise(pins: Iterable[str], results: AuditResults, now_s: float) -> tuple[list[str], bool, bool]:
    """Return the lines to print, whether any package is vulnerable, and whether the results are complete and fresh."""
    pins = list(pins)
    audited = {pin: results[pin] for pin in pins if pin in results}
    lines = [f"{pin}: {', '.join(result.vulnerabilities)}" for pin, result in audited.items() if result.vulnerabilities]
    is_vulnerable = bool(lines)
    if missing := len(pins) - len(audited):
        lines.append(f"{missing} of {len(pins)} packages were NOT checked: the database is unreachable")
    age_s = max((now_s - result.asked_s for result in audited.values()), default=0.0)
    if audited:
        lines.append(f"{len(audited)} packages were checked. The oldest result is {age_s / 86400:.0f} days old")
    return lines, is_vulnerable, not missing and age_s < AGE_MAX_S


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.security.packages",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--constraints", type=Path, default=ROOT / "constraints.txt", metavar="FILE")
    options = parser.parse_args(arguments)
    pins = parse_pins(options.constraints.read_text())
    cached = msgspec.json.decode(CACHE_PATH.read_bytes(), type=AuditResults) if CACHE_PATH.exists() else {}
    results = cached | run_pip_audit(options.constraints)
    CACHE_PATH.parent.mkdir(parents=True, exist_ok=True)
    CACHE_PATH.write_bytes(msgspec.json.encode(results))
    lines, is_vulnerable, is_complete = summarise(pins, results, time.time())
    print("\n".join(lines))
    return 1 if is_vulnerable else 0 if is_complete else NOT_RUN


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
