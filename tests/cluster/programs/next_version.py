"""The `kvstore` command, simulating a future cluster version that introduces `RevokeCertificates`."""

import sys

from kvstore.cli.main import run
from kvstore.protocol import model, versions

if __name__ == "__main__":
    versions.VERSION += 1
    versions.SINCE[model.RevokeCertificates] = versions.VERSION
    sys.exit(run())
