"""`python -m tests.chaos_queue`, which `make chaos-queue` runs."""

import sys

from tests.chaos_queue.campaign import Options, QueueChaos

if __name__ == "__main__":
    sys.exit(QueueChaos.parse(Options).main())
