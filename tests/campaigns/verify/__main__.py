"""Runs every campaign and outside suite that has no current proof, and writes the results into docs/verified.md.

`make verify NAME=sim SIZE=50 SEED=7 OPTIONS='--nodes 5'` passes these as arguments.
Exit code: 0: all have passed; 1: one has failed; 77: none has failed, but one was not run; 130: interrupted.
"""

from __future__ import annotations

import argparse
import signal
import sys

from tests.campaigns.verify import page
from tests.campaigns.verify.lines import LINES
from tests.campaigns.verify.runner import Run, verify
from tests.support.imports import ROOT


def parse(arguments: list[str]) -> Run | None:
    """Return what to run, or None if only the page is to be refreshed. If an argument is wrong, exit with 2."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.verify",
        description=__doc__,
        epilog="\n".join(f"{line.name:17} {line.minutes:2} min  {line.command}" for line in LINES),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="run these lines, also if they have a current proof")
    parser.add_argument("--size", type=float, help="in the unit of the line: seeds, minutes, jobs …")
    parser.add_argument("--seed", type=int, default=1, help="for the lines that have one (default: 1)")
    parser.add_argument("--options", default="", help="further options for the command of the line")
    parser.add_argument("--refresh", action="store_true", help="run nothing; only mark the lines that are not current")
    given = parser.parse_args(arguments)
    if given.refresh:
        return None
    sizes = {line.name: line.size for line in LINES}
    if unknown := [name for name in given.names if name not in sizes]:
        parser.error(f"no such line: {', '.join(unknown)}; there are: {', '.join(sizes)}")
    if (given.size is not None or given.options) and len(given.names) != 1:
        parser.error("a size or options need the name of one line")
    if given.size is not None and not (given.size > 0 and sizes[given.names[0]]):
        parser.error(f"the size must be above 0, and the line one of: {', '.join(filter(sizes.get, sizes))}")
    return Run(given.names, given.size, given.seed, given.options)


def main(arguments: list[str]) -> int:
    run = parse(arguments)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        code = 0 if run is None else verify(ROOT, LINES, run)
    except KeyboardInterrupt:
        print("Interrupted. `make verify` goes on with the lines that have no current proof")
        return 130
    proofs = sum(row.is_proof for row in page.update(ROOT, LINES, {}).values())
    print(f"{page.PAGE}: {proofs} of {len(LINES)} lines of `make verify` have passed with this code")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
