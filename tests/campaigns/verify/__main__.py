"""Runs campaigns, and appends each result to .verify/history.jsonl.

`make verify NAME=sim SIZE=50 SEED=7 OPTIONS='--nodes 5'` passes these as arguments.
Exits with 0 if all passed, 1 if any failed, 77 if none failed but some could not run, and 130 if interrupted.
"""

from __future__ import annotations

import argparse
import math
import signal
import sys

from bench.rig.environment import ROOT
from tests.campaigns.verify import page
from tests.campaigns.verify.campaigns import CAMPAIGNS, GROUPS, select
from tests.campaigns.verify.history import RECORDED
from tests.campaigns.verify.runner import Overrides, verify


def _overview() -> str:
    lines = []
    for name, group in GROUPS.items():
        lines.append(f"\n{name} (about {sum(campaign.minutes for campaign in group)} min)")
        for campaign in group:
            size = f"  SIZE={campaign.size} ({campaign.unit})" if campaign.size else ""
            lines.append(f"  {campaign.name:17}{campaign.minutes:2} min{size}")
    return "groups and their campaigns:\n" + "\n".join(lines)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.verify",
        description=__doc__,
        epilog=_overview(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="campaigns or groups (default: all)")
    parser.add_argument("--size", type=float, help="size of the run, in the campaign's unit")
    parser.add_argument("--seed", type=int, help="replay this seed (default: a random one)")
    parser.add_argument("--options", default="", help="extra options for the campaign's command")
    report = parser.add_mutually_exclusive_group()
    report.add_argument("--results", action="store_true", help="print the latest results, then exit")
    report.add_argument("--write-page", action="store_true", help=f"write the results to {page.PAGE}, then exit")
    args = parser.parse_args(arguments)
    if args.results or args.write_page:
        if args.names:
            parser.error("--results and --write-page cover all campaigns and take no names")
        if args.write_page:
            page.write(ROOT, select(GROUPS))
            print(f"Wrote {page.PAGE} and {RECORDED}. Commit both files.")
        else:
            print(page.render(ROOT, select(GROUPS)))
        return 0
    try:
        campaigns = select(args.names or GROUPS)
    except KeyError as error:
        parser.error(f"{error} is neither a group ({', '.join(GROUPS)}) nor a campaign ({', '.join(CAMPAIGNS)})")
    if (args.size is not None or args.options) and len(campaigns) != 1:
        parser.error("--size and --options require a single campaign")
    if args.size is not None and not campaigns[0].size:
        parser.error(f"{campaigns[0].name} does not take a size")
    if args.size is not None and not 0 < args.size < math.inf:
        parser.error("--size must be a positive number")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # respect nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    return verify(ROOT, campaigns, Overrides(args.size, args.seed, args.options))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
