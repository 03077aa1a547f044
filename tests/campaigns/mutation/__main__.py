"""The `python -m tests.campaigns.mutation` command: puts small faults into the code, and lists those that no test
notices."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from rich.console import Console

from tests.campaigns.mutation.accepted import read_accepted
from tests.campaigns.mutation.scope import MODULES, files_of_tests

ROOT = Path(__file__).parents[3]
FOLDER = Path("build/mutation")

EPILOG = """
exit code: 0: at least 90 % were caught; 1: fewer; 130: interrupted, and the next run continues from there.
docs/develop/testing.md says how to read a surviving fault, and what to do about it."""


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.mutation",
        description="Puts small faults into the code for money, stock, rights and sessions. Which ones survive?",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--count", type=int, default=400, metavar="N", help="number of faults to try; 0: all (default: 400)"
    )
    parser.add_argument("--seed", type=int, default=1, help="decides which faults are drawn (default: 1)")
    parser.add_argument("--module", default="", metavar="TEXT", help="only modules whose path contains this")
    parser.add_argument("--function", default="", metavar="TEXT", help="only functions whose name contains this")
    parser.add_argument("--again", action="store_true", help="only the faults that survived the last run")
    parser.add_argument(
        "--jobs", type=int, default=len(os.sched_getaffinity(0)), help="number of processes (default: one per core)"
    )
    parser.add_argument("--in-copy", type=Path, metavar="FOLDER", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if not any(options.module in module for module in MODULES):
        parser.error(f"no module has {options.module!r} in its path; there are: {', '.join(MODULES)}")
    return options


def copy_tree(to: Path) -> None:
    """Copy all files that git knows or would add. So the run is not disturbed if somebody goes on working."""
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        check=True,
    )
    shutil.rmtree(to, ignore_errors=True)
    for name in listed.stdout.decode().split("\0"):
        if name and (ROOT / name).is_file():
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, to / name)


def main(arguments: list[str]) -> int:
    options = parse(arguments)
    if options.in_copy is None:
        folder = ROOT / FOLDER
        copy_tree(folder / "tree")
        os.chdir(folder / "tree")
        os.execv(
            sys.executable, [sys.executable, "-m", "tests.campaigns.mutation", *arguments, "--in-copy", str(folder)]
        )
    # imported here, because pytest and mutmut look at the working directory
    from tests.campaigns.mutation.campaign import Plan, run
    from tests.campaigns.mutation.report import Display, print_sums

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the child processes end with this one
    # In a file or a pipe, the table keeps the width that it needs.
    console, accepted = Console(width=None if sys.stdout.isatty() else 140), read_accepted()
    plan = Plan(
        MODULES,
        tuple(files_of_tests(ROOT)),
        options.in_copy,
        options.count,
        options.seed,
        options.jobs,
        options.module,
        options.function,
        options.again,
    )
    results, is_whole = run(plan, ROOT, Display(console, accepted))
    is_enough = print_sums(console, results, accepted)
    if not is_whole:
        console.print("Interrupted; the next run goes on from here")
        return 130
    return 0 if is_enough else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
