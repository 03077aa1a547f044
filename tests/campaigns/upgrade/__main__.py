import sys

from tests.campaigns.upgrade.campaign import Options, ShopUpgrade

if __name__ == "__main__":
    sys.exit(ShopUpgrade.parse(Options).main())
