"""`python -m tests.cluster.programs.next_version …`: the `kvstore` command of a pretended next cluster version, in
which `RevokeCertificates` is new."""

import sys

from kvstore.cli.main import run
from kvstore.protocol import model, versions

if __name__ == "__main__":
    versions.VERSION += 1
    versions.SINCE[model.RevokeCertificates] = versions.VERSION
    sys.exit(run())
