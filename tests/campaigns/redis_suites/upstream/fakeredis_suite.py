"""Run the fakeredis test suite against the gateway.

    python -m tests.campaigns.redis_suites.upstream.fakeredis_suite test_set_commands

The suite can target a real Redis server, and the gateway takes that role. The tests are not vendored: pip downloads
them into `build/redis-suite`.

`fakeredis.toml` records how many tests in each file pass on Redis, and which are expected to fail here and why. An
unexpected failure or an unexpected pass fails the run.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import subprocess
import sys
import tarfile
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from msgspec import Struct
from rich.console import Console

from bench.rig.environment import ROOT
from tests.campaigns.redis_suites.packages import ensure_venv
from tests.campaigns.redis_suites.server import server
from tests.campaigns.redis_suites.upstream.known_failures import unexpected_results

REQUIREMENTS: Final = Path(__file__).with_name("fakeredis.txt")
EXPECTATIONS: Final = Path(__file__).with_name("fakeredis.toml")
BUILD_DIR: Final = ROOT / "build" / "redis-suite" / "fakeredis"
_PORT = b"6390"  # hard-coded in the tests
_TEST_TIMEOUT_S = 60


class Result(Struct, frozen=True):
    """The results of one file. `failed` contains names such as `test_set_commands::test_sadd`."""

    passed: int
    failed: list[str]


def fetch(port: int) -> Path:
    """Extract the tests, pointing them at `port`, and return an interpreter that can run them."""
    python = ensure_venv(REQUIREMENTS, BUILD_DIR / "python")
    match = re.search("^fakeredis==(.+)$", REQUIREMENTS.read_text(), re.MULTILINE)
    assert match is not None, f"{REQUIREMENTS} does not pin fakeredis"
    tarball = BUILD_DIR / f"fakeredis-{match[1]}.tar.gz"
    if not tarball.exists():
        pip = (python, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "fakeredis", "--dest", BUILD_DIR)
        subprocess.run([*pip, f"fakeredis=={match[1]}"], check=True)
    with tarfile.open(tarball) as archive:
        for member in archive:
            name = member.name.partition("/")[2]
            content = archive.extractfile(member) if name.startswith("test/") or name == "pyproject.toml" else None
            if content is not None:
                path = BUILD_DIR / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read().replace(_PORT, b"%d" % port))
    return python


async def run_file(python: Path, path: Path) -> Result:
    report = path.with_suffix(".xml")
    report.unlink(missing_ok=True)
    with path.with_suffix(".log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            python, "-m", "pytest", path, "-m", "real", "-k", "not acl", "-p", "no:cacheprovider", "--tb=native",
            "--timeout", str(_TEST_TIMEOUT_S), "--junitxml", report, cwd=BUILD_DIR, stdout=log, stderr=log,
        )  # fmt: skip
        await process.wait()
    passed = 0
    failed = []
    for case in ElementTree.parse(report).iter("testcase"):
        outcomes = {outcome.tag for outcome in case}
        if outcomes & {"failure", "error"}:
            failed.append(f"{path.stem}::{case.attrib['name'].partition('[')[0]}")
        elif "skipped" not in outcomes:
            passed += 1
    return Result(passed, failed)


async def run(names: Sequence[str], port: int, console: Console) -> bool:
    """Run the named files, or all of them. Return whether the failures match the known ones."""
    expected: dict[str, int] = tomllib.loads(EXPECTATIONS.read_text())["passed_by_redis"]
    problems: list[str] = []
    async with server(port) as server_port:
        python = await asyncio.to_thread(fetch, server_port)
        console.print(f"{'':30} Redis   here  failed")
        for name in names or expected:
            start = time.monotonic()
            (path,) = (BUILD_DIR / "test" / "test_mixins").rglob(f"{name}.py")
            result = await run_file(python, path)
            counts = f"{expected[name]:5}  {result.passed:5}  {len(result.failed):6}"
            console.print(f"{name:30} {counts} {time.monotonic() - start:5.0f} s")
            problems += (
                dict.fromkeys(result.failed) if port else unexpected_results(EXPECTATIONS, result.failed, {name})
            )
            missing = expected[name] - result.passed - len(result.failed)
            if missing > 0:
                problems.append(f"{missing} tests in {name} did not run")
    for line in problems:
        console.print(line)
    return not problems


def main() -> int:
    known_files = tomllib.loads(EXPECTATIONS.read_text())["passed_by_redis"]
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.redis_suites.upstream.fakeredis_suite", description=__doc__
    )
    parser.add_argument("names", nargs="*", metavar="FILE", help=f"any of {', '.join(known_files)} (default: all)")
    parser.add_argument("--port", type=int, default=0, help="test the server on this port instead, such as real Redis")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - known_files.keys():
        parser.error(f"unknown files: {', '.join(sorted(unknown))}")
    console = Console(highlight=False, soft_wrap=True, markup=False)
    return not asyncio.run(run(arguments.names, arguments.port, console))


if __name__ == "__main__":
    sys.exit(main())
