"""Runs the `kvstore` command as if under `ulimit -n 256`."""

from __future__ import annotations

import resource
import sys

from kvstore.cli.main import run

DESCRIPTORS_MAX = 256

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, DESCRIPTORS_MAX))
    sys.exit(run())
