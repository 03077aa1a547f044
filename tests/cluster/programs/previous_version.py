"""`python -m tests.cluster.programs.previous_version …`: the `kvstore` command, with the numbers of an earlier release.

`make verify NAME=upgrade` runs the same tests with the real code of such a release instead.
"""

import sys

from kvstore.cli.main import run
from kvstore.protocol import codec, versions
from kvstore.raft.wire import connection
from kvstore.server import identity, upgrade

if __name__ == "__main__":
    versions.VERSION = versions.OLDEST = 12
    codec.PROTOCOL_VERSION = connection.PROTOCOL_VERSION = 1
    identity.DATA_FORMAT = upgrade.DATA_FORMAT = 3
    sys.exit(run())
