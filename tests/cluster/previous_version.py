"""`python -m tests.cluster.previous_version serve …`: the `kvstore` command as it was in version 1, without leases.

It reports version 1, refuses entries and states of later versions, and stops if it must apply an unknown request.
It does not ask a cluster for its version before it joins. `make upgrade FROM=…` runs the same test with a real
earlier commit instead.
"""

from __future__ import annotations

import sys
from typing import Any, NoReturn

import msgspec

from kvstore import NodeStatus
from kvstore.cli import join
from kvstore.cli.main import run
from kvstore.protocol import versions
from kvstore.protocol.errors import InternalError
from kvstore.state.machine import Machine


def _unknown(_machine: Machine, _view: Any, _at: int, request: Any) -> NoReturn:
    raise InternalError(f"version 1 does not know {type(request).__name__}")


_ask = join._ask


async def _ask_no_version(*arguments: Any) -> NodeStatus:
    return msgspec.structs.replace(await _ask(*arguments), cluster_version=1)


def main() -> NoReturn:
    versions.VERSION = 1
    join._ask = _ask_no_version
    Machine._change_leases = _unknown  # type: ignore[method-assign]
    sys.exit(run())


if __name__ == "__main__":
    main()
