import sys

from tests.campaigns.chaos_shop.campaign import Options, ShopChaos

if __name__ == "__main__":
    sys.exit(ShopChaos.parse(Options).main())
