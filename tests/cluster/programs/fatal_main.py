"""The `kvstore` command with a bug: the process dies when it applies a put of the key `fatal`."""

from __future__ import annotations

import os
import signal

from kvstore.cli.main import main
from kvstore.protocol.model import Operation, Put
from kvstore.state import txn
from kvstore.state.mvcc import Overlay

_execute = txn.execute


def execute(view: Overlay, request: Operation) -> bytes:
    if isinstance(request, Put) and request.key == b"fatal":
        os.kill(os.getpid(), signal.SIGKILL)
    return _execute(view, request)


if __name__ == "__main__":
    txn.execute = execute
    main()
