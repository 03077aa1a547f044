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

from services.admin.audit.command import print_report
from tests.campaigns.fuzz.campaign import ALL_PHASES, Effort, Outcome, endpoints_by_luck, fuzz_all
from tests.campaigns.fuzz.shops import SCOPES, SERVICES, WHO, FuzzedShop
from tests.support.environment import working_directory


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
    parser.add_argument("--who", choices=WHO, help="fuzz only as this caller")
    parser.add_argument("--out", type=Path, default=Path("build/fuzz"), help="directory for the reports")
    arguments = parser.parse_args()
    arguments.out = arguments.out.resolve()
    with contextlib.chdir(working_directory()):
        return uvloop.run(run(arguments))


async def run(arguments: argparse.Namespace) -> int:
    services = (arguments.service,) if arguments.service else SERVICES
    callers = (arguments.who,) if arguments.who else WHO
    out: Path = arguments.out
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    seconds = int(arguments.minutes * 60 / max(1, len(set(callers) - set(SCOPES))))  # a scope gets one round
    logging.basicConfig(filename=out / "aiohttp.log")  # aiohttp logs every malformed HTTP request
    effort = Effort(arguments.seed, arguments.examples, ALL_PHASES, seconds, time_limit_s=600.0)

    def done(outcome: Outcome) -> None:
        (out / f"{outcome.service}-{outcome.who}.txt").write_text(outcome.report)
        print(f"{outcome.service} as {outcome.who}: {'no failure' if outcome.is_good else outcome.report}", flush=True)

    async with FuzzedShop(out, for_s=arguments.minutes * 60 + 3600) as shop:
        outcomes = await fuzz_all(shop, services, callers, effort, done)
        for service in services:
            answered = await shop.answered(service)
            print(f"{service}: {answered.total()} requests", flush=True)
            never_asked, never_good = await endpoints_by_luck(shop, service)
            for what, endpoints in (("requested", never_asked), ("succeeded", never_good)):
                if endpoints:
                    print(f"  never {what}: {', '.join(endpoints)}")
        report = await shop.audited()
        print_report(report)
    shutil.rmtree(out / "store")
    failed = [] if report.is_clean else ["the audit"]
    failed += [f"{one.service} as {one.who}" for one in outcomes if not one.is_good]
    print(f"failures: {', '.join(failed)}; the reports are in {out}" if failed else "no failures")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
