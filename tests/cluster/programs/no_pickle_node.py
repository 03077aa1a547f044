"""The `kvstore` command, patched so that any attempt to unpickle writes a marker file and fails.

    KVSTORE_TEST_PICKLE_MARKER=FILE python -m tests.cluster.programs.no_pickle_node serve …

The patches are applied after importing pysyncobj, which inspects the unpickler's dispatch table, but before anything
else runs. Small limits ensure that snapshots are exercised too.
"""

from __future__ import annotations

import _pickle
import os
import pickle
import sys
from typing import Any, NoReturn

import pysyncobj.journal
import pysyncobj.pickle

from tests.cluster.programs.small_limits import use_small_limits

MARKER_VARIABLE = "KVSTORE_TEST_PICKLE_MARKER"


class Unpickled(Exception):
    """Raised on any attempt to unpickle."""


def _record_and_raise(name: str) -> NoReturn:
    with open(os.environ[MARKER_VARIABLE], "a") as marker:
        marker.write(f"{name}\n")
    raise Unpickled(name)


def _failing_stub(name: str) -> Any:
    def stub(*_args: object, **_kwargs: object) -> NoReturn:
        _record_and_raise(name)

    return stub


class _FailingUnpickler:
    def __init__(self, *_args: object, **_kwargs: object) -> None:
        _record_and_raise("Unpickler")


def forbid_unpickling() -> None:
    modules: list[Any] = [pickle, _pickle, pysyncobj.pickle, pysyncobj.journal]
    for module in modules:
        for name in ("load", "loads", "_load", "_loads"):
            if hasattr(module, name):
                setattr(module, name, _failing_stub(f"{module.__name__}.{name}"))
        for name in ("Unpickler", "_Unpickler"):
            if hasattr(module, name):
                setattr(module, name, _FailingUnpickler)


def main() -> NoReturn:
    forbid_unpickling()
    use_small_limits()
    from kvstore.cli.main import run

    sys.exit(run())


if __name__ == "__main__":
    main()
