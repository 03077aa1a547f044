"""The `kvstore` command, with bugs that make one node apply a put wrongly.

A put of the key `BUG on NODE`, such as `wrong value on n2`, triggers that bug on that node.
"""

from __future__ import annotations

import sys
from typing import Any

from kvstore.cli.main import run
from kvstore.protocol import codec
from kvstore.protocol.model import Put, PutResult
from kvstore.state import txn
from kvstore.state.mvcc import Overlay


def plant_bugs(node_name: str) -> None:
    execute = txn.execute

    def execute_with_bugs(view: Overlay, request: Any) -> bytes:
        bug = request.key.removesuffix(f" on {node_name}".encode()) if isinstance(request, Put) else b""
        if bug == b"wrong value":
            return execute(view, Put(request.key, request.value.upper(), request.lease))
        if bug == b"skipped write":
            return codec.encode_result(PutResult(view.revision + 1))
        if bug == b"wrong deadline":
            view.leases.renew(request.lease, view.leases.now_ms + 1)
        return execute(view, request)

    txn.execute = execute_with_bugs


if __name__ == "__main__":
    plant_bugs(sys.argv[sys.argv.index("--name") + 1])
    sys.exit(run())
