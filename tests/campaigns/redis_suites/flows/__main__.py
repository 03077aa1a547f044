"""Repeat one flow until standard input receives a line or is closed."""

from __future__ import annotations

import argparse
import os
import sys
from select import select

from tests.campaigns.redis_suites.flows import FLOWS, Target


def has_input() -> bool:
    return bool(select([sys.stdin], [], [], 0)[0])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.redis_suites.flows", description=__doc__)
    parser.add_argument("name", choices=FLOWS)
    parser.add_argument("port", type=int, help="port of a Redis-compatible server")
    parser.add_argument("--database", type=int, default=0, help="database number (default: 0)")
    arguments = parser.parse_args()
    target = Target(arguments.port, arguments.database, has_input)
    FLOWS[arguments.name](target)
    print(f"rounds: {target.count}, slowest: {target.longest_s:.1f} s{target.note}", flush=True)
    os._exit(0)  # some libraries leave threads that never exit


if __name__ == "__main__":
    main()
