"""The `kvstore` command with small limits, and a log so short that a lagging node soon needs a snapshot."""

from kvstore.cli import main as command
from tests.cluster.programs.small_limits import use_small_limits

if __name__ == "__main__":
    use_small_limits()
    command.main()
