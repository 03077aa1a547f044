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

MARKER = "KVSTORE_TEST_PICKLE_MARKER"


class Unpickled(Exception):
    """Raised on any attempt to unpickle."""


def _refuse(what: str) -> NoReturn:
    with open(os.environ[MARKER], "a") as marker:
        marker.write(f"{what}\n")
    raise Unpickled(what)


def _refusing(what: str) -> Any:
    def refuse(*_arguments: object, **_named: object) -> NoReturn:
        _refuse(what)

    return refuse


class _RefusingUnpickler:
    def __init__(self, *_arguments: object, **_named: object) -> None:
        _refuse("Unpickler")


def poison() -> None:
    modules: list[Any] = [pickle, _pickle, pysyncobj.pickle, pysyncobj.journal]
    for module in modules:
        for name in ("load", "loads", "_load", "_last_started"):
            if hasattr(module, name):
                setattr(module, name, _refusing(f"{module.__name__}.{name}"))
        for name in ("Unpickler", "_Unpickler"):
            if hasattr(module, name):
                setattr(module, name, _RefusingUnpickler)


def main() -> NoReturn:
    poison()
    use_small_limits()
    from kvstore.cli.main import run

    sys.exit(run())


if __name__ == "__main__":
    main()
