import itertools
import sys

from tests.campaigns.chaos.campaign import Chaos, Options
from tests.campaigns.chaos.schedule import schedule

if __name__ == "__main__":
    chaos = Chaos.parse(Options)
    if not chaos.options.plan:
        sys.exit(chaos.main())
    print(*itertools.islice(schedule(chaos.options.seed, chaos.options.only), chaos.options.plan), sep="\n")
