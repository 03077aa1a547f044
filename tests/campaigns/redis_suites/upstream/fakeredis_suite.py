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

from tests.campaigns.redis_suites.packages import python_with
from tests.campaigns.redis_suites.server import server
from tests.campaigns.redis_suites.upstream.known import surprises
from tests.support.rig.cluster import ROOT

PACKAGES: Final = Path(__file__).with_name("fakeredis.txt")
KNOWN: Final = Path(__file__).with_name("fakeredis.toml")
FOLDER: Final = ROOT / "build" / "redis-suite" / "fakeredis"
_PORT = b"6390"  # hard-coded in the tests
_SECONDS_MAX = 60


class Result(Struct, frozen=True):
    """The results of one file. `failed` contains names such as `test_set_commands::test_sadd`."""

    passed: int
    failed: list[str]


def fetch(port: int) -> Path:
    """Extract the tests, pointing them at `port`, and return an interpreter that can run them.

    Raises `CalledProcessError`.
    """
    python = python_with(PACKAGES, FOLDER / "python")
    found = re.search("^fakeredis==(.+)$", PACKAGES.read_text(), re.MULTILINE)
    assert found is not None, f"{PACKAGES} does not pin fakeredis"
    packed = FOLDER / f"fakeredis-{found[1]}.tar.gz"
    if not packed.exists():
        pip = (python, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "fakeredis", "--dest", FOLDER)
        subprocess.run([*pip, f"fakeredis=={found[1]}"], check=True)
    with tarfile.open(packed) as files:
        for member in files:
            name = member.name.partition("/")[2]
            content = files.extractfile(member) if name.startswith("test/") or name == "pyproject.toml" else None
            if content is not None:
                path = FOLDER / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read().replace(_PORT, b"%d" % port))
    return python


async def run_file(python: Path, path: Path) -> Result:
    """Run one test file, writing its log next to it."""
    report = path.with_suffix(".xml")
    report.unlink(missing_ok=True)
    with path.with_suffix(".log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            python, "-m", "pytest", path, "-m", "real", "-k", "not acl", "-p", "no:cacheprovider", "--tb=native",
            "--timeout", str(_SECONDS_MAX), "--junitxml", report, cwd=FOLDER, stdout=log, stderr=log,
        )  # fmt: skip
        await process.wait()
    passed, failed = 0, []
    for case in ElementTree.parse(report).iter("testcase"):
        outcomes = {outcome.tag for outcome in case}
        if outcomes & {"failure", "error"}:
            failed.append(f"{path.stem}::{case.attrib['name'].partition('[')[0]}")
        elif "skipped" not in outcomes:
            passed += 1
    return Result(passed, failed)


async def run(names: Sequence[str], port: int, console: Console) -> bool:
    """Run the named files, or all of them. Return whether the failures match the known ones."""
    expected: dict[str, int] = tomllib.loads(KNOWN.read_text())["passed_by_redis"]
    found: list[str] = []
    async with server(port) as listening:
        python = await asyncio.to_thread(fetch, listening)
        console.print(f"{'':30} Redis   here  failed")
        for name in names or expected:
            before = time.monotonic()
            (path,) = (FOLDER / "test" / "test_mixins").rglob(f"{name}.py")
            result = await run_file(python, path)
            numbers = f"{expected[name]:5}  {result.passed:5}  {len(result.failed):6}"
            console.print(f"{name:30} {numbers} {time.monotonic() - before:5.0f} s")
            found += dict.fromkeys(result.failed) if port else surprises(KNOWN, result.failed, {name})
            missing = expected[name] - result.passed - len(result.failed)
            if missing > 0:
                found.append(f"{missing} tests in {name} did not run")
    for line in found:
        console.print(line)
    return not found


def main() -> int:
    known = tomllib.loads(KNOWN.read_text())["passed_by_redis"]
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.redis_suites.upstream.fakeredis_suite", description=__doc__
    )
    parser.add_argument("names", nargs="*", metavar="FILE", help=f"any of {', '.join(known)} (default: all)")
    parser.add_argument("--port", type=int, default=0, help="test the server on this port instead, such as real Redis")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - known.keys():
        parser.error(f"unknown files: {', '.join(sorted(unknown))}")
    console = Console(highlight=False, soft_wrap=True, markup=False)
    return not asyncio.run(run(arguments.names, arguments.port, console))


if __name__ == "__main__":
    sys.exit(main())
