"""Runs wrk, a load generator for HTTP, with a Lua script that prints one line at the end.

The script makes the requests and checks the responses; see `http.lua`. wrk counts in whole seconds. It has
one thread, because the servers need the cores more.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.common.processes import require, run_tool
from bench.common.results import BenchError

# The time that wrk may need beyond its own duration. It starts and ends within milliseconds, or after its own timeout.
_GRACE_S = 30.0
_RESPONSE_S = 10  # the same for every system; a later response fails the run


class WrkResult(Struct, frozen=True, array_like=True):
    """The line that the scripts print.

    - `errors`: failed connections, late responses, and statuses above 399.
    - `unexpected`: responses with another status than the script expects, if it expects one.
    """

    requests: int
    duration_us: int
    p50_us: float
    p99_us: float
    p999_us: float
    errors: int
    unexpected: int = 0


class Wrk:
    """The installed program. The error message names `peer` if it is not installed."""

    def __init__(self, peer: str) -> None:
        self._program = require(peer, "wrk")

    def load(
        self, who: str, url: str, script: Path, arguments: Sequence[str], connections: int, duration_s: float
    ) -> WrkResult:
        """Run the load and return its result. Raises BenchError if a request fails; the message names `who`."""
        command = [self._program, "--threads", "1", "--connections", str(connections)]
        command += ["--duration", f"{max(1, round(duration_s))}s", "--timeout", f"{_RESPONSE_S}s"]
        command += ["--script", str(script), url, "--", *arguments]
        printed = run_tool(command, timeout_s=duration_s + _GRACE_S)
        found = re.search(r"^RESULT (.*)$", printed, re.MULTILINE)
        if found is None:
            raise BenchError(f"wrk printed no result:\n{printed[-800:]}")
        result = msgspec.json.decode(found.group(1), type=WrkResult)
        if result.unexpected:
            first = re.search(r"^UNEXPECTED (.*)$", printed, re.MULTILINE)
            response = f"; the first response was: {first.group(1)}" if first else ""
            raise BenchError(f"{who}: {result.unexpected} of {result.requests} requests were refused{response}")
        if result.errors or not result.requests:
            raise BenchError(f"{who}: {result.errors} errors beside {result.requests} responses")
        return result
