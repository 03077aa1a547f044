"""The `kvstore` command with a log that outlasts a minute on a slow link, but that a test can cheaply overflow."""

from kvstore.cli import main as command
from tests.cluster.programs.small_limits import use_small_limits

LOG_TAIL_BYTES = 4 * 1024 * 1024

if __name__ == "__main__":
    use_small_limits(LOG_TAIL_BYTES)
    command.main()
