import sys

from tests.campaigns.drill.drill import Drill, Options
from tests.campaigns.drill.machines import run_isolated, set_up_if_isolated

if __name__ == "__main__":
    drill = Drill.parse(Options)
    sys.exit(drill.main() if set_up_if_isolated() else run_isolated(sys.argv[1:]))
