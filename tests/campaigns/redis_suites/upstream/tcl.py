"""Run Redis's own Tcl test suite against the gateway.

    python -m tests.campaigns.redis_suites.upstream.tcl type/list multi

The tests are not vendored: apt downloads Debian's source package into `build/redis-suite`.

`tcl.toml` records how many tests in each unit pass on Redis, and which are expected to fail here and why. An unexpected
failure or an unexpected pass fails the run.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from msgspec import Struct
from rich.console import Console

from bench.rig.cluster import free_ports
from bench.rig.environment import ROOT
from tests.campaigns.redis_suites.server import server
from tests.campaigns.redis_suites.upstream.known_failures import unexpected_results

EXPECTATIONS: Final = Path(__file__).with_name("tcl.toml")
BUILD_DIR: Final = ROOT / "build" / "redis-suite" / "tcl"
RELEASE: Final = "redis-7.0.15"
_APT_SOURCE = (
    "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian bookworm main"
)
_OPTIONS = ("--singledb", "--ignore-encoding", "--ignore-digest", "--durable", "--no-latency")
# Skip slow tests, and those that need DEBUG, replication or `maxmemory`.
_TAGS = "-needs:debug -needs:repl -needs:config-maxmemory -slow"
# A unit is aborted if no test finishes for this long. On a busy machine, `sort` takes minutes to set up.
_IDLE_TIMEOUT_S = 900
_OUTCOME_PATTERN = r"^\[(ok|err|exception|TIMEOUT)\]: (.*?)(?: \(\d+ ms\)| in tests/unit/\S+)?$"


class Result(Struct, frozen=True):
    """The results of one unit. `failed` contains names such as `type/list::LPUSH`."""

    passed: int
    failed: list[str]


def fetch() -> Path:
    """Download the Redis source if necessary, and return its directory. Raises `CalledProcessError`."""
    source = BUILD_DIR / RELEASE
    if not source.exists():
        BUILD_DIR.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=BUILD_DIR) as path:
            _download(Path(path))
            # Use tar, because tarfile in Debian 12's Python does not prevent path traversal.
            tarball = Path(path, f"{RELEASE.replace('-', '_')}.orig.tar.gz")
            subprocess.run(["tar", "--extract", "--no-same-owner", "--file", tarball], cwd=BUILD_DIR, check=True)
    # This unit runs each test with both functions and EVAL. Keep only the EVAL pass.
    scripting = source / "tests/unit/scripting.tcl"
    scripting.write_bytes(scripting.read_bytes().replace(b"foreach is_eval {0 1}", b"foreach is_eval {1}"))
    return source


def _download(path: Path) -> None:
    (path / "debian.list").write_text(_APT_SOURCE + "\n")
    (path / "lists").mkdir()
    # With private state directories, apt leaves the system untouched and needs no privileges.
    options = (
        f"Dir::Etc::sourcelist={path / 'debian.list'}", "Dir::Etc::sourceparts=/dev/null", f"Dir::Cache={path}",
        f"Dir::State::lists={path / 'lists'}", "APT::Sandbox::User=root",
    )  # fmt: skip
    apt = ("apt-get", "-qq", *[part for option in options for part in ("-o", option)])
    subprocess.run([*apt, "update"], cwd=path, check=True)
    subprocess.run([*apt, "source", "--download-only", "redis"], cwd=path, check=True)


async def run_unit(source: Path, unit: str, port: int, skipped: Sequence[str]) -> Result:
    log = BUILD_DIR / f"{unit.replace('/', '-')}.log"
    (runner_port,) = free_ports(1)  # runtest listens on a free port among the 32 below --baseport
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            source / "runtest", "--host", "127.0.0.1", "--port", str(port), "--single", f"unit/{unit}", *_OPTIONS,
            "--tags", _TAGS, "--timeout", str(_IDLE_TIMEOUT_S), "--baseport", str(runner_port + 32),
            *[part for name in skipped for part in ("--skiptest", name)],
            cwd=source, stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip
        try:
            await process.wait()
        finally:
            with suppress(ProcessLookupError):  # already exited
                os.killpg(process.pid, signal.SIGKILL)
    text = re.sub(r"\x1b\[[\d;]*m", "", log.read_text(errors="replace")).partition("\n                   The End")[0]
    outcomes = re.findall(_OUTCOME_PATTERN, text, re.MULTILINE)
    return Result(
        sum(outcome == "ok" for outcome, _ in outcomes),
        [f"{unit}::{name}" for outcome, name in outcomes if outcome != "ok"],
    )


async def run(units: Sequence[str], port: int, console: Console) -> bool:
    """Run the named units, or all of them. Return whether the failures match the known ones."""
    expectations: dict[str, Any] = tomllib.loads(EXPECTATIONS.read_text())
    skipped = [name for group in expectations["skipped"] for name in group["tests"]]
    source = await asyncio.to_thread(fetch)
    problems: list[str] = []
    console.print(f"{'':22} Redis   here  failed")
    for unit in units or expectations["passed_by_redis"]:
        start = time.monotonic()
        expected = expectations["passed_by_redis"][unit]
        unit_skips = [name.partition("::")[2] for name in skipped if name.startswith(f"{unit}::")]
        async with server(port) as server_port:
            result = await run_unit(source, unit, server_port, [] if port else unit_skips)
        console.print(
            f"{unit:22} {expected:5}  {result.passed:5}  {len(result.failed):6} {time.monotonic() - start:5.0f} s"
        )
        for name in result.failed:
            console.print(f"  {name}")
        if port:
            continue
        problems += unexpected_results(EXPECTATIONS, result.failed, {unit})
        missing = expected - result.passed - len(result.failed) - len(unit_skips)
        if missing > 0:
            problems.append(f"{missing} tests in {unit} did not run")
    for line in problems:
        console.print(line)
    return not problems


def main() -> int:
    known_units = tomllib.loads(EXPECTATIONS.read_text())["passed_by_redis"]
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.redis_suites.upstream.tcl", description=__doc__)
    parser.add_argument("units", nargs="*", metavar="UNIT", help=f"any of {', '.join(known_units)} (default: all)")
    parser.add_argument("--port", type=int, default=0, help="test the server on this port instead, such as real Redis")
    arguments = parser.parse_args()
    if unknown := set(arguments.units) - known_units.keys():
        parser.error(f"unknown units: {', '.join(sorted(unknown))}")
    console = Console(highlight=False, soft_wrap=True, markup=False)
    with asyncio.Runner(loop_factory=import_module("uvloop").new_event_loop) as runner:
        return not runner.run(run(arguments.units, arguments.port, console))


if __name__ == "__main__":
    sys.exit(main())
