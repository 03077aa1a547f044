import itertools
import sys

from tests.campaigns.chaos.campaign import Chaos, Options
from tests.campaigns.chaos.lifecycle import Lifecycle

if __name__ == "__main__":
    chaos = Chaos.parse(Options)
    if chaos.options.lifecycle:
        chaos = Lifecycle.parse(Options)
    if not chaos.options.plan:
        sys.exit(chaos.main())
    print(*itertools.islice(chaos.schedule(), chaos.options.plan), sep="\n")
