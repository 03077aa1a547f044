"""`python -m tests.cluster.programs.previous_version serve …`: the `kvstore` command of the oldest version.

It reports that version, and refuses entries and states of later ones.
It does not ask a cluster for its version before it joins. `make verify NAME=upgrade` runs the same test with a real
earlier commit instead.
"""

from __future__ import annotations

import sys
from typing import Any, NoReturn

import msgspec

from kvstore import NodeStatus
from kvstore.cli.main import run
from kvstore.cli.nodes import join
from kvstore.protocol import versions

_ask = join._ask


async def _ask_no_version(*arguments: Any) -> NodeStatus:
    return msgspec.structs.replace(await _ask(*arguments), cluster_version=versions.OLDEST)


def main() -> NoReturn:
    versions.VERSION = versions.OLDEST
    join._ask = _ask_no_version
    sys.exit(run())


if __name__ == "__main__":
    main()
