"""Fuzz both services with requests generated from their OpenAPI documents, like `make verify NAME=fuzz SIZE=10`.

Exits with 0 on success, 1 on failures and 2 on a usage error. The reports contain a curl command for each failure.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import shutil
import sys
from pathlib import Path

import uvloop

from bench.rig.environment import working_directory
from services.admin.audit.command import print_report
from tests.campaigns.fuzz.campaign import PHASES_BY_CALLER, Budget, Outcome, coverage_gaps, fuzz_all
from tests.campaigns.fuzz.shops import CALLERS, SCOPES, SERVICES, FuzzedShop


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.fuzz", description=__doc__)
    parser.add_argument(
        "--minutes",
        type=float,
        default=10.0,
        help="total duration across all callers, or 0 for one round (default: 10)",
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument(
        "--examples", type=int, default=50, help="requests per operation, phase and round (default: 50)"
    )
    parser.add_argument("--service", choices=SERVICES, help="fuzz only this service")
    parser.add_argument("--who", choices=CALLERS, help="fuzz only as this caller")
    parser.add_argument("--out", type=Path, default=Path("build/fuzz"), help="directory for the reports")
    arguments = parser.parse_args()
    arguments.out = arguments.out.resolve()
    with contextlib.chdir(working_directory()):
        return uvloop.run(run(arguments))


async def run(arguments: argparse.Namespace) -> int:
    services = (arguments.service,) if arguments.service else SERVICES
    callers = (arguments.who,) if arguments.who else CALLERS
    out: Path = arguments.out
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    # API key callers run only one round.
    seconds = int(arguments.minutes * 60 / max(1, len(set(callers) - set(SCOPES))))
    logging.basicConfig(filename=out / "aiohttp.log")  # aiohttp logs every malformed HTTP request
    budget = Budget(arguments.seed, arguments.examples, PHASES_BY_CALLER, seconds, time_limit_s=600.0)

    def report_outcome(outcome: Outcome) -> None:
        (out / f"{outcome.service}-{outcome.caller}.txt").write_text(outcome.report)
        print(f"{outcome.service} as {outcome.caller}: {'passed' if outcome.passed else outcome.report}", flush=True)

    async with FuzzedShop(out, token_ttl_s=arguments.minutes * 60 + 3600) as shop:
        outcomes = await fuzz_all(shop, services, callers, budget, report_outcome)
        for service in services:
            counts = await shop.response_counts(service)
            print(f"{service}: {counts.total()} requests", flush=True)
            never_requested, never_succeeded = await coverage_gaps(shop, service)
            for label, endpoints in (("requested", never_requested), ("succeeded", never_succeeded)):
                if endpoints:
                    print(f"  never {label}: {', '.join(endpoints)}")
        report = await shop.run_audit()
        print_report(report)
    shutil.rmtree(out / "store")
    failures = [] if report.is_clean else ["the audit"]
    failures += [f"{outcome.service} as {outcome.caller}" for outcome in outcomes if not outcome.passed]
    print(f"failures: {', '.join(failures)}; the reports are in {out}" if failures else "no failures")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
