"""Damage the files of real nodes, and check that handling the damage does no further harm. Exit with 1 on failure.

Each case has its own seed, which determines the damage but not the timing of the nodes. The directories and logs of a
failed case are kept. Cases with read errors are skipped if there is no C compiler.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from itertools import count, islice
from pathlib import Path

from bench.rig import forks
from bench.rig.environment import working_directory
from tests.campaigns.damage import template
from tests.campaigns.damage.cases import COMBINATIONS, FAULTS, FILES, Case
from tests.campaigns.damage.trial import Trial
from tests.support import read_errors

_PROGRAM = "python -m tests.campaigns.damage"


async def run(cases: list[Case], options: argparse.Namespace, path: Path) -> Counter[str]:
    outcomes: Counter[str] = Counter()
    pending = iter(cases)

    async def work(job: int) -> None:
        # A template stores its nodes' addresses, so each job builds its own.
        host = f"127.{1 + job}.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
        templates = {}
        for case in pending:
            if (kind := f"{job}-{case.nodes}-{case.killed}") not in templates:
                templates[kind] = await template.build(working_directory() / kind, case.nodes, host, killed=case.killed)
            directory, started_at, details = path / str(case.seed), time.monotonic(), []
            trial = Trial(case, templates[kind], directory, host, options.patience)
            try:
                outcome = await trial.run()
                if not options.keep:
                    shutil.rmtree(directory)
            except Exception as error:
                outcome = "FAILED"
                details = [
                    f"{type(error).__name__}: {error}".strip(),
                    *(f"{file.relative_to(directory)}: {description}" for file, description in trial.damaged.items()),
                    f"files and logs: {directory}; replay: {_PROGRAM} {case.seed}",
                ]
            outcomes[outcome] += 1
            progress = f"[{outcomes.total()}/{len(cases)}] {case}: {outcome} ({time.monotonic() - started_at:.0f} s)"
            print(progress, *details, sep="\n    ", flush=True)

    await asyncio.gather(*map(work, range(options.jobs)))
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(prog=_PROGRAM, description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, help="run only these cases")
    parser.add_argument(
        "--cases", type=int, default=500, help=f"number of cases; {len(COMBINATIONS)} cover every combination"
    )
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first case")
    parser.add_argument("--file", choices=FILES, help="damage only this kind of file")
    parser.add_argument("--fault", choices=FAULTS, help="inject only this fault")
    parser.add_argument("--jobs", type=int, default=6, help="how many cases run concurrently")
    parser.add_argument("--patience", type=float, default=40, help="timeout for each wait, in seconds")
    parser.add_argument("--keep", action="store_true", help="also keep the files and logs of cases that pass")
    options = parser.parse_args()
    candidates = map(Case.from_seed, options.seeds or count(options.seed))
    matching = (
        case for case in candidates if options.file in (None, case.file) and options.fault in (None, case.fault)
    )
    selected = list(islice(matching, options.cases))
    cases = [case for case in selected if read_errors.IS_SUPPORTED or case.fault != "read-errors"]
    forks.enable()  # importing kvstore costs more CPU than a whole case
    path = Path(tempfile.mkdtemp(prefix="kvstore-damage-"))
    started_at = time.monotonic()
    outcomes = asyncio.run(run(cases, options, path))
    outcomes += Counter(skipped=len(selected) - len(cases))
    summary = ", ".join(f"{number} {outcome}" for outcome, number in outcomes.most_common())
    print(f"{len(selected)} cases in {time.monotonic() - started_at:.0f} s: {summary}")
    if any(path.iterdir()):
        print(f"Files and logs: {path}")
    else:
        path.rmdir()
    return int(outcomes["FAILED"] > 0)


if __name__ == "__main__":
    sys.exit(main())
