"""The `kvstore` command, patched to use the version numbers of an earlier release.

`make verify NAME=upgrade` runs the same tests against the real release instead.
"""

import sys

from kvstore.cli.main import run
from kvstore.protocol import codec, versions
from kvstore.raft.wire import connection
from kvstore.server import identity, upgrade

if __name__ == "__main__":
    versions.VERSION = versions.OLDEST = versions.OLDEST_PEER = 12
    codec.PROTOCOL_VERSION = codec.PREVIOUS_PROTOCOL = connection.PROTOCOL_VERSION = 1
    identity.DATA_FORMAT = upgrade.DATA_FORMAT = 3
    sys.exit(run())
