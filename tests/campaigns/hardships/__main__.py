import sys

from tests.campaigns.hardships.hardships import Hardships, Options

if __name__ == "__main__":
    sys.exit(Hardships.parse(Options).main())
