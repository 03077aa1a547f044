"""The entry point of `make verify NAME=deploy-drill`."""

import sys

from tests.campaigns.drill.drill import Drill, Options
from tests.campaigns.drill.machines import is_apart, run_apart

if __name__ == "__main__":
    drill = Drill.parse(Options)
    sys.exit(drill.main() if is_apart() else run_apart(sys.argv[1:]))
